//! Agents that discover each other form one cluster, which grows and shrinks with them.
//!
//! The agents find each other by a simulated DNS name. Each query gets its own answer, which can be old, lack agents, be
//! capped, or fail. Replicas have new or old names and addresses, and stop as on `SIGTERM`. With hints, simulated gossip
//! takes the place of DNS. Its lists follow the partitions, flap, and have strangers.
//!
//! | file | contents |
//! | --- | --- |
//! | `harness.rs` | starts and stops replicas that use leases, and reports a failure |
//! | `observer.rs` | checks every grant against the leases of all clusters |
//! | `forming.rs` | when a cluster forms, and when it must not |
//! | `one_cluster.rs` | no restart and no ordinary command gives a second cluster |
//! | `edited_lists.rs` | the same while an operator edits the lists at random; growth, and the replacement of a machine |
//! | `scaling.rs` | growing and shrinking, in memory and with data directories |
//! | `crowd.rs` | a large fleet in which each agent holds a lease |
//! | `many_peers.rs` | the calls of 30 and of 200 agents |
//! | `busy_leader.rs` | the handshakes after a failover in such a fleet, and the messages of its leader |
//! | `small_sizes.rs` | one to five replicas after stops and crashes |
//! | `sleeping_peers.rs` | peers that sleep and wake with new addresses, or are only slow |
//! | `votes_at_stops.rs` | the votes of peers with data directories that stop in order |
//! | `mixed_storage.rs` | agents with the other kind of storage than the voters |
//! | `zones.rs` | the votes spread over zones; the planner on every small cluster |
//! | `name_services.rs` | capped DNS answers, and addresses that have gone to another fleet |
//! | `returning.rs` | agents with data directories that stop and return at once, or return without their data |
//! | `older_clusters.rs` | a new cluster and the leases of an older one |
//! | `wrong_clocks.rs` | the first token of a cluster, and the warnings, if wall clocks are wrong |
//! | `all_modes/` | the randomized simulation of every source of peers, storage and history |
//! | `short_histories/` | every short sequence of stops, crashes, returns and partitions |
//! | `unlisted.rs` | members that a list lacks, and the way back without a list |
//! | `rollouts.rs` | the readiness of replicas during the bootstrap wait |
//! | `quiet_logs.rs` | healthy starts and stops warn of nothing |
//! | `hints.rs` | peers that have only hints |

use leasehold::chaos::InjectedBug;

use self::harness::{Setup, Storage};

mod all_modes;
mod busy_leader;
mod crowd;
mod edited_lists;
mod forming;
mod harness;
mod hints;
mod many_peers;
mod mixed_storage;
mod name_services;
mod observer;
mod older_clusters;
mod one_cluster;
mod quiet_logs;
mod returning;
mod rollouts;
mod scaling;
mod short_histories;
mod sleeping_peers;
mod small_sizes;
mod unlisted;
mod votes_at_stops;
mod wrong_clocks;
mod zones;

/// The bugs that have a story here.
pub(crate) const BUGS: [InjectedBug; 17] = [
    InjectedBug::FormsAfterTimeout,
    InjectedBug::FormsWithoutListedAgent,
    InjectedBug::FleetSkipsWait,
    InjectedBug::TtlMaxNotEnforced,
    InjectedBug::StopsWithoutLeaving,
    InjectedBug::OlderLeasesIgnored,
    InjectedBug::OlderClusterGoesOn,
    InjectedBug::ForgetsAfterOneAnswer,
    InjectedBug::FormsWithoutEvidence,
    InjectedBug::JoinsStranger,
    InjectedBug::HintsCountAsComplete,
    InjectedBug::UnlistedAgentsVote,
    InjectedBug::InitIgnoresSilence,
    InjectedBug::TrialReplacesCluster,
    InjectedBug::OnlyVoterIgnoresSilence,
    InjectedBug::StorageMixes,
    InjectedBug::DurableVotersForgotten,
];

/// Runs the story that finds this bug, with or without the bug.
pub(crate) fn run_story_of(seed: u64, bug: InjectedBug, is_injected: bool) -> Result<(), String> {
    let setup = |storage| Setup { seed, storage, bug: is_injected.then_some(bug) };
    let (memory, disks) = (setup(Storage::Memory), setup(Storage::Disks));
    match bug {
        InjectedBug::FormsAfterTimeout => {
            memory.run(async |fleet| forming::start_out_of_reach(fleet, 3).await)
        }
        InjectedBug::FormsWithoutListedAgent => {
            memory.run(async |fleet| forming::start_out_of_reach(fleet, 1).await)
        }
        InjectedBug::FleetSkipsWait | InjectedBug::TtlMaxNotEnforced => {
            disks.run(older_clusters::lose_all_data)
        }
        InjectedBug::StopsWithoutLeaving => memory.run(scaling::grow_and_shrink),
        InjectedBug::OlderLeasesIgnored => disks.run(older_clusters::meet_an_old_client),
        InjectedBug::OlderClusterGoesOn => memory.run(older_clusters::hide_the_voters),
        InjectedBug::ForgetsAfterOneAnswer => memory.run(name_services::grow_beyond_an_answer),
        InjectedBug::FormsWithoutEvidence => memory.run(small_sizes::hide_the_only_voter),
        InjectedBug::JoinsStranger => memory.run(name_services::meet_strangers),
        InjectedBug::HintsCountAsComplete => memory.run_with_hints(hints::split_in_halves),
        InjectedBug::UnlistedAgentsVote => memory.run(one_cluster::first_agent_keeps_its_short_list),
        InjectedBug::InitIgnoresSilence => memory.run(one_cluster::init_beside_silent_agents),
        InjectedBug::TrialReplacesCluster => disks.run(one_cluster::plug_in_a_running_trial),
        InjectedBug::OnlyVoterIgnoresSilence => disks.run(one_cluster::start_the_directory_of_a_trial),
        InjectedBug::StorageMixes => disks.run(mixed_storage::add_agents_of_the_other_kind),
        InjectedBug::DurableVotersForgotten => disks.run(mixed_storage::stop_the_durable_voters),
        _ => unreachable!("{bug:?} has no story"),
    }
}

/// The stories pass without the bugs in their own tests. A bug must break the rule that it is about.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn bugs_of_a_fleet_are_found() {
    for bug in BUGS {
        let expected = match bug {
            InjectedBug::FormsAfterTimeout
            | InjectedBug::FormsWithoutListedAgent
            | InjectedBug::FormsWithoutEvidence => "two clusters",
            InjectedBug::UnlistedAgentsVote
            | InjectedBug::InitIgnoresSilence
            | InjectedBug::OnlyVoterIgnoresSilence
            | InjectedBug::DurableVotersForgotten => "L12",
            InjectedBug::TrialReplacesCluster => "the trial stops",
            InjectedBug::StorageMixes => "learner_only",
            InjectedBug::ForgetsAfterOneAnswer | InjectedBug::HintsCountAsComplete => {
                "has forgotten its cluster"
            }
            InjectedBug::StopsWithoutLeaving => "survivors lost leases",
            InjectedBug::OlderClusterGoesOn => "the older cluster gives up",
            _ => "two holders",
        };
        let report = run_story_of(0, bug, true).err().unwrap_or_default();
        let reason = report.lines().next().unwrap_or_default();
        assert!(reason.contains(expected), "{bug:?} is not found by {expected:?}: {report}");
    }
}
