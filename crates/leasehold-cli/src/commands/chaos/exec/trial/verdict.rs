//! What a run has not shown, and the likely causes.

use super::{Failure, Trial, late_request::Outcome};
use crate::commands::chaos::harness::hosts::replica_name;

impl Trial<'_> {
    pub(super) fn no_grant(&self, limit: std::time::Duration) -> Failure {
        let args = self.args;
        let record = self.record.lock();
        let has_cluster = !record.leaders.is_empty();
        let causes = applying([
            (record.restarts > 0, "the program fails at its start, and --restart hides that: see its output"),
            (
                !has_cluster && !args.agents,
                "the program is only a client, so the replicas have formed no cluster: give --agents",
            ),
            (true, "the program has addresses or a secret of its own: let it use `from_env`"),
            (
                args.service.is_none(),
                "the program waits for a server outside of the hosts: run that with --service",
            ),
            (
                args.service.is_some(),
                "the program doesn't find the server of --service: let it connect to the host \"service\"",
            ),
            (
                args.service.is_some() && args.service_ready.is_none(),
                "the service wasn't ready or set up: give --service-ready",
            ),
            (has_cluster, "the program asks for a ttl above the cluster's limit: set LEASEHOLD_TTL_MAX"),
            (true, "the program acquires only when it is called: send it requests from --service"),
            (true, "the program starts slowly, or seldom acquires: raise --grants-within"),
        ]);
        Failure::shown_nothing(&format!("no lease was granted within {limit:?}"), &causes, [replica_name(0)])
    }

    /// Judges a run whose check has passed.
    pub(super) fn judge_coverage(&self) -> Result<(), Failure> {
        let args = self.args;
        let record = self.record.lock();
        let has_unknown_host = record.tenures.latest.as_ref().is_some_and(|latest| latest.host.is_none());
        if record.hits() == 0 {
            let causes = applying([
                (
                    has_unknown_host,
                    "the holder's name doesn't show its replica: put the name of the host into it",
                ),
                (
                    !args.service_faults,
                    "the program holds its leases only briefly: let it hold them longer; if its storage is a server, give --service and --service-faults, which waits for a holder's request",
                ),
                (
                    args.service_faults,
                    "the program holds its leases only briefly, and sends nothing to the host of --service meanwhile",
                ),
                (true, "the program seldom acquires: raise --grants-within"),
                (true, "the run is too short: raise --for"),
            ]);
            return Err(Failure::shown_nothing("no fault has hit a holder", &causes, None));
        }
        let ttl = record.tenures.ttl();
        if ttl > args.length && record.tenures.expired_count == 0 {
            let causes = [
                "the run is too short: raise --for",
                "the ttl is too long: lower LEASEHOLD_TTL, or the program's own ttl",
            ];
            return Err(Failure::shown_nothing(
                &format!("no fault has outlasted the ttl of {ttl:?}"),
                &causes,
                None,
            ));
        }
        drop(record);
        self.judge_late_requests();
        Ok(())
    }

    /// Warns of the bugs that no late request could have shown.
    fn judge_late_requests(&self) {
        if self.outcomes.contains(&Outcome::LateToken) {
            if !self.outcomes.contains(&Outcome::BeforeFirstWrite) {
                self.warn(
                    "no late request arrived before the next holder's first write, so a holder that sends its token too late would pass; raise --for",
                );
            }
            return;
        }

        if self.outcomes.contains(&Outcome::Undelivered) {
            self.warn(
                "held requests were not delivered, because the service had closed their connections; raise its timeout for idle connections to 10 s more than the ttl",
            );
        }
        if self.record.lock().late_requests() > 0 {
            return self.warn(
                "the run has shown little: the late requests may all have been reads, because no old token was seen after a newer token; send the token with each write, as decimal text or 8 bytes and without TLS or compression, and raise --grants-within if the holders seldom write",
            );
        }

        let args = self.args;
        let remedy = if !args.service_faults {
            // A run can't tell where the program stores its data. A service may only send it requests.
            "for files or an embedded database, sleep between the check and the write; only if the storage is a server, run it with --service and give --service-faults"
        } else if args.replicas == 2 {
            "give --replicas 3, so that a majority can pass a lease on"
        } else if self.outcomes.contains(&Outcome::Undelivered) {
            "let the service keep its connections"
        } else {
            "let the holders write to the host \"service\" over TCP or UDP, and raise --grants-within if they seldom write or take over slowly"
        };
        self.warn(&format!(
            "no write was delayed, so short windows between a check and a write were not tested; {remedy}"
        ));
    }

    /// Warns of names without a takeover. Another lease of the program may have kept the run going.
    pub(super) async fn judge_takeovers(&mut self) -> Result<(), Failure> {
        let patience = self.patience();
        // A new leader gives each lease a whole ttl, so a lease that its holder has lost may not have expired yet.
        let length = self.args.length;
        let ttl = self.record.lock().hit_ttl(length).unwrap_or_default();
        self.wait_until(2 * ttl, |trial| trial.record.lock().hit_ttl(length).is_none()).await?;
        self.wait_until(patience, |trial| {
            let record = trial.record.lock();
            record.names.last_vacancy().is_none_or(|since| record.now >= since + patience)
        })
        .await?;
        let labels = self.record.lock().names.without_takeover();
        for label in labels {
            self.warn(&format!(
                "{label:?} expired or lost its holder in a stop, and was never taken over; if its work must go on, let every replica keep acquiring it, or raise --grants-within"
            ));
        }
        Ok(())
    }
}

fn applying<const N: usize>(causes: [(bool, &str); N]) -> Vec<&str> {
    causes.into_iter().filter_map(|(applies, cause)| applies.then_some(cause)).collect()
}
