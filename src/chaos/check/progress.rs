//! Rule L11: progress under faults that last.

use std::time::Duration;

use super::Violation;
use crate::{
    chaos::{history::History, lasting::LastingFaults},
    expiry::holder::LossReason,
};

/// The time for noticing that a leader is gone, or that the way to it is cut.
const DETECTION: Duration = Duration::from_millis(1_500);
/// The time for repeating the messages that a bad link has lost.
const REPETITIONS: Duration = Duration::from_secs(4);

/// The bounds of the rule, for the default [`Timing`](crate::settings::Timing).
impl LastingFaults {
    /// The longest election.
    #[must_use]
    pub fn election_max(&self) -> Duration {
        DETECTION + 6 * (self.round_trip + self.sync)
    }

    /// The longest time until a renewal is answered, with the elections that the faults may cost.
    #[must_use]
    pub fn renewal_max(&self) -> Duration {
        let repetitions = if self.has_loss { REPETITIONS } else { Duration::ZERO };
        Duration::from_millis(500)
            + 5 * self.round_trip
            + repetitions
            + self.disruptions * self.election_max()
    }

    /// The longest time until a free name is granted. It may need a renewal, too.
    ///
    /// Its batch waits for the one before. Each takes up to three syncs: one that is running, the leader's, and a follower's.
    #[must_use]
    pub fn grant_max(&self) -> Duration {
        2 * self.renewal_max() + 6 * self.sync + self.stall + self.lookup
    }
}

/// While [lasting faults](crate::chaos::FaultPlan::lasting) leave a majority that works:
///
/// - a program that reaches it loses no lease whose ttl is 1.5 times the [longest renewal](LastingFaults::renewal_max) or more;
/// - it gets a free name [in time](LastingFaults::grant_max), and that of a dead holder when the lease has expired;
/// - the leader stays, once the faults have had their effect.
///
/// It applies to the leases that a workload records, and expects that they are renewed. It finds nothing in other runs.
#[must_use]
pub fn l11(history: &History) -> Vec<Violation> {
    let (Some(faults), Some(end)) = (&history.lasting, history.healed) else { return Vec::new() };
    let mut found = Vec::new();
    for tenure in history.tenures.iter().filter(|tenure| !faults.cut_off.contains(&tenure.agent)) {
        let (Some(reason), Some(at)) = (tenure.reasons.first(), tenure.notified_at) else { continue };
        let fits = history.ttl_of(&tenure.lease_id).is_some_and(|ttl| ttl * 2 / 3 >= faults.renewal_max());
        if fits
            && at < end
            && matches!(reason, LossReason::RenewalTimeout { .. } | LossReason::RenewalRejected)
        {
            let text =
                format!("agent {} reaches a majority, and has lost {}: {reason}", tenure.agent, tenure.name);
            found.push(Violation::new("L11", at, text));
        }
    }
    for probe in history.progress.iter().filter(|probe| !faults.cut_off.contains(&probe.agent)) {
        // Each new leader starts the ttl of a dead holder again.
        let within = probe.within * (1 + faults.disruptions) + faults.grant_max();
        let due = probe.from + within;
        if probe.granted.unwrap_or(end) > due {
            let text = format!(
                "agent {} reaches a majority, and waits for {} for more than {within:?}",
                probe.agent, probe.name
            );
            found.push(Violation::new("L11", due, text));
        }
    }
    // A slow leader takes a while to hand over.
    let calm = faults.settled + Duration::from_secs(15) + faults.disruptions * faults.election_max();
    let late: Vec<_> = history.leaders.iter().filter(|leader| (calm..end).contains(&leader.from)).collect();
    // A loss can break a connection, and the handshake of the next one can be lost, too. Without a spare voter, that costs the leader.
    let elections_max = if faults.has_loss { 2 } else { 0 };
    if let Some(last) = late.last().filter(|_| late.len() > 1 + elections_max) {
        let text =
            format!("terms keep growing: {} leaders after {calm:?}, up to term {}", late.len(), last.term);
        found.push(Violation::new("L11", last.from, text));
    }
    found
}
