//! The timers of an agent: which carry safety, and which only decide how soon something happens.
//!
//! **These carry safety. Never shorten them, and never derive them from a measurement.**
//!
//! | timer | in |
//! | --- | --- |
//! | the holder's `sent + ttl × (1 − δ)` | `expiry/holder.rs`, `http/leases.rs` |
//! | the leader's `arrived + ttl × (1 + δ)`, which starts again in each term; lock delays | `expiry/leader.rs` |
//! | a new cluster's wait for older leases, `ttl_max × (1 + δ)` | `agent/settings.rs`, `agent/forming/belonging/seeking.rs` |
//! | its wait for reported leases; `WALL_CLOCK_MARGIN` before a report counts as too late | `agent/fleet/older_leases.rs` |
//! | a disaster recovery's wait for old leases | `agent/disaster_recovery.rs` |
//!
//! **These carry safety, too: they give the evidence against a second cluster or an old copy its time to arrive.** They prove nothing,
//! but a shorter one makes two holders likelier. A measurement may only lengthen them. The paths are below `agent/forming/`.
//!
//! | timer | with the default [`Timing`](super::Timing) | in |
//! | --- | --- | --- |
//! | an agent counts as silent in a round: `ANSWER_TIME_MIN` | 1 s | `meetings.rs` |
//! | hints settle before a cluster forms or a stored one votes: `SETTLE_TIME`, `SETTLE_TIME_WITH_SLOW_DIALS` | 3 s, 7 s | `belonging/contacts.rs` |
//! | hints don't settle without a network: `OFFLINE_MAX` | 15 s | `belonging/contacts.rs` |
//! | the call of a member prevents a new cluster among hints: `CALL_MEMORY` | 5 s | `belonging/contacts.rs` |
//! | a stored cluster waits for hints that keep coming: `SETTLING_MAX` | 30 s | `belonging/opening.rs` |
//! | a stored cluster waits for a successor that has fallen silent: `SUCCESSOR_ELECTIONS` | 11 s | `belonging/opening.rs` |
//! | an unused recovery waits for an election of the earlier generation: `SILENT_ELECTIONS` | 2.2 s | `belonging/opening.rs` |
//! | a listing stops growing before a cluster forms: `STEADY_TIME`, `STEADY_TIME_WITH_CAPPED_ANSWERS` | 1 s, 5 s | `belonging/newcomer.rs` |
//! | a missing host stays listed: `MISSING_FROM_LISTS`, `MISSING_FROM_CAPPED_ANSWERS`, `MISSING_MAX` | 5 s, 30 s, 5 min | `../fleet/answers.rs` |
//! | unchanged answers still count as capped: `STEADY_TIME` | 10 to 90 s | `../fleet/answers.rs` |
//! | rounds stay whole after a doubtful cluster: `DOUBT_ELECTIONS` | 11 s | `belonging/mod.rs` |
//! | an agent waits before it follows a recovery, or joins one of two clusters: `LEADERLESS_ELECTIONS` | 5.5 s | `belonging/succession.rs` |
//! | a newer cluster waits for the next report of an older one: `REPORT_ROUNDS` | 5.5 s | `belonging/succession.rs` |
//! | a cluster may still be that of another fleet: `MISSING_FROM_LISTS` and `FORGETTING_ROUNDS` | 11.6 s | `belonging/twins.rs` |
//! | the members answer the check for an old copy: `answer_time` | 550 ms | `directory_check.rs` |
//! | that check waits for a majority: `PATIENCE_ELECTIONS` | 11 s | `belonging/copy_check.rs` |
//!
//! Four intervals are the reverse, so never lengthen them. The pause between a member's rounds (1.1 s, `belonging/member.rs`),
//! `RARE_INTERVAL` (5 s, `belonging/contacts.rs`) and `TURN_INTERVAL` (5 s, `belonging/sampling.rs`) delay the meeting of two clusters.
//! A disk snapshot that is younger than `START_NUMBER_INTERVAL` (10 min, `directory_check.rs`) may still have the present start number.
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
//! | another renewal is sent | a sixth of the ttl, or twice the usual answer | `lease/renewer/message_times.rs` |
//! | an acquire without a turn may be refused; a client leaves an agent that refuses all | 1.5 s; 5 s | `admission/mod.rs`, `admission/concurrency_limit.rs` |
//! | a learner allows for the handshakes of a new leader, before it asks others | 50 ms for each member beyond 16, up to 5 s | `raft/contact.rs` |
//! | a relay is looked for | when one of the above suspects a peer, unless that is a learner in a queue of handshakes; at most 12 times a second, except for voters and a leader's first search | `agent/relay/routes.rs` |
//! | that search asks the relays, if the peer is silent | after 100 ms; while a round has more than five hosts to ask, after 1 s and the end of the direct handshake, unless for Raft, a voter, or a decision to form or reopen a cluster | `agent/relay/search.rs` |
//! | a replica counts as behind, or as cut off | 1 s + 2 R, 2.2 s + 2 R | `agent/requests/replica_state.rs` |
//! | a slow leader hands over; one whose state machine hangs | 3 s; 1.5 s + 4 (R + S) | `agent/handover/reasons.rs` |
//! | a slow leader whose links flap hands over | when 33 of 64 probes have had no answer for 3 s + R | `raft/elections/peers.rs` |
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

/// When nothing changes, a wait for the cluster is logged again after this time.
pub(crate) const WAIT_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
