//! The active part of a founder: it contacts the others until they agree on a plan.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, stream};

use super::{
    BootstrapPlan, BootstrapRequest, BootstrapResponse, Bootstrapper, FleetPlan, PromiseError,
    REQUEST_TIMEOUT, RESPONSE_GRACE, RETRY_PAUSE, send_request, sleep_between,
};
use crate::{
    agent::{
        fleet::first_token,
        forming::belonging::reasons::{Hindrance, Hindrances, WaitFor, failed},
        progress_log::ProgressLog,
    },
    codec,
    error::StartError,
    lease::try_call_once,
    raft::{FLEET_VERSION, Member},
    rpc::Call,
    runtime::{self, clock::Clock},
    transport::{CallError, Transport},
    types::{ClusterId, NodeId, limits::FOUNDERS_MAX, map_of},
};

/// How often a founder asks the coordinator whether it still runs.
const COORDINATOR_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why another agent gives no useful answer.
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// Whether nobody answers at its address.
    pub(crate) is_silent: bool,
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self { reason: error.reason(), is_silent: !error.is_refusal() }
    }
}

impl Failure {
    pub(crate) fn of_agent(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_silent: false }
    }
}

/// Another founder that takes part.
struct PresentFounder {
    node: NodeId,
    member: Member,
    /// The founders that it was told are missing.
    missing: Vec<String>,
}

/// A member as the plan has it, which knows at least this format version. The founder registers its other data itself.
fn planned_member(agent: String, address: &str, in_memory: bool, version: u8) -> Member {
    Member { agent, addr: address.to_owned(), in_memory, version, ..Member::default() }
}

/// The founders that are there, when they can form a cluster.
struct Quorum {
    members: BTreeMap<NodeId, Member>,
    missing: Vec<String>,
    /// The address of the founder that creates the plan.
    coordinator: String,
}

impl Bootstrapper {
    /// Runs the bootstrap until this founder has promised a plan, and returns the plan. For the coordinator, it runs
    /// until all founders in the plan have promised.
    ///
    /// # Errors
    /// [`StartError`] if the lists of founders differ, if the list has changed since this founder created a plan, if
    /// another founder belongs to another cluster, or if the promise can't be stored.
    pub(crate) async fn agree_on_plan(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
    ) -> Result<BootstrapPlan, StartError> {
        if let Some(plan) = self.plan().filter(|plan| plan.coordinator == self.node) {
            // The promises must come from the founders for which the plan was created.
            let mut planned: Vec<String> = plan.members.values().map(|member| member.addr.clone()).collect();
            planned.extend(plan.missing);
            planned.sort();
            // An agent that joins an existing cluster has no list.
            if !self.founders.is_empty() && planned != self.founders {
                return Err(self.founders_disagree("its own data directory".to_owned(), planned));
            }
        }
        let mut conflicts = self.conflict.subscribe();
        let conflict = async {
            match conflicts.wait_for(Option::is_some).await {
                Ok(found) => found.clone(),
                Err(_) => None,
            }
        };
        match runtime::select2(self.run_protocol(transport, clock, progress), conflict).await {
            runtime::Either::First(plan) => plan,
            runtime::Either::Second(Some((from, theirs))) => {
                // The other founder must learn of the conflict too: stopping now could cut off the response to it.
                runtime::sleep(RESPONSE_GRACE).await;
                Err(self.founders_disagree(from, theirs))
            }
            runtime::Either::Second(None) => Err(StartError::Stopped),
        }
    }

    fn founders_disagree(&self, from: String, theirs: Vec<String>) -> StartError {
        StartError::FoundersDisagree { from, ours: self.founders.clone(), theirs }
    }

    async fn run_protocol(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
    ) -> Result<BootstrapPlan, StartError> {
        let plan = match self.plan() {
            Some(plan) => plan,
            None => {
                let found = async {
                    loop {
                        let Quorum { mut members, missing, coordinator } =
                            self.contact_founders(transport, clock, progress).await?;
                        if coordinator != self.address {
                            return Err(self
                                .wait_for_coordinator(transport, clock, progress, &coordinator)
                                .await);
                        }
                        self.add_ttl_limits(transport, &mut members).await;
                        if let Some(time) = self.time_for_plan(transport, clock, progress, &members).await {
                            return self.create_plan(time, members, missing, None);
                        }
                        sleep_between(RETRY_PAUSE).await;
                    }
                };
                match runtime::select2(self.wait_for_promise(), found).await {
                    runtime::Either::First(plan) => plan.ok_or(StartError::Stopped)?,
                    runtime::Either::Second(plan) => plan?,
                }
            }
        };
        if plan.coordinator == self.node {
            self.collect_promises(transport, clock, progress, &plan).await?;
        }
        Ok(plan)
    }

