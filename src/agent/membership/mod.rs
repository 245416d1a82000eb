//! The membership: how an agent becomes a member and stays one, and how the leader changes the members.
//!
//! | file | contents |
//! | --- | --- |
//! | `registration.rs` | this agent becomes a member, and stays one |
//! | `registrars.rs` | whom this agent asks to register it |
//! | `address_check.rs` | a member checks the address and the name of an agent that registers |
//! | `departure.rs`, `departure_kind.rs` | this agent leaves, or gives up its vote when it stops |
//! | `manager.rs`, `planner.rs` | the leader observes the members, plans the next change, and executes it |

pub(super) mod address_check;
pub(super) mod departure;
pub(super) mod departure_kind;
pub(super) mod manager;
pub(super) mod planner;
mod registrars;
pub(super) mod registration;
