//! Delivers a caught request at a chosen moment in the work of the next holder, its *successor*.
//!
//! A successor may write microseconds after its first read, so no timer hits the moment in between. Instead, a second trap holds the
//! successor's write back until the late request is done. Packets are only delayed, as any network may delay them. So a wrong guess
//! about a request can miss a bug, but it can't make a correct program fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Failure, Trial,
    service_faults::{ANSWER_TIME, Caught, OBSERVER_DELAY},
};
use crate::commands::chaos::{
    exec::record::RowKind,
    harness::{
        self,
        fault::{Fault, Kind},
        hosts::replica_name,
        schedule::Moment,
        service_link::{Delivered, ServiceLink, Trap},
    },
};

/// A successor has probably written when it begins this exchange: the first one may only connect.
const SUCCESSOR_EXCHANGES: u64 = 3;
/// If tokens are visible, it must also have sent this many requests with its token: the first one may only store the token.
const SUCCESSOR_TOKENS: u64 = 2;
/// The shortest and the longest time for that work, from the first exchange.
const SUCCESSOR_TIME: (Duration, Duration) = (Duration::from_millis(1_500), Duration::from_secs(6));
/// After this much silence, the old holder has sent the rest of its transaction.
const FINISH_TIME: Duration = Duration::from_millis(400);

/// What has become of a held request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// No successor has used the service.
    NotLate,
    /// Its connection was closed.
    Undelivered,
    /// It was late, but it may have been a read.
    Late,
    /// It had the old token, and the successor's first write has waited for it.
    BeforeFirstWrite,
    /// It was late, and the service has got the old token after the successor's token. So it was more than a read.
    LateToken,
}

impl Trial<'_> {
    /// Cuts the holder off, until a successor has reached this moment.
    pub(super) async fn delay_request(
        &mut self,
        caught: Caught,
        moment: Moment,
        ttl: Duration,
    ) -> Result<Outcome, Failure> {
        let Caught { host, request } = caught;
        let trap = match moment {
            Moment::BeforeFirstWrite if self.can_aim_at_tokens() => Some(Trap::Token { skip: 0 }),
            Moment::AfterFirstWrite if self.can_aim_at_tokens() => Some(Trap::Token { skip: 1 }),
            // If the held request is a write, the successor's write is probably as long.
            Moment::BeforeFirstWrite => Some(Trap::Size(request.size)),
            Moment::AfterFirstWrite | Moment::AfterWork => None,
        };
        let mut successors = Successors::new(self, host, trap);

        let longest = ttl + 2 * self.patience() + SUCCESSOR_TIME.1 + ANSWER_TIME;
        let fault = Fault::of_host(Kind::LateRequest { request: request.number }, host, longest);
        self.injector.inject(fault.clone());
        self.add_fault(fault);
        let progress = self.wait_for_moment(&mut successors, ttl).await?;

        // The holder stays cut off meanwhile, so that a request under a new lease can't count as late.
        let released_at = self.record.lock().now;
        self.link(host, ServiceLink::open);
        self.wait_until(ANSWER_TIME, |trial| {
            trial.link(host, |link| link.is_idle_for(FINISH_TIME, harness::now()))
        })
        .await?;
        let outcome = progress.outcome(self.link(host, |link| link.delivered));
        for replica in self.replicas() {
            self.link(replica, ServiceLink::open);
        }
        self.injector.repair_all();

        let names = match outcome {
            Outcome::NotLate | Outcome::Undelivered => BTreeSet::new(),
            Outcome::Late | Outcome::BeforeFirstWrite | Outcome::LateToken => successors.names,
        };
        self.record.lock().end_late_request(released_at, &names);
        self.announce(
            RowKind::Note,
            format!("the packets of {} {}", replica_name(host), progress.describe(outcome)),
        );
        self.outcomes.insert(outcome);
        Ok(outcome)
    }

    /// Each wait has a limit, because the successor may be waiting for a lock of the old holder's transaction.
    async fn wait_for_moment(
        &mut self,
        successors: &mut Successors,
        ttl: Duration,
    ) -> Result<Progress, Failure> {
        if !self.wait_until(ttl + self.patience(), |trial| successors.poll(trial).exchanges > 0).await? {
            return Ok(Progress::default());
        }

        // The exchanges so far may be reads that every replica sends.
        let needs_tokens = self.can_aim_at_tokens();
        if needs_tokens {
            let has_begun = self.wait_until(self.patience(), |trial| {
                let progress = successors.poll(trial);
                progress.is_held || progress.tokens > 0
            });
            if !has_begun.await? {
                return Ok(successors.poll(self));
            }
        }

        let earliest = harness::now() + SUCCESSOR_TIME.0;
        self.wait_until(SUCCESSOR_TIME.1, |trial| {
            let progress = successors.poll(trial);
            let has_worked = progress.exchanges >= SUCCESSOR_EXCHANGES
                && (!needs_tokens || progress.tokens >= SUCCESSOR_TOKENS);
            progress.is_held || has_worked && harness::now() >= earliest
        })
        .await?;
        Ok(successors.poll(self))
    }
}