    /// Sends a request to the founder at this address. Also returns the newest format version that both founders know.
    async fn send(
        &self,
        transport: &dyn Transport,
        address: &str,
        request: &BootstrapRequest,
    ) -> Result<(BootstrapResponse, u8), Failure> {
        match send_request(transport, (address, None), request, REQUEST_TIMEOUT).await {
            Ok(response) => codec::decode_with_version(&response)
                .map_err(|error| Failure::of_agent(format!("its response can't be decoded ({error})"))),
            Err(error) => Err(error.into()),
        }
    }

    /// Introduces this founder to another one.
    async fn introduce_to(
        &self,
        transport: &dyn Transport,
        address: &str,
    ) -> Result<Result<PresentFounder, Failure>, StartError> {
        let hello = BootstrapRequest::Hello { founders: self.founders.clone(), node: self.node };
        let (response, version) = match self.send(transport, address, &hello).await {
            Ok(response) => response,
            Err(failure) => return Ok(Err(failure)),
        };
        Ok(match response {
            BootstrapResponse::Hello {
                cluster: Some(_), includes_sender: false, may_forget: true, ..
            } => Err(Failure::of_agent("it has to find out whether its cluster still exists")),
            BootstrapResponse::Hello { cluster: Some(cluster), includes_sender: false, .. } => {
                return Err(StartError::AlreadyBootstrapped { by: address.to_owned(), cluster });
            }
            BootstrapResponse::Hello { node, agent, in_memory, missing, .. } => {
                let member = planned_member(agent, address, in_memory, version);
                Ok(PresentFounder { node, member, missing })
            }
            BootstrapResponse::DifferentFounders { founders } if founders.is_empty() => {
                Err(Failure::of_agent("it joins an existing cluster, and doesn't belong to it yet"))
            }
            BootstrapResponse::DifferentFounders { founders } => {
                return Err(self.founders_disagree(address.to_owned(), founders));
            }
            other => Err(Failure::of_agent(format!("unexpected response: {other:?}"))),
        })
    }

