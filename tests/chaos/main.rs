//! Tests with simulated clusters.
//!
//! | file | contents |
//! | --- | --- |
//! | `replay.rs` | every run of a seed is the same |
//! | `cluster.rs` | a simulated cluster works like a real one, also in situations that take minutes in real time |
//! | `batching.rs` | requests take few messages and commits |
//! | `bootstrap.rs` | agents found one cluster, even with faults |
//! | `membership.rs` | members join, leave and come back |
//! | `narrow_windows.rs` | faults in the short moments of a start, a return and a change of voters |
//! | `copied_disks.rs` | agents recognize copied disks |
//! | `deployment.rs` | restarts, new addresses, replaced and missing machines, and a client that takes all memory |
//! | `redeployment.rs` | clusters without data directories survive restarts |
//! | `fleet/` | agents that discover each other form a cluster, which grows and shrinks |
//! | `mixed_releases.rs` | agents are upgraded while the cluster runs, and go back |
//! | `schedules.rs` | each slot of a schedule runs once, with outages, new clusters and wrong clocks |
//! | `loops.rs` | loops work whenever the cluster grants, in any order of starts |
//! | `stuck_work.rs` | `hold_at_most` and a revocation move stuck work to another replica |
//! | `shards.rs` | each shard has one owner, and the workers get equal shares |
//! | `loss_before_grant.rs` | a holder is told of its loss before the next grant |
//! | `cancellation.rs` | an error promises that nothing is held only when that is certain |
//! | `outages.rs` | the length of an outage is not added to a lease that is granted or renewed at its end |
//! | `takeover.rs` | dead waiters cost no second ttl, and living ones keep their turn |
//! | `given_up_leases.rs` | a lease that the program gives up during an outage is free right after it |
//! | `time_limits.rs` | an acquire keeps its time limit, and a short one grants a free name |
//! | `graceful_stops.rs` | a stop waits for work with a grace period, and not for a hung disk |
//! | `warnings.rs` | each loss is in one warning, and nothing floods the log |
//! | `slow_links.rs` | an agent catches up over a slow link |
//! | `middleboxes.rs` | clients and agents behind a load balancer or a NAT |
//! | `many_agents.rs` | a cluster of 200 agents |
//! | `swarm.rs` | all rules hold with random faults |
//! | `lasting.rs` | leases stay and grants go on while faults last |
//! | `leadership.rs` | a leader is deposed by a probe or elected again, or its state machine hangs |
//! | `slow_parts.rs` | a slow or cut link, a hung disk and a slow leader, one at a time |
//! | `sets.rs` | they also hold for sets, subtrees and any one of several names |
//! | `linearizability.rs` | calls are linearizable, checked by porcupine |
//! | `failpoints.rs` | agents can crash at every failpoint |
//! | `injected_bugs.rs` | the checkers find bugs that are injected into the agents |
//! | `shrink.rs` | a failing seed is shrunk to the faults that it needs |
//! | `failure_reports.rs` | the failure of a user's workload explains itself |
//! | `aimed_faults.rs` | the plan for users' programs finds their bugs, and correct programs pass |
//! | `planted_bugs.rs` | it also finds bugs under guards, in requests, and between peers |
//! | `remotes.rs` | the requests of a program travel over the simulated network |
//! | `guarded_work.rs` | a pause can come between a guard's look at its lease and its work |
//! | `clients.rs` | when the clients of a workload start and end |
//! | `uni_db.rs` | the calls of uni-db 6, against the provider of its example |
//! | `unrecorded_calls.rs` | the checkers don't blame a workload for what it doesn't record |
//! | `tokio_code.rs` | the timers and tasks of tokio run in simulated time, and end with their agent |
//! | `unsimulated.rs` | a workload that uses sockets, threads or another runtime fails |
//! | `write_leases.rs` | `Access` and its providers run on the simulated clock |
//! | `watchdog.rs` | a holder with a watchdog has given up or crashed before the next grant |
//! | `wills.rs` | a lease ends soon after the crash of its process, and never while that lives |
//! | `yielding.rs` | a waiter recalls a holder that yields, and gets the name next |
//! | `random_script.rs` | the script that `replay.rs` runs |
//! | `seeds.rs` | the number of seeds of each test, and their threads |
//!
//! `cargo test` runs the first seeds and variants of the fast tests. `.ci/full`
//! runs all tests, with optimisation and many seeds. To run one test for long: `LEASEHOLD_SEEDS=0..10000
//! cargo test --profile soak --test chaos all_rules_hold -- --nocapture`.

use std::time::Duration;

mod aimed_faults;
mod batching;
mod bootstrap;
mod cancellation;
mod clients;
mod cluster;
mod connecting;
mod copied_disks;
mod deployment;
#[path = "../common/effort.rs"]
mod effort;
mod failpoints;
mod failure_reports;
mod fleet;
mod given_up_leases;
mod graceful_stops;
mod guarded_work;
mod injected_bugs;
mod job_list;
mod job_results;
mod kept_leases;
mod lasting;
mod leadership;
mod linearizability;
mod loops;
mod loss_before_grant;
mod many_agents;
mod membership;
mod middleboxes;
mod mixed_releases;
mod narrow_windows;
mod outages;
mod overload;
mod planted_bugs;
mod random_script;
#[path = "../common/recorded_log.rs"]
mod recorded_log;
mod redeployment;
mod remotes;
mod replay;
mod schedules;
mod seeds;
mod sets;
mod shards;
mod shared_entries;
mod shrink;
mod singleton;
mod skipped_slots;
mod slow_links;
mod slow_parts;
mod stuck_work;
mod swarm;
mod takeover;
mod time_limits;
mod tokio_code;
mod uni_db;
mod unrecorded_calls;
mod unsimulated;
mod warnings;
mod watchdog;
mod wills;
mod write_leases;
mod yielding;

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);
