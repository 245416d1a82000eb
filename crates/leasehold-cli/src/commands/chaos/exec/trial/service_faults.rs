//! The rounds of `--service-faults`: catches a holder's request, and makes it late or loses its answer.
//!
//! A program may hold its lease for only milliseconds, and the observer may learn of the grant after the write. So every replica gets a
//! trap. A holder whose request is caught keeps its lease while it waits for the answer, and the observer has time to see that.
//! The requests of other replicas go on after a moment.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{Failure, QUIET_MIN, Trial, WORK_TIME, late_request::Outcome};
use crate::commands::chaos::{
    exec::record::RowKind,
    harness::{
        self,
        fault::{Fault, Kind},
        schedule::{Aim, Moment, ServiceRound},
        service_link::{HeldRequest, ServiceLink, Trap},
    },
};

/// The time in which the observer learns of a grant.
pub(super) const OBSERVER_DELAY: Duration = Duration::from_millis(300);
/// A request without an answer in this time needs none.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(2);

/// A replica whose packets are held back.
#[derive(Clone, Copy)]
pub(super) struct Caught {
    pub(super) host: usize,
    pub(super) request: HeldRequest,
}

impl Trial<'_> {
    /// Returns false if no holder has sent a request.
    pub(super) async fn inject_service_round(
        &mut self,
        round: ServiceRound,
        ttl: Duration,
    ) -> Result<bool, Failure> {
        match round {
            ServiceRound::LateRequest(aim, moment) => self.inject_late_request(aim, moment, ttl).await,
            ServiceRound::LostAnswers(aims) => {
                for aim in aims {
                    let Some(caught) = self.catch_request(aim).await? else { return Ok(false) };
                    self.lose_answer(caught, None).await?;
                }
                Ok(true)
            }
        }
    }

    /// Makes a second attempt if the first attempt has shown a better way.
    async fn inject_late_request(
        &mut self,
        aim: Aim,
        moment: Moment,
        ttl: Duration,
    ) -> Result<bool, Failure> {
        let could_aim = self.can_aim_at_tokens();
        let Some(caught) = self.catch_request(aim).await? else { return Ok(false) };

        let second = match self.delay_request(caught, moment, ttl).await? {
            // The service closes idle connections, but it can't close a connection that it hasn't seen yet.
            Outcome::Undelivered => {
                self.wait_until(QUIET_MIN + WORK_TIME, |_| false).await?;
                self.catch_connection(aim).await?
            }
            // A slow job has shown its token only now, so the held request may have been a read.
            Outcome::Late if !could_aim && self.can_aim_at_tokens() => {
                self.wait_until(QUIET_MIN + WORK_TIME, |_| false).await?;
                self.catch_request(aim).await?
            }
            _ => None,
        };
        if let Some(caught) = second {
            self.delay_request(caught, moment, ttl).await?;
        }
        Ok(true)
    }

    pub(super) fn replicas(&self) -> Range<usize> {
        0..self.injector.hosts.replicas()
    }

    pub(super) fn link<T>(&self, host: usize, change: impl FnOnce(&mut ServiceLink) -> T) -> T {
        self.injector.hosts.network.service_link(host, change)
    }

    /// Lets all links search for the tokens of the present and future holders.
    pub(super) fn search_for_tokens(&self) {
        let record = self.record.lock();
        let Some(oldest) = record.tenures.open().next().or(record.tenures.latest.as_ref()) else { return };
        for host in self.replicas() {
            self.link(host, |link| link.token_requests.search_from(oldest.token));
        }
    }

    pub(super) fn can_aim_at_tokens(&self) -> bool {
        !self.are_tokens_rare
            && self.replicas().any(|host| self.link(host, |link| link.token_requests.count > 0))
    }

    /// Tries ever less exact traps, until one catches a holder's request.
    async fn catch_request(&mut self, aim: Aim) -> Result<Option<Caught>, Failure> {
        self.search_for_tokens();
        let spread = {
            let record = self.record.lock();
            record.names.spread(record.tenures.open(), record.now.saturating_sub(self.patience()))
        };

        // Only the token tells a holder's own requests from the reads that every replica sends.
        let mut has_missed_token = false;
        if let Some(trap) = aim.by_token
            && self.can_aim_at_tokens()
        {
            if let Some(caught) = self.catch_holder(trap, &spread).await? {
                return Ok(Some(caught));
            }
            has_missed_token = trap == Trap::Token { skip: 0 };
        }

        // The preferred holder may never write, and the exchanges of a slow job may be too rare for a choice.
        let mut caught = self.catch_holder(aim.by_position, &spread).await?;
        if caught.is_none() && !spread.is_empty() {
            caught = self.catch_holder(aim.by_position, &BTreeSet::new()).await?;
        }
        if caught.is_none() {
            caught = self.catch_holder(Trap::Position { skip: 0, from_end: 0 }, &BTreeSet::new()).await?;
        }

        match caught {
            Some(_) => self.are_tokens_rare |= has_missed_token,
            None => self.announce(RowKind::Note, "no holder has sent a request to the service".to_owned()),
        }
        Ok(caught)
    }

    /// Resets a holder's connection, and catches the next connection that a holder opens.
    async fn catch_connection(&mut self, aim: Aim) -> Result<Option<Caught>, Failure> {
        let Some(caught) = self.catch_request(aim).await? else { return Ok(None) };

        // The holder may give its lease up at the error, so that another replica connects.
        for host in self.replicas() {
            self.link(host, |link| link.arm(Trap::Connection));
        }
        self.lose_answer(caught, Some(Trap::Connection)).await?;
        self.catch_holder(Trap::Connection, &BTreeSet::new()).await
    }

    /// Waits until this trap catches the holder of a name that isn't ignored.
    async fn catch_holder(
        &mut self,
        mut trap: Trap,
        ignored: &BTreeSet<String>,
    ) -> Result<Option<Caught>, Failure> {
        let mut caught = None;
        self.wait_until(self.patience(), |trial| {
            let holders = trial.record.lock().writers(ignored);
            for host in trial.replicas() {
                caught = trial.poll_trap(host, trap, holders.contains(&host)).or(caught);
            }
            if let Trap::Position { skip, .. } = &mut trap {
                *skip = 0;
            }
            caught.is_some()
        })
        .await?;

        for host in self.replicas() {
            if caught.is_none_or(|caught| caught.host != host) {
                self.link(host, ServiceLink::open);
            }
        }
        Ok(caught)
    }

    /// Keeps this trap set. A caught request goes on after a moment, unless its replica turns out to be a target.
    pub(super) fn poll_trap(&self, host: usize, trap: Trap, is_target: bool) -> Option<Caught> {
        self.link(host, |link| {
            link.arm(trap);
            let request = link.held_request()?;
            if is_target {
                return Some(Caught { host, request });
            }
            if harness::now() >= request.since + OBSERVER_DELAY {
                link.open();
            }
            None
        })
    }

    /// Sets the next trap in the same step, because a program may retry at once.
    async fn lose_answer(&mut self, caught: Caught, next: Option<Trap>) -> Result<(), Failure> {
        let Caught { host, request } = caught;
        let count = |trial: &Self| trial.link(host, |link| link.lost_answers);
        let before = count(self);
        self.link(host, |link| {
            link.lose_answer();
            if let Some(trap) = next {
                link.arm(trap);
            }
        });

        self.wait_until(ANSWER_TIME, |trial| count(trial) > before).await?;
        self.link(host, ServiceLink::keep_answers);
        if count(self) > before {
            self.add_fault(Fault::of_host(
                Kind::LostAnswer { request: request.number },
                host,
                Duration::ZERO,
            ));
        }
        Ok(())
    }
}
