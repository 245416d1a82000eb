//! Rule L12 while an operator edits lists between restarts, tries machines alone, and replaces disks.
//!
//! The operator makes any mistake that an agent can notice, and goes back to the last list when an agent waits. The one
//! thing that never happens is the lying list: an agent without data gets no list that names no other member.

use std::collections::BTreeMap;

use leasehold::{
    chaos::{InjectedBug, NemesisOp},
    members::ClusterId,
};

use super::{
    harness::{Fleet, Setup, Storage, TTL_MAX, tell},
    one_cluster::{restart_without_data_behind_a_cut, try_alone},
};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const MACHINES: usize = 5;
const STEPS: usize = 6;

struct Operator<'a> {
    fleet: &'a Fleet,
    /// The running agents, each with the last list that it became ready with.
    lists: BTreeMap<usize, Vec<usize>>,
}

impl Operator<'_> {
    fn members(&self) -> Vec<usize> {
        self.lists.keys().copied().collect()
    }

    /// Starts the agent with this list, and takes that back unless the agent becomes ready.
    async fn try_list(&mut self, agent: usize, list: Vec<usize>) {
        let fleet = self.fleet;
        fleet.start_with_list(&[agent], &list);
        fleet.sleep(2 * TTL_MAX).await;

        if fleet.agent(agent).is_some() {
            self.lists.insert(agent, list);
        } else if let Some(last) = self.lists.get(&agent) {
            fleet.start_with_list(&[agent], last);
        } else {
            fleet.wipe([agent]);
        }
    }

    /// Gives any machine any list.
    async fn edit(&mut self) {
        let fleet = self.fleet;
        let agent = fleet.random_below(MACHINES as u64) as usize;
        let list =
            Vec::from_iter((0..MACHINES).filter(|other| *other == agent || fleet.pick(&[false, true])));

        let has_data = fleet.storage == Storage::Disks && self.lists.contains_key(&agent);
        if has_data || list.iter().any(|other| *other != agent && self.lists.contains_key(other)) {
            self.try_list(agent, list).await;
        }
    }

    /// Starts all other machines with the long list. Some members may not have it.
    async fn grow(&mut self) {
        let all = Vec::from_iter(0..MACHINES);
        let new = Vec::from_iter(all.iter().copied().filter(|agent| !self.lists.contains_key(agent)));
        self.fleet.start_with_list(&new, &all);
        self.fleet.sleep(TTL_MAX).await;

        for agent in self.members().into_iter().filter(|_| self.fleet.random_below(4) > 0) {
            self.try_list(agent, all.clone()).await;
        }
        self.fleet.sleep(2 * TTL_MAX).await;
        for agent in new {
            if self.fleet.agent(agent).is_some() {
                self.lists.insert(agent, all.clone());
            } else {
                self.fleet.wipe([agent]);
            }
        }
    }

    /// The member with the shortest list is the likeliest to form a second cluster.
    async fn replace_disk(&self) {
        let agent = self.members().into_iter().min_by_key(|agent| self.lists[agent].len()).unwrap();
        if self.lists.len() == 1 || self.fleet.voters(agent).len() >= 3 {
            restart_without_data_behind_a_cut(self.fleet, agent).await;
        }
    }

    /// The trial meets the cluster while it runs, or restarts with the list of the machine that it replaces.
    async fn replace_machine_after_a_trial(&self) {
        let fleet = self.fleet;
        let agent = fleet.pick(&self.members());
        if fleet.voters(agent).len() < 3 {
            return;
        }
        let cluster = fleet.settled().await;

        try_alone(fleet, agent).await;
        if fleet.pick(&[false, true]) {
            fleet.start_with_list(&[agent], &self.lists[&agent]);
            fleet.sleep(2 * TTL_MAX).await;
        }
        fleet.apply(NemesisOp::HealAll);
        fleet.sleep(TTL_MAX).await;

        fleet.wipe([agent]);
        fleet.start_with_list(&[agent], &self.lists[&agent]);
        assert_eq!(fleet.settled().await, cluster, "a trial has replaced the cluster");
    }
}

async fn edit_at_random(fleet: &Fleet) {
    let first = Vec::from_iter(0..fleet.pick(&[1, 3]));
    fleet.start_with_list(&first, &first);
    let mut operator = Operator { fleet, lists: first.iter().map(|agent| (*agent, first.clone())).collect() };

    for _ in 0..STEPS {
        // A cluster in memory forms again only with all listed machines.
        let is_complete = operator.lists.values().flatten().all(|agent| operator.lists.contains_key(agent));
        if !is_complete {
            operator.grow().await;
        }
        if operator.members().into_iter().any(|agent| fleet.agent(agent).is_none()) {
            fleet.sleep(3 * TTL_MAX).await;
        }
        fleet.sleep(TTL_MAX).await;

        match fleet.random_below(6) {
            0 | 1 => operator.edit().await,
            2 => operator.grow().await,
            3 | 4 => operator.replace_disk().await,
            _ => operator.replace_machine_after_a_trial().await,
        }
    }

    // The remedy that the agents name always helps.
    let all = Vec::from_iter(0..MACHINES);
    fleet.start_with_list(&all, &all);
    fleet.settled().await;
}

fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let storage = if seed.is_multiple_of(2) { Storage::Disks } else { Storage::Memory };
    Setup { seed, storage, bug }.run(async |fleet| fleet.with_client(edit_at_random(fleet)).await)
}

#[test]
fn no_edit_of_a_list_gives_a_second_cluster() {
    run_seeds(seeds(2, 300), |seed| run(seed, None));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn random_edits_find_voters_that_a_list_lacks() {
    let is_found =
        |seed| run(seed, Some(InjectedBug::UnlistedAgentsVote)).is_err_and(|report| report.contains("L12"));
    assert!((0..40).any(is_found));
}

/// cluster.md, "From one agent to three".
#[test]
fn one_agent_becomes_three() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| {
            fleet.start_with_list(&[0], &[0]);
            let first = fleet.settled().await;
            fleet.start_with_list(&[1, 2], &[0, 1, 2]);
            fleet.all_say(&[1, 2], "every list has every agent that may vote").await;

            fleet.stop([0]);
            fleet.stopped().await;
            fleet.start_with_list(&[0], &[0, 1, 2]);
            assert_eq!(fleet.settled().await == first, storage == Storage::Disks);
            fleet.until(10 * S, "all three vote", || fleet.voters(0) == [0, 1, 2]).await;
        });
    }
}

/// cluster.md, "Replacing a dead machine", up to the start of the new one.
async fn unlist_dead_machine(fleet: &Fleet) -> ClusterId {
    fleet.start_with_list(&[0, 1, 2], &[0, 1, 2]);
    let cluster = fleet.settled().await;
    fleet.apply(NemesisOp::PowerLoss(2));
    fleet.sleep(5 * S).await;

    for agent in [0, 1] {
        fleet.stop([agent]);
        fleet.stopped().await;
        fleet.start_with_list(&[agent], &[0, 1, 3]);
        assert_eq!(fleet.settled().await, cluster);
    }
    cluster
}

async fn replace_dead_machine(fleet: &Fleet) -> ClusterId {
    let cluster = unlist_dead_machine(fleet).await;
    fleet.start_with_list(&[3], &[0, 1, 3]);
    assert_eq!(fleet.settled().await, cluster);
    fleet.until(20 * S, "the new machine votes", || fleet.voters(0) == [0, 1, 3]).await;
    cluster
}

#[test]
fn dead_machine_is_replaced_at_a_new_address() {
    for storage in [Storage::Disks, Storage::Memory] {
        tell(storage, async |fleet| _ = replace_dead_machine(fleet).await);
    }
}

#[test]
fn replaced_machine_that_returns_during_the_change_of_voters_holds_up_a_restart_until_it_stops() {
    tell(Storage::Disks, async |fleet| {
        let cluster = unlist_dead_machine(fleet).await;
        fleet.start_with_list(&[3], &[0, 1, 3]);
        let joint = async {
            while ![0, 1].into_iter().all(|agent| fleet.voters(agent).contains(&3)) {
                fleet.sleep(MS / 10).await;
            }
        };
        fleet.within(20 * S, "the change of voters begins", joint).await;
        [0, 1, 3].into_iter().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));

        // It still votes, and the lists of the others lack it.
        fleet.start([0, 2]);
        fleet.sleep(2 * TTL_MAX).await;
        fleet.start([1]);
        fleet.all_say(&[0, 1, 2], "every list has every agent that may vote").await;

        fleet.wipe([2]);
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
fn replaced_machine_that_returns_stays_outside_also_while_no_agent_leads() {
    tell(Storage::Disks, async |fleet| {
        let cluster = replace_dead_machine(fleet).await;
        // The status shows the new voters in the joint configuration, in which the replaced machine still votes.
        fleet.sleep(S).await;
        [0, 1, 3].into_iter().for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        fleet.start([0, 2]);
        fleet.sleep(2 * TTL_MAX).await;

        fleet.start([1]);
        assert_eq!(fleet.ready(1).await.status().cluster, cluster);
        fleet.all_say(&[2], "every list has every agent that may vote").await;
        fleet.wipe([2]);
    });
}
