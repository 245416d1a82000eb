//! Phase 4 for an agent with discovery and without a cluster: it asks the listed agents until it can join their cluster, or form
//! one with them. `fleet/belonging.rs` decides, and `fleet/forming.rs` explains why that is safe.

use std::{collections::BTreeSet, time::Duration};

use super::{
    StartFailure, Startup,
    find_cluster::{Admission, agree_on_plan},
};
use crate::{
    agent::{
        fleet::{
            belonging::{self, Decision, Evidence, Loss, Wait},
            discovery::Discovery,
            forming::{Founders, Founding, Newcomer},
            kinship::{Verdict, View},
            meetings::Round,
        },
        membership::{
            bootstrap::{BootstrapPlan, FleetPlan, REQUEST_TIMEOUT, RETRY_PAUSE, sleep_between},
            manager::timing_difference,
        },
    },
    error::StartError,
    rpc::{InitReply, RequestError},
    runtime::{self, Either, injected_bug::injected, lock, watch},
};

/// Every agent asks every other one. So the pause between two rounds grows with each of this many hosts.
const HOSTS_PER_PAUSE: usize = 8;

pub(super) async fn pause_after(round: &Round) {
    let factor = u32::try_from(1 + round.asked.max(round.listing.hosts.len()) / HOSTS_PER_PAUSE).unwrap_or(1);
    sleep_between((RETRY_PAUSE.0 * factor, RETRY_PAUSE.1 * factor)).await;
}

pub(super) async fn run(startup: &Startup, discovery: &Discovery) -> Result<Admission, StartFailure> {
    let (may_found, founding) = watch::channel(false);
    let rounds = find_admission(startup, discovery, &may_found);
    let admission = match runtime::select2(rounds, found_while_allowed(startup, founding)).await {
        Either::First(admission) => admission,
        Either::Second(error) => Err(error.into()),
    };
    startup.meetings.set_listed(None);
    drop(startup.init_requests.take());
    admission
}

/// For a founder with hints: talks to the other founders while no peer knows a cluster. Returns only an error, because the rounds
/// notice a promise.
async fn found_while_allowed(startup: &Startup, mut may_found: watch::Receiver<bool>) -> StartError {
    loop {
        let _ = may_found.wait_for(|may_found| *may_found).await;
        let is_forbidden = async { drop(may_found.wait_for(|may_found| !*may_found).await) };
        match runtime::select2(agree_on_plan(startup, false), is_forbidden).await {
            // The rounds find that cluster, too.
            Either::First(Ok(_) | Err(StartError::AlreadyBootstrapped { .. })) => {
                runtime::sleep(REQUEST_TIMEOUT).await
            }
            Either::First(Err(error)) => return error,
            Either::Second(()) => {}
        }
    }
}

