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
use crate::fleet::harness::EXPECT;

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

    let founders = history.source.founders().unwrap_or(0);
    let hits_founder = |events: &[Event]| {
        effects.iter().any(|it| events.contains(&it.event) && it.agents.iter().any(|agent| *agent < founders))
    };

    // An operator who repeats `init` does what `expect` does.
    let source = if history.source == Init { Dns } else { history.source };
    match (source, history.layout) {
        // cluster.md, "Founders": the cluster lives as long as its founders in memory, and the others follow them.
        (FewFounders(_), Memory) | (_, FiveInMemory | MemoryFirst) => {
            if hits_founder(&[ReturnAtNewAddress]) {
                Outcome::MayNeedOperator
            } else if founders == 1 && !has_power_cut && !hits_founder(&[Stop, Crash]) {
                Outcome::SameCluster
            } else {
                Outcome::AnyCluster
            }
        }
        (FewFounders(_), _) if moved_disks > 0 || allows_two_clusters(history) => Outcome::MayNeedOperator,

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
        (_, Disks | DisksWithLearner) => Outcome::SameCluster,

        // cluster.md, "Mixing data directories and memory": votes in memory end with their processes.
        _ if ended_in_memory == 0 && !has_power_cut => Outcome::SameCluster,
        _ if lost_disks > 0 || may_lose_disk_majority(history, &effects) => Outcome::MayNeedOperator,
        _ => Outcome::SameCluster,
    }
}

/// cluster.md, "Mixing data directories and memory". A disk counts whether it runs, has stopped or has crashed, until DNS drops it.
fn may_lose_disk_majority(history: &History, effects: &[Effect]) -> bool {
    // DNS also drops the old address of an agent that moves.
    let is_dropped = history.source == Dns && count(effects, &[LeaveDns, ReturnAtNewAddress], true) > 0;

    // Only three agents in memory can outvote two disks.
    let spare_disks = if history.layout == ThreeOfEach { 0 } else { 1 };
    is_dropped && count(effects, &[Stop, Crash, Partition], true) > spare_disks
}

/// cluster.md, "Scaling": whether this is the graceful stop of one agent, whose vote a spare disk can take.
pub(super) fn hands_vote_over(history: &History, effect: &Effect) -> bool {
    let healthy = effect.machines.iter().filter(|machine| machine.runs && !machine.is_cut_off).count();
    history.layout == DisksWithLearner && history.source != Founders && effect.event == Stop && healthy == 3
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
        Dns => hides_running_agent(&effects) || have_all_forgotten_unlisted_disks(history),
        Founders => {
            history.layout != Disks
                && history.layout != MemoryFirst
                && count(&effects, &[ReturnEmpty], true) >= 3
        }
        FewFounders(_) => history.layout == Disks && loses_founder_out_of_reach(history),
        Init | Hints => false,
    }
}

/// Whether the only founder returns with a new disk, and its cluster may be unable to call it.
fn loses_founder_out_of_reach(history: &History) -> bool {
    let effects = history.effects();
    let has_lost_disk = effects.iter().any(|it| it.event == ReturnEmpty && it.agents.contains(&0));
    let hinders = |it: &Effect| it.agents != [0] || [Partition, ReturnAtNewAddress].contains(&it.event);
    has_lost_disk && (history.ending == PowerCut || effects.iter().any(hinders))
}

/// Whether DNS at some time lists no disk, and enough agents in memory for a bootstrap, which have all restarted meanwhile.
fn have_all_forgotten_unlisted_disks(history: &History) -> bool {
    let (on_disks, in_memory): (Vec<usize>, Vec<usize>) =
        (0..history.first_machines().len()).partition(|agent| history.first_machines()[*agent].has_disk);
    if on_disks.is_empty() || in_memory.len() < EXPECT {
        return false;
    }

    let mut remembering = in_memory.clone();
    for Effect { machines, pause, .. } in history.effects() {
        remembering.retain(|agent| machines[*agent].runs);
        let are_disks_unlisted = on_disks.iter().all(|agent| !machines[*agent].is_listed);
        if are_disks_unlisted && remembering.is_empty() && in_memory.iter().all(|agent| machines[*agent].runs)
        {
            return true;
        }

        // A restarted agent knows the voters again when it has joined.
        let is_healthy = machines.iter().all(|machine| machine.runs && !machine.is_cut_off);
        if is_healthy && pause >= Duration::from_millis(super::SETTLED) {
            remembering.clone_from(&in_memory);
        }
    }
    false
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
