//! When a lease expires. The holder and the leader measure the time separately, each with its own clock.
//!
//! | question | file |
//! | --- | --- |
//! | When does the holder stop using its lease? | `holder.rs` |
//! | When does a watchdog kill the holder? | `watchdog.rs` |
//! | When does the leader expire a lease, a waiter or a lock delay? | `leader.rs` |
//! | How does a new leader get its deadlines? | `leader/inheritance.rs` |
//! | What happens when a lease expires? | `src/state_machine/expire.rs` |
//! | Which waiter gets the name next? | `src/state_machine/queue.rs` |
//!
//! `holder.rs` and `leader.rs` explain why a name never has two holders. Both are pure: the time is a parameter.

pub(crate) mod holder;
pub(crate) mod leader;
pub(crate) mod watchdog;
