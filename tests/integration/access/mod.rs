//! `Access` and its write guard.
//!
//! | file | tests |
//! | --- | --- |
//! | `providers.rs` | guards from `Local`, `Raft` and `Custom` providers |
//! | `expiry.rs` | when a guard expires if its provider fails |
//! | `release.rs` | how a guard is released |
//! | `grace_period.rs` | a stop waits for the work under a guard |
//! | `waiting.rs` | waiting for the turn to write |
//! | `synchronous.rs` | guards of a program whose runtime stands still; the only ones in real time |
//! | `faulty_provider.rs` | a provider that fails in every possible way |

mod expiry;
mod faulty_provider;
mod grace_period;
mod providers;
mod release;
mod synchronous;
mod waiting;
