//! The timers of an agent: which carry safety, and which only decide how soon something happens.
//!
//! **These carry safety. Never shorten them, and never derive them from a measurement.**
//!
//! | timer | in |
//! | --- | --- |
//! | the holder's `sent + ttl × (1 − δ)` | `expiry/holder.rs` |
//! | the leader's `arrived + ttl × (1 + δ)`, which starts again in each term; lock delays | `expiry/leader.rs` |
//! | a new cluster's wait for older leases | `agent/settings.rs`, `agent/fleet/older_leases.rs` |
//! | the time for evidence that a data directory is an old copy; measurements only lengthen it | `agent/forming/directory_check.rs` |
//!
//! **These decide about progress (rule L11).** Suspecting a peer and giving up on its answer are two different times. The first
//! is short, and grows with what was measured: a round trip R, and a sync S. The second is [`ANSWER_TIME_MAX`].
//!
//! | timer | with the default [`Timing`](super::Timing) | in |
//! | --- | --- | --- |
//! | heartbeats, and probes of members that are late | 100 ms; none in a cluster of one member | `raft/timer.rs`, `raft/elections/mod.rs` |
//! | routine checks: health, membership, handover, contact to the leader | at every fifth heartbeat, or after 550 ms | `raft/routine_checks.rs` |
//! | a leader without a quorum falls silent; a follower stops protecting its leader | 550 ms + R | `raft/elections/peers.rs`, `raft/elections/leader_contact.rs` |
//! | the first voter starts an election | 750 ms + R | `raft/elections/mod.rs` |
//! | of two first campaigns, the lower id goes first | for 400 ms + 2 R | `raft/elections/campaigns.rs` |
//! | an election is repeated | 400 to 550 ms + 2 to 3 R + 3 to 5 S | `raft/elections/campaigns.rs` |
//! | log entries are sent again | 400 ms + 2 (R + S) | `raft/elections/peers.rs` |
//! | another copy of a request is sent | 1.1 s by an agent, 2 s by a client, or twice the usual answer | `lease/answer_times.rs` |
//! | another renewal is sent | a sixth of the ttl, or twice the usual answer | `lease/renewer.rs` |
//! | an acquire without a turn is refused; a client leaves an agent that refuses all | 1.5 s; 5 s | `admission/mod.rs`, `admission/concurrency_limit.rs` |
//! | a relay is looked for | when one of the above suspects a peer; at most 12 times a second, except for voters and a leader's first search | `agent/relay/routes.rs` |
//! | a replica counts as behind, or as cut off | 1 s + 2 R, 2.2 s + 2 R | `agent/requests/replica_state.rs` |
//! | a slow leader hands over; one whose state machine hangs | 3 s; 1.5 s + 4 (R + S) | `agent/handover.rs` |
//! | a learner replaces a silent voter; the voters shrink | 3.3 s + R; 30 s | `agent/membership/planner.rs` |
//! | a silent connection is closed; connecting; a handshake | 3 s; 3 s; 6 s | `transport/tcp.rs` |
//! | a stop gives up the write of the seal | 1 s | `storage/seal.rs` |
//! | an unused connection is closed; those among voters and to the leader are pinged | 6 s; 3 s | `transport/tcp.rs`, `agent/relay/ready_connections.rs` |
//! | a lookup is given up | 30 s | `transport/lookups.rs` |

use std::time::Duration;

/// The longest time for which an answer is awaited, unless its caller asks for an event.
pub(crate) const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// No timer grows with a round trip or a sync beyond this.
pub(crate) const MEASURED_DELAY_MAX: Duration = Duration::from_secs(3);
/// A disk that finishes no write for this long hangs.
pub(crate) const DISK_HANGS_AFTER: Duration = Duration::from_secs(4);

/// How long `init` tries with hints. Each new hint of any peer makes it wait for some seconds.
pub(crate) const INIT_TIME_WITH_HINTS: Duration = Duration::from_secs(30);
