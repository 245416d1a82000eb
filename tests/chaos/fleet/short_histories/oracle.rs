//! What the manual promises after a history. It knows only the events, and nothing that the agents have done.

use super::history::{
    Effect,
    Ending::PowerCut,
    Event::{self, *},
    History,
    Layout::*,
    Source::*,
};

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

    // An operator who repeats `init` does what `expect` does.
    let source = if history.source == Init { Dns } else { history.source };
    match (source, history.layout) {
        // cluster.md, "Replacing a dead machine": plain addresses must follow a machine that moves.
        (Founders, _) if moved_disks + moved_in_memory > 0 => Outcome::MayNeedOperator,

        // guarantees.md, "Durability": a cluster in memory outlives a minority of its voters.
        (_, Memory) if ended_in_memory <= 1 && !has_power_cut && !hides_running_agent(&effects) => {
            Outcome::SameCluster
        }
        // cluster.md, "Scaling": any number of agents may stop gracefully.
        (_, Memory) if !has_power_cut && only_scales(&effects) => Outcome::SameCluster,
        // peer-to-peer.md, "Without a quorum": hints never bootstrap.
        (Hints, Memory) => Outcome::MayNeedOperator,
        // cluster.md, "Scaling": the others bootstrap again.
        (_, Memory) => Outcome::AnyCluster,

        // recovery.md, "If no data directory is left".
        (Dns | Founders, _) if has_no_disk_left => Outcome::AnyCluster,
        // recovery.md, "Disaster recovery": a majority may have lost its data.
        _ if lost_disks > 1 => Outcome::MayNeedOperator,
        _ => Outcome::SameCluster,
    }
}

/// cluster.md, "Scaling": whether this is the graceful stop of one agent, whose vote a spare disk can take.
pub(super) fn hands_vote_over(history: &History, effect: &Effect) -> bool {
    let healthy = effect.machines.iter().filter(|machine| machine.runs && !machine.is_cut_off).count();
    history.layout == DisksWithLearner && effect.event == Stop && healthy == 3
}

/// Whether agents only stop and return, and one runs throughout.
fn only_scales(effects: &[Effect]) -> bool {
    let is_orderly = |effect: &Effect| [Stop, Return, ReturnAtNewAddress].contains(&effect.event);
    let stays = |agent: usize| effects.iter().all(|effect| effect.machines[agent].runs);
    effects.iter().all(is_orderly) && (0..3).any(stays)
}

/// guarantees.md, "A second cluster".
pub(super) fn allows_two_clusters(history: &History) -> bool {
    history.source == Dns && hides_running_agent(&history.effects())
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
