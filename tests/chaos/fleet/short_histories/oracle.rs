//! What the manual promises after a history. It knows only the events, and nothing that the agents have done.

use std::time::Duration;

use super::history::{
    Effect,
    Ending::PowerCut,
    Event::{self, *},
    History,
    Layout::*,
    Source::*,
};

/// The default of `--dead-after`.
const DEAD_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Outcome {
    /// The first cluster grants again, through every agent.
    SameCluster,
    /// That one does, or a new one.
    AnyCluster,
    MayNeedOperator,
}

/// The first row that fits applies. Each names its page and section of the manual.
pub(super) fn outcome(history: &History) -> Outcome {
    let effects = history.effects();
    let lost_disks = count(&effects, &[ReturnEmpty], true);
    let moved_disks = count(&effects, &[ReturnAtNewAddress], true);
    let moved_in_memory = count(&effects, &[ReturnAtNewAddress], false);
    let ended_in_memory = count(&effects, &[Stop, Crash], false);
    let has_power_cut = history.ending == PowerCut;
    let has_no_disk_left =
        effects.iter().rfind(|it| it.event == ReturnEmpty).is_some_and(|it| it.agents.len() == 3);

    match (history.source, history.layout) {
        // cluster.md, "Founders": the list must follow founders that move.
        (Founders, Memory) if moved_in_memory > 0 => Outcome::MayNeedOperator,
        (Founders, _) if moved_disks > 1 || moved_disks > 0 && lost_disks > 0 => Outcome::MayNeedOperator,

        // guarantees.md, "Durability": a cluster in memory outlives a minority of its voters.
        (_, Memory) if ended_in_memory <= 1 && !has_power_cut && !hides_running_agent(&effects) => {
            Outcome::SameCluster
        }
        // cluster.md, "Scaling": any number of agents may stop gracefully.
        (Dns | Hints, Memory) if !has_power_cut && only_scales(&effects) => Outcome::SameCluster,
        // peer-to-peer.md, "Without a quorum": hints never bootstrap.
        (Hints, Memory) => Outcome::MayNeedOperator,
        // cluster.md, "Scaling" and "Founders": the others bootstrap again.
        (_, Memory) => Outcome::AnyCluster,

        // recovery.md, "If no data directory is left".
        (Dns | Founders, Disks) if has_no_disk_left => Outcome::AnyCluster,
        // An empty directory that returns quickly can still get the log from a leader in memory. Then one is left after all.
        (Dns, _) if has_no_disk_left && has_settled_between(&effects) => Outcome::AnyCluster,
        // recovery.md, "Disaster recovery": a majority may have lost its data.
        _ if lost_disks > 1 => Outcome::MayNeedOperator,
        (_, Disks) => Outcome::SameCluster,

        // cluster.md, "Mixing data directories and memory": agents in memory go on without the servers that DNS drops.
        (Dns, _) if ended_in_memory == 0 && !has_power_cut && count(&effects, &[LeaveDns], true) > 1 => {
            Outcome::AnyCluster
        }
        // The same section: votes in memory end with their processes.
        _ if ended_in_memory == 0 && !has_power_cut => Outcome::SameCluster,
        _ if lost_disks > 0 || may_lose_disk_majority(history, &effects) => Outcome::MayNeedOperator,
        _ => Outcome::SameCluster,
    }
}

/// cluster.md, "Voters and learners". One absent disk never costs the majority, and neither do graceful stops alone.
fn may_lose_disk_majority(history: &History, effects: &[Effect]) -> bool {
    let has_absent_disk =
        |effect: &&Effect| effect.machines.iter().any(|it| it.has_disk && (!it.runs || it.is_cut_off));
    let absence: Duration = effects.iter().filter(has_absent_disk).map(|effect| effect.pause).sum();
    if history.source == Founders && absence < DEAD_AFTER {
        return false;
    }

    // DNS also drops the old address of a server that moves.
    let is_dropped = history.source == Dns && count(effects, &[LeaveDns, ReturnAtNewAddress], true) > 0;
    let is_unprotected = is_dropped || count(effects, &[Crash, Partition], true) > 0;
    is_unprotected && count(effects, &[Stop, Crash, Partition], true) > 1
}

fn has_settled_between(effects: &[Effect]) -> bool {
    effects.iter().rev().skip(1).all(|effect| effect.pause >= Duration::from_millis(super::SETTLED))
}

/// Whether agents only stop and return, and one runs throughout.
fn only_scales(effects: &[Effect]) -> bool {
    let is_orderly = |effect: &Effect| [Stop, Return, ReturnAtNewAddress].contains(&effect.event);
    let stays = |agent: usize| effects.iter().all(|effect| effect.machines[agent].runs);
    effects.iter().all(is_orderly) && (0..3).any(stays)
}

/// guarantees.md, "A second cluster".
pub(super) fn allows_two_clusters(history: &History) -> bool {
    let effects = history.effects();
    match history.source {
        Dns => hides_running_agent(&effects),
        Founders => history.layout != Disks && count(&effects, &[ReturnEmpty], true) >= 3,
        Hints => false,
    }
}

fn hides_running_agent(effects: &[Effect]) -> bool {
    effects.iter().flat_map(|effect| &effect.machines).any(|machine| machine.runs && !machine.is_listed)
}

/// How often one of these events has hit an agent of this kind.
fn count(effects: &[Effect], events: &[Event], has_disk: bool) -> usize {
    let hits = |effect: &Effect| {
        effect.agents.iter().filter(|agent| effect.machines[**agent].has_disk == has_disk).count()
    };
    effects.iter().filter(|effect| events.contains(&effect.event)).map(hits).sum()
}