/// What the successors have sent since their grants.
#[derive(Default, Clone, Copy)]
struct Progress {
    exchanges: u64,
    /// The number of requests with a new token that have reached the service.
    tokens: u64,
    /// Whether a request waits in the trap.
    is_held: bool,
}

impl Progress {
    fn outcome(self, delivered: Delivered) -> Outcome {
        match delivered {
            _ if self.exchanges == 0 => Outcome::NotLate,
            Delivered::Nothing => Outcome::Undelivered,
            Delivered::Token if self.tokens > 0 => Outcome::LateToken,
            Delivered::Token if self.is_held => Outcome::BeforeFirstWrite,
            Delivered::Token | Delivered::Request => Outcome::Late,
        }
    }

    fn describe(self, outcome: Outcome) -> &'static str {
        match outcome {
            Outcome::NotLate => "have gone on, but no next holder has sent any",
            Outcome::Undelivered => {
                "have delivered no request, because the connection was closed or not used"
            }
            _ if self.is_held && self.tokens == 0 => {
                "have reached the service, just before the next holder's likely first write"
            }
            _ if self.is_held => "have reached the service, just after the next holder's token",
            _ => "have reached the service, after those of the next holder",
        }
    }
}

/// A replica that may become a successor.
struct Candidate {
    /// The names that it has got.
    names: BTreeSet<String>,
    /// The counts of its link before that.
    exchanges_before: u64,
    tokens_before: u64,
}

/// The replicas that get the names of a holder that is cut off.
struct Successors {
    /// The names, with that holder's tokens.
    held: Vec<(String, u64)>,
    /// All other replicas.
    candidates: BTreeMap<usize, Candidate>,
    /// For the request that has to wait for the late request.
    trap: Option<Trap>,
    /// The names whose successors have used the service.
    names: BTreeSet<String>,
}

impl Successors {
    fn new(trial: &Trial<'_>, holder: usize, trap: Option<Trap>) -> Self {
        let record = trial.record.lock();
        // A successor may also send older tokens: those of its other leases, or in data that it has read.
        let next_token = record.tenures.latest.as_ref().map_or(0, |latest| latest.token.saturating_add(1));
        let candidate = |link: &mut ServiceLink| {
            link.token_requests.search_from(next_token);
            Candidate {
                names: BTreeSet::new(),
                exchanges_before: link.exchanges,
                tokens_before: link.token_requests.count,
            }
        };

        let others = trial.replicas().filter(|&host| host != holder);
        let candidates = others.map(|host| (host, trial.link(host, candidate))).collect();
        Self { held: record.tokens_on(holder), candidates, trap, names: BTreeSet::new() }
    }

    /// Call it at each step.
    fn poll(&mut self, trial: &Trial<'_>) -> Progress {
        let record = trial.record.lock();
        let mut progress = Progress::default();
        for (&host, candidate) in &mut self.candidates {
            let got =
                self.held.iter().filter(|(name, token)| record.successors(name, *token).contains(&host));
            candidate.names.extend(got.map(|(name, _)| name.clone()));
            let is_successor = !candidate.names.is_empty();
            let is_held = self.trap.is_some_and(|trap| trial.poll_trap(host, trap, is_successor).is_some());
            let exchanges = trial.link(host, |link| link.exchanges);

            if !is_successor {
                // The last exchange may belong to a grant that the observer is about to see.
                let is_silent = trial.link(host, |link| link.is_silent_for(OBSERVER_DELAY, harness::now()));
                let earlier = if is_silent { exchanges } else { exchanges.saturating_sub(1) };
                candidate.exchanges_before = candidate.exchanges_before.max(earlier);
                continue;
            }

            // A held request may continue an exchange from before the grant.
            let begun = (exchanges - candidate.exchanges_before).max(u64::from(is_held));
            if begun > 0 {
                self.names.extend(candidate.names.iter().cloned());
            }
            progress.exchanges += begun;
            progress.tokens += trial.link(host, |link| link.token_requests.count) - candidate.tokens_before;
            progress.is_held |= is_held;
        }
        progress
    }
}