async fn find_admission(
    startup: &Startup,
    discovery: &Discovery,
    may_found: &watch::Sender<bool>,
) -> Result<Admission, StartFailure> {
    let Startup { settings, transport, bootstrapper, meetings, init_requests, progress, .. } = startup;
    #[cfg(feature = "chaos")]
    let began = settings.clock.now();
    let (mut hosts, mut grown_at) = (BTreeSet::new(), settings.clock.now());
    let founding = match settings.own_founders() {
        Some(_) => Founding::AsFounder,
        None if discovery.founders.is_empty() => Founding::WithoutFounders,
        None => Founding::ByOthers,
    };
    loop {
        // Taken first, so that the agents answer after the command.
        let commands = init_requests.take();
        let round = match runtime::select2(bootstrapper.wait_for_promise(), meetings.round(discovery)).await {
            Either::First(plan) => return Ok(Admission::Founder(plan.ok_or(StartError::Stopped)?)),
            Either::Second(round) => round,
        };
        if !round.listing.has_only_hints {
            meetings
                .set_listed(round.has_met_itself().then(|| round.listing.hosts.iter().cloned().collect()));
        }
        let (mut own, is_commanded) = (meetings.introduction(None), commands.is_awaited());
        // An agent with only hints needs no listing.
        own.listed = own.listed.or(round.listing.has_only_hints.then(Vec::new));
        let (voters_max, forms_now) = (settings.membership_policy.voters_max, is_commanded);
        injected!(FormsAfterTimeout => let forms_now = settings.clock.now().since(began).as_secs() >= 5);
        let now = settings.clock.now();
        grown_at = if round.hosts.is_subset(&hosts) { grown_at.min(now) } else { now };
        hosts.clone_from(&round.hosts);
        let view = View { own: &own, round: &round };
        // A cluster without a leader may end before this agent has joined it.
        for ending in view.clusters().iter().filter(|it| !it.known.has_leader && it.verdict == Verdict::Ours)
        {
            settings.seen_token.note(ending.known.tokens_above);
        }
        let survived = lock(&discovery.survived).clone();
        let newcomer = Newcomer {
            view,
            voters_max,
            is_commanded: forms_now,
            steady_for: now.since(grown_at),
            survived: survived.as_ref(),
            founding,
            caller: discovery.contacts.calling_member(now),
        };
        if round.listing.has_only_hints {
            meetings.set_listed(newcomer.is_ready_to_form().then(Vec::new));
        }
        let decision = belonging::decide(&Evidence::Newcomer(newcomer));
        let is_allowed = founding == Founding::AsFounder && decision == Decision::Continue;
        bootstrapper.set_looks_for_cluster(founding == Founding::AsFounder && !is_allowed);
        may_found.send_if_modified(|may_found| std::mem::replace(may_found, is_allowed) != is_allowed);
        match decision {
            // It has just promised, which the next round shows.
            _ if own.cluster.is_some() => {}
            Decision::Continue => {}
            Decision::GiveUp(loss) => return Err(StartFailure::ClusterLost(loss)),
            Decision::Join { host, cluster } => {
                *lock(&discovery.survived) = None;
                discovery.contacts.remember_member(&host);
                commands.answer(&Ok(InitReply::Exists(cluster)));
                let theirs = round.agents.get(&host).map_or(settings.timing, |agent| agent.timing);
                return match timing_difference(&settings.timing, &theirs) {
                    Some(detail) => Err(StartError::TimingDiffers { at: host, detail }.into()),
                    None => Ok(Admission::Discovered(cluster)),
                };
            }
            Decision::Form(founders) => {
                let time = bootstrapper
                    .time_for_plan(&**transport, &*settings.clock, progress, &founders.members)
                    .await;
                // It may have given its promise to another agent meanwhile.
                if let Some(time) = time.filter(|_| bootstrapper.plan().is_none()) {
                    let plan = form(startup, founders, time, is_commanded).await?;
                    commands.answer(&Ok(InitReply::Formed(plan.cluster)));
                    return Ok(Admission::Founder(plan));
                }
                commands.answer(&Err(RequestError::Unavailable(progress.description_with_remedy().into())));
            }
            Decision::Wait(Wait { what, remedy, failures }) => {
                progress.report(settings.clock.as_ref(), &what, &remedy, &failures);
                commands.answer(&Err(RequestError::Unavailable(progress.description_with_remedy().into())));
            }
        }
        runtime::select2(bootstrapper.wait_for_promise(), pause_after(&round)).await;
    }
}

/// Creates a plan, and collects all promises. If one is missing, this node gives up: only it could form that cluster, so the others
/// give up their promises when they see that it is gone.
async fn form(
    startup: &Startup,
    founders: Founders,
    created_unix_ms: u64,
    is_commanded: bool,
) -> Result<BootstrapPlan, StartFailure> {
    let Startup { settings, transport, bootstrapper, progress, .. } = startup;
    let awaited = if is_commanded || settings.backends.is_in_process() {
        Duration::ZERO
    } else {
        founders.longest_ttl()
    };
    injected!(FleetSkipsWait => let awaited = Duration::ZERO);
    let fleet =
        FleetPlan { voters: founders.voters, grants_in: settings.timing.clock_drift_max.lengthen(awaited) };
    let creator = bootstrapper.clone();
    let created = runtime::spawn_blocking(move || {
        creator.create_plan(created_unix_ms, founders.members, Vec::new(), Some(fleet))
    })
    .await;
    let plan = match created.map_err(|_| StartError::Stopped)? {
        Ok(plan) => plan,
        Err(StartError::AlreadyBootstrapped { .. }) => {
            return Err(StartFailure::ClusterLost(Loss::NeverFormed));
        }
        Err(error) => return Err(error.into()),
    };
    let within = REQUEST_TIMEOUT
        + settings.timing.reachable_within() * 2
        + 2 * crate::lease::slow_link_allowance(&**transport);
    let promises = bootstrapper.collect_promises(&**transport, settings.clock.as_ref(), progress, &plan);
    match runtime::timeout(within, promises).await {
        Ok(Ok(())) => Ok(plan),
        Ok(Err(_)) | Err(runtime::TimedOut) => Err(StartFailure::ClusterLost(Loss::NeverFormed)),
    }
}
