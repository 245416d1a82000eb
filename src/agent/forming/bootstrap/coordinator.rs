//! The part of the coordinator: it creates the plan, and collects the promises.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};

use super::{
    BootstrapPlan, BootstrapRequest, BootstrapResponse, Bootstrapper, FleetPlan, PromiseError,
    REQUEST_TIMEOUT, RETRY_PAUSE, send_request, sleep_between,
};
use crate::{
    agent::{
        fleet::first_token,
        forming::belonging::reasons::{Hindrance, Hindrances, WaitFor, failed},
        progress_log::ProgressLog,
    },
    codec,
    raft::Member,
    runtime::{self, clock::Clock},
    storage::StorageError,
    transport::Transport,
    types::{ClusterId, NodeId, limits::FOUNDERS_MAX},
};

impl Bootstrapper {
    /// Finds the time at which the tokens start. `None` if a founder doesn't answer. Cancel-safe.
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

    /// Creates the plan, and stores it before the other founders are asked. `None` if another coordinator came first. Blocks.
    pub(crate) fn create_plan(
        &self,
        created_unix_ms: u64,
        members: BTreeMap<NodeId, Member>,
        fleet: FleetPlan,
    ) -> Result<Option<BootstrapPlan>, StorageError> {
        let plan = BootstrapPlan {
            cluster: ClusterId::from_random(runtime::random_u128()),
            created_unix_ms,
            coordinator: self.node,
            members,
            missing: Vec::new(),
            fleet: Some(fleet),
        };
        match self.promise(plan.clone()) {
            Ok(()) => Ok(Some(plan)),
            Err(PromiseError::OtherCluster(_)) => Ok(None),
            Err(PromiseError::Storage(error)) => Err(error),
        }
    }

    /// Asks the other founders until all have promised. Returns false if one of them never will.
    pub(crate) async fn collect_promises(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        progress: &ProgressLog,
        plan: &BootstrapPlan,
    ) -> bool {
        let others = plan.members.iter().filter(|(node, _)| **node != self.node);
        let mut left: Vec<String> = others.map(|(_, member)| member.addr.clone()).collect();
        let request = &BootstrapRequest::Promise(plan.clone());
        // One refusal ends the plan, so it binds as few agents as possible. But the time for a plan doesn't grow with the fleet.
        let at_once = if left.len() > FOUNDERS_MAX { left.len() } else { 1 };

        loop {
            let mut failures = Hindrances::new();
            let calls = stream::iter(std::mem::take(&mut left)).map(|address: String| async move {
                let answer = send_request(transport, (&address, None), request, REQUEST_TIMEOUT).await;
                (address, answer)
            });
            let mut answers = calls.buffered(at_once);
            while let Some((address, answer)) = answers.next().await {
                let reason = match answer.map(|response| codec::decode(&response)) {
                    Ok(Ok(BootstrapResponse::Promised)) => continue,
                    Ok(Ok(BootstrapResponse::OtherCluster { .. } | BootstrapResponse::NotInPlan { .. })) => {
                        return false;
                    }
                    Ok(Ok(BootstrapResponse::StorageFailed { detail })) => {
                        Hindrance::PromiseNotStored(detail)
                    }
                    Ok(Ok(other)) => Hindrance::failed(format!("unexpected response: {other:?}")),
                    Ok(Err(error)) => Hindrance::failed(format!("its response can't be decoded ({error})")),
                    Err(error) => Hindrance::of_call(&error),
                };
                failures.insert(address, reason);
            }
            if failures.is_empty() {
                return true;
            }
            left.extend(failures.keys().cloned());
            progress.report(clock, &WaitFor::Promises.at(failures).advice());
            sleep_between(RETRY_PAUSE).await;
        }
    }
}