    /// Step 1. Returns when all founders have answered, except those that may be missing.
    async fn contact_founders(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
    ) -> Result<Quorum, StartError> {
        let mut answers: BTreeMap<String, PresentFounder> = BTreeMap::new();
        loop {
            let mut silent = Hindrances::new();
            let mut failures = Hindrances::new();
            for address in self.founders.iter().filter(|address| **address != self.address) {
                if answers.contains_key(address) {
                    continue;
                }
                match self.introduce_to(transport, address).await? {
                    Ok(PresentFounder { node, .. })
                        if node == self.node || answers.values().any(|other| other.node == node) =>
                    {
                        return Err(StartError::SameNode { node, address: address.clone() });
                    }
                    Ok(answer) => drop(answers.insert(address.clone(), answer)),
                    Err(Failure { reason, is_silent }) => {
                        let failures = if is_silent { &mut silent } else { &mut failures };
                        failures.insert(address.clone(), Hindrance::Failed(reason));
                    }
                }
            }
            match self.find_quorum(&mut answers, silent, failures) {
                Ok(quorum) => return Ok(quorum),
                Err(failures) => progress.report(clock, &WaitFor::Founders.at(failures).advice()),
            }
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Decides whether the founders that answered can form a cluster without the silent ones. If not, returns why, and
    /// removes the answers of founders that need other settings, because they will be started again.
    fn find_quorum(
        &self,
        answers: &mut BTreeMap<String, PresentFounder>,
        silent: Hindrances,
        mut failures: Hindrances,
    ) -> Result<Quorum, Hindrances> {
        let missing: Vec<String> = silent.keys().cloned().collect();
        let lists = [&self.missing].into_iter().chain(answers.values().map(|answer| &answer.missing));
        let common = lists.into_iter().find(|list| !list.is_empty()).cloned().unwrap_or_default();
        // When all founders are there, a list that is left over from an earlier start does no harm.
        let agrees = |list: &Vec<String>| *list == common || list.is_empty() && missing.is_empty();
        let may_be_missing = |address: &String| agrees(&self.missing) && common.contains(address);
        failures.extend(silent.into_iter().filter(|(address, _)| !may_be_missing(address)));
        answers.retain(|address, answer| {
            if !agrees(&answer.missing) {
                let theirs = answer.missing.join(",");
                let common = common.join(",");
                let reason = if theirs.is_empty() {
                    Hindrance::WaitsForAllFounders { missing: common }
                } else {
                    Hindrance::OtherMissingFounders { theirs, common }
                };
                failures.insert(address.clone(), reason);
            }
            agrees(&answer.missing)
        });
        let coordinator = self.founders.iter().find(|address| !common.contains(address));
        let Some(coordinator) = coordinator.filter(|_| failures.is_empty()) else { return Err(failures) };
        let own = planned_member(self.agent.clone(), &self.address, self.in_memory, codec::newest_version());
        let others = answers.values().map(|answer| (answer.node, answer.member.clone()));
        let members = map_of(others.chain([(self.node, own)]));
        Ok(Quorum { members, missing, coordinator: coordinator.clone() })
    }

    /// Step 2, on the coordinator: asks the founders for their `ttl_max`. In the first log entry, it counts from the first grant on. A founder
    /// that doesn't tell it registers it a moment later.
    async fn add_ttl_limits(&self, transport: &dyn Transport, founders: &mut BTreeMap<NodeId, Member>) {
        if self.ttl_max_ms == 0 || founders.values().any(|founder| founder.version < FLEET_VERSION) {
            return;
        }
        let question = Call::meet(self.address.clone(), None, Vec::new());
        for (node, founder) in founders {
            if *node == self.node {
                founder.ttl_max_ms = self.ttl_max_ms;
            } else if let Ok(Ok(agent)) =
                try_call_once(transport, &founder.addr, &question, REQUEST_TIMEOUT).await
            {
                founder.ttl_max_ms = agent.member.ttl_max_ms;
            }
        }
    }

    /// Step 2, on the coordinator: finds the time at which the tokens start. `None` if a founder doesn't answer. Cancel-safe.
    pub(crate) async fn time_for_plan(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
        founders: &BTreeMap<NodeId, Member>,
    ) -> Option<u64> {
        let time =
            first_token::time_for_plan(transport, clock, (self.node, &self.seen_token), founders).await;
        time.map_err(|silent| {
            progress.report(clock, &WaitFor::ClocksOfFounders.at(failed(&silent)).advice());
        })
        .ok()
    }

    /// Step 2, on the coordinator: creates the plan, and stores it before the other founders are asked.
    pub(crate) fn create_plan(
        &self,
        created_unix_ms: u64,
        members: BTreeMap<NodeId, Member>,
        missing: Vec<String>,
        fleet: Option<FleetPlan>,
    ) -> Result<BootstrapPlan, StartError> {
        let plan = BootstrapPlan {
            cluster: ClusterId::from_random(runtime::random_u128()),
            created_unix_ms,
            coordinator: self.node,
            members,
            missing,
            fleet,
        };
        match self.promise(plan.clone()) {
            Ok(()) => Ok(plan),
            Err(PromiseError::Storage(error)) => Err(error.into()),
            Err(PromiseError::OtherCluster(cluster)) => {
                Err(StartError::AlreadyBootstrapped { by: self.address.clone(), cluster })
            }
            Err(PromiseError::NotInPlan | PromiseError::NotMissing(_)) => {
                Err(StartError::SameNode { node: self.node, address: self.address.clone() })
            }
        }
    }

    /// Step 2, on the other founders: the coordinator asks for the promise. Returns only if that fails.
    async fn wait_for_coordinator(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
        coordinator: &str,
    ) -> StartError {
        loop {
            runtime::sleep(COORDINATOR_CHECK_INTERVAL).await;
            let (reason, uncalled_address) = match self.introduce_to(transport, coordinator).await {
                Ok(Ok(_)) => (Hindrance::NoPlanOfFounderYet, Some(self.address.clone())),
                Ok(Err(failure)) => (Hindrance::Failed(failure.reason), None),
                Err(error) => return error,
            };
            let failures = map_of([(coordinator.to_owned(), reason)]);
            progress.report(clock, &WaitFor::Plan { uncalled_address }.at(failures).advice());
        }
    }

    /// Step 2, on the coordinator: asks all founders in the plan for their promises.
    pub(crate) async fn collect_promises(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
        plan: &BootstrapPlan,
    ) -> Result<(), StartError> {
        let others = plan.members.iter().filter(|(node, _)| **node != self.node);
        let mut left: Vec<String> = others.map(|(_, member)| member.addr.clone()).collect();
        let request = &BootstrapRequest::Promise(plan.clone());
        // One refusal ends the plan, so it binds as few agents as possible. But the time for a fleet's plan doesn't grow with the fleet.
        let at_once = if left.len() > FOUNDERS_MAX { left.len() } else { 1 };

        loop {
            let mut failures = Hindrances::new();
            let calls = stream::iter(std::mem::take(&mut left)).map(|address: String| async move {
                let answer = self.send(transport, &address, request).await;
                (address, answer)
            });
            let mut answers = calls.buffered(at_once);
            while let Some((address, answer)) = answers.next().await {
                let reason = match answer.map(|(response, _)| response) {
                    Ok(BootstrapResponse::Promised) => continue,
                    Ok(BootstrapResponse::OtherCluster { cluster }) => {
                        return Err(StartError::AlreadyBootstrapped { by: address, cluster });
                    }
                    Ok(BootstrapResponse::NotInPlan { node }) => {
                        return Err(StartError::FounderChanged { address, node, cluster: plan.cluster });
                    }
                    Ok(BootstrapResponse::NotMissing { founder }) => Hindrance::WaitsForFounder(founder),
                    Ok(BootstrapResponse::StorageFailed { detail }) => Hindrance::PromiseNotStored(detail),
                    Ok(other) => Hindrance::Failed(format!("unexpected response: {other:?}")),
                    Err(failure) => Hindrance::Failed(failure.reason),
                };
                failures.insert(address, reason);
            }
            if failures.is_empty() {
                return Ok(());
            }
            left.extend(failures.keys().cloned());
            progress.report(clock, &WaitFor::Promises.at(failures).advice());
            sleep_between(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five founders, `a` to `e`. A list of some of them is written as `"ce"`.
    fn list(founders: &str) -> Vec<String> {
        founders.chars().map(String::from).collect()
    }

    fn founder(missing: &str) -> std::sync::Arc<Bootstrapper> {
        let (node, save) = (NodeId::from_bits(0), Box::new(|_: ClusterId, _: Option<&BootstrapPlan>| Ok(())));
        let lists = (list("abcde"), list(missing));
        Bootstrapper::new(
            node,
            planned_member("b".to_owned(), "b", false, 1),
            lists,
            (None, None),
            save,
            Default::default(),
        )
    }

    /// The own list, the lists of those that answer, the silent ones, and other failures. Then the missing ones and the
    /// coordinator, or the founders that are waited for.
    type Case = (
        &'static str,
        &'static [(&'static str, &'static str)],
        &'static str,
        &'static str,
        Result<(&'static str, &'static str), &'static str>,
    );

    #[test]
    fn cluster_is_formed_if_all_present_founders_may_leave_out_the_silent_ones() {
        let cases: [Case; 10] = [
            ("", &[("a", ""), ("c", ""), ("d", ""), ("e", "")], "", "", Ok(("", "a"))),
            ("", &[("a", ""), ("c", ""), ("d", "")], "e", "", Err("e")),
            ("e", &[("a", "e"), ("c", "e"), ("d", "e")], "e", "", Ok(("e", "a"))),
            ("ae", &[("c", "ae"), ("d", "ae")], "ae", "", Ok(("ae", "b"))),
            // It answers, so it isn't missing.
            ("ae", &[("a", "ae"), ("c", "ae"), ("d", "ae")], "e", "", Ok(("e", "b"))),
            ("e", &[("a", "e"), ("c", "e"), ("d", "e")], "", "e", Err("e")),
            ("e", &[("a", "e"), ("c", "e")], "de", "", Err("d")),
            // Others were not told, or told something else.
            ("e", &[("a", "e"), ("c", ""), ("d", "de")], "e", "", Err("cd")),
            ("", &[("a", "e"), ("c", "e"), ("d", "e")], "e", "", Err("e")),
            // A list that is left over counts only for the choice of the coordinator.
            ("", &[("a", ""), ("c", "a"), ("d", ""), ("e", "")], "", "", Ok(("", "b"))),
        ];
        for (own, answers, silent, failing, expected) in cases {
            let answer = |(number, (address, missing)): (usize, &(&str, &str))| {
                let node = NodeId::from_bits(1 + number as u64);
                (
                    (*address).to_owned(),
                    PresentFounder { node, member: Member::default(), missing: list(missing) },
                )
            };
            let mut present: BTreeMap<String, PresentFounder> =
                answers.iter().enumerate().map(answer).collect();
            let failures =
                |founders| list(founders).into_iter().map(|it| (it, Hindrance::Starting)).collect();
            let quorum = founder(own).find_quorum(&mut present, failures(silent), failures(failing));
            let found = quorum.map(|quorum| {
                assert_eq!(quorum.members.len(), 1 + answers.len());
                (quorum.missing, quorum.coordinator)
            });
            let found = found.map_err(|failures| failures.into_keys().collect::<Vec<_>>());
            let expected = expected.map(|(missing, coordinator)| (list(missing), coordinator.to_owned()));
            assert_eq!(found, expected.map_err(list), "{own:?} {answers:?} {silent:?} {failing:?}");
        }
    }
}
