//! Tests of the holder's rules, and of holder and leader together, with two clocks that drift apart.

use proptest::prelude::*;

use super::*;
use crate::{expiry::leader::LeaderExpiry, types::LeaseId};

const TTL: Duration = Duration::from_secs(9);
const NS: Duration = Duration::from_nanos(1);

fn drift() -> Drift {
    Drift::from_ppm(10_000).unwrap()
}

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

/// A lease that was granted to a request of 1,000 ms. It is valid until 9,910 ms.
fn lease() -> HolderExpiry {
    HolderExpiry::new(at(1_000), TTL, drift())
}

const DEADLINE: Moment = Moment::from_nanos(9_910_000_000);

fn timeout() -> LossReason {
    LossReason::RenewalTimeout { ttl: TTL }
}

#[test]
fn lease_is_lost_exactly_at_its_deadline() {
    let mut lease = lease();
    assert_eq!(lease.deadline(), DEADLINE);
    assert_eq!(lease.check(DEADLINE - NS), Ok(()));
    assert_eq!(lease.remaining(DEADLINE - NS), NS);
    assert_eq!(lease.end_reason(), None);
    assert_eq!(lease.check(DEADLINE), Err(&timeout()));
    assert_eq!(lease.remaining(DEADLINE), Duration::ZERO);
    assert_eq!(lease.end_reason(), Some(&timeout()));
    assert_eq!(lease.next_renewal(), None);
}

#[test]
fn lease_that_expired_before_its_grant_arrived_is_lost() {
    assert!(lease().check(at(60_000)).is_err());
    assert!(HolderExpiry::new(at(1_000), Duration::ZERO, drift()).check(at(1_000)).is_err());
}

#[test]
fn renewal_counts_from_before_it_was_sent() {
    let mut lease = lease();
    assert_eq!(lease.handle_renewal(at(4_000), at(6_000)), Ok(()));
    assert_eq!(lease.deadline(), DEADLINE + Duration::from_secs(3));
    // The late answer to an earlier renewal changes nothing.
    assert_eq!(lease.handle_renewal(at(3_000), at(7_000)), Ok(()));
    assert_eq!(lease.deadline(), DEADLINE + Duration::from_secs(3));
    assert_eq!(lease.next_renewal(), Some(at(7_000)));
}

#[test]
fn answer_at_the_deadline_is_too_late() {
    assert_eq!(lease().handle_renewal(at(9_000), DEADLINE - NS), Ok(()));
    for now in [DEADLINE, DEADLINE + NS] {
        let mut lease = lease();
        assert_eq!(lease.handle_renewal(at(9_000), now), Err(&timeout()));
        assert_eq!(lease.deadline(), DEADLINE);
        // A later renewal doesn't bring the lease back.
        assert_eq!(lease.handle_renewal(now + TTL, now + TTL), Err(&timeout()));
    }
}

#[test]
fn lease_is_lost_for_ever_when_the_clock_goes_back() {
    let mut first = lease();
    assert_eq!(first.check(at(5_000)), Ok(()));
    assert_eq!(first.check(at(5_000)), Ok(()), "the clock may show the same time again");
    let reason = LossReason::ClockWentBack { from: at(5_000), to: at(5_000) - NS };
    assert_eq!(first.check(at(5_000) - NS), Err(&reason));
    assert_eq!(first.check(at(6_000)), Err(&reason));
    assert_eq!(first.handle_renewal(at(6_000), at(6_000)), Err(&reason));
    // The readings before a request was sent, and those of others, count as well.
    assert!(lease().check(at(1_000) - NS).is_err());
    assert!(matches!(lease().handle_renewal(at(4_000), at(3_000)), Err(LossReason::ClockWentBack { .. })));
    let mut other = lease();
    other.note_reading(at(5_000));
    assert!(other.check(at(4_999)).is_err());
}

#[test]
fn first_reason_stays_when_a_lease_ends_again() {
    let mut first = lease();
    assert!(first.end(LossReason::RenewalRejected));
    assert!(!first.end(LossReason::AgentStopped));
    assert_eq!(first.check(at(60_000)), Err(&LossReason::RenewalRejected));
    assert_eq!(first.handle_renewal(at(2_000), at(2_000)), Err(&LossReason::RenewalRejected));
    assert_eq!(first.next_renewal(), None);

    let mut other = lease();
    assert!(other.check(DEADLINE).is_err());
    assert!(!other.end(LossReason::Released), "a lease that has expired can't be released");
}

#[test]
fn failed_renewals_are_retried_until_the_deadline() {
    let mut lease = lease();
    assert_eq!(lease.next_renewal(), Some(at(4_000)));
    let mut sent = Vec::new();
    while let Some(next) = lease.next_renewal() {
        sent.push(next);
        lease.handle_failed_renewal(next);
    }
    let pauses: Vec<_> = sent.windows(2).map(|w| w[1].since(w[0]).as_micros()).collect();
    assert_eq!(pauses[..4], [187_500, 375_000, 750_000, 1_500_000], "the pauses grow");
    assert!(pauses.iter().all(|&pause| (187_500..=1_500_000).contains(&pause)), "{pauses:?}");
    assert!(
        DEADLINE.since(*sent.last().unwrap()) <= TTL / 48,
        "the last attempt is just before it: {sent:?}"
    );
    assert!((8..20).contains(&sent.len()), "{sent:?}");
    // After a successful renewal, the pauses start again.
    lease.handle_renewal(at(5_000), at(6_000)).unwrap();
    assert_eq!(lease.next_renewal(), Some(at(8_000)));
    lease.handle_failed_renewal(at(8_000));
    assert_eq!(lease.next_renewal(), Some(at(8_000) + TTL / 48));
}

#[test]
fn every_loss_says_what_to_do() {
    let agent = AgentName::new("ops").unwrap();
    let reasons = [
        timeout(),
        LossReason::RenewalRejected,
        LossReason::Revoked { by: agent.clone(), reason: "maintenance".into() },
        LossReason::Transferred { to: agent.clone(), by: agent, reason: "maintenance".into() },
        LossReason::ClockWentBack { from: at(2), to: at(1) },
        LossReason::AgentStopped,
        LossReason::ClientClosed,
        LossReason::AccessClosed,
        LossReason::Released,
    ];
    for reason in reasons {
        let text =
            LeaseLost { name: Name::new("orders.db").unwrap(), token: Token::new(7), reason }.to_string();
        assert!(text.starts_with("the lease on \"orders.db\" (token 7) is lost: "), "{text}");
        assert!(text.contains("acquire the lease again"), "{text}");
    }
}

#[test]
fn holder_that_has_ended_its_lease_is_not_told_to_ask_itself() {
    for (reason, remedy) in [
        (format!("{} of 3s", LossReason::SHARD_OVERDUE), "a longer grace period"),
        (LossReason::LEFT_TO_EXPIRE.to_owned(), "when its work has ended"),
    ] {
        let text =
            LossReason::Revoked { by: AgentName::new("me").unwrap(), reason: reason.clone() }.to_string();
        assert!(text.starts_with(&reason) && text.ends_with(remedy), "{text}");
    }
}

/// A clock whose rate changes within the drift bound. Time passes in whole milliseconds, at a rate in whole
/// parts per million, so each reading is exact.
struct DriftingClock(u64);

impl DriftingClock {
    fn advance(&mut self, ms: u64, ppm_off: i64) {
        self.0 += ms * u64::try_from(1_000_000 + ppm_off).unwrap();
    }

    fn now(&self) -> Moment {
        Moment::from_nanos(self.0)
    }
}

/// The rates of both clocks, each as a percentage of the drift bound.
#[derive(Debug, Clone, Copy)]
struct Rates {
    holder: i64,
    leader: i64,
}

#[derive(Debug, Clone)]
enum Step {
    Wait {
        ms: u64,
        rates: Rates,
    },
    /// Waits until the leader's next deadline. Then its timer wakes up on time.
    WaitForDeadline(Rates),
    SendRenewal,
    /// A renewal arrives at the leader.
    Arrive(usize),
    /// The leader handles a renewal that has arrived.
    Handle(usize),
    /// The answer to a renewal arrives at the holder.
    Answer(usize),
    /// A whole renewal, with these delays in milliseconds: before it arrives, before it is handled, and
    /// before it is answered.
    Renew {
        delays: [u64; 3],
        rates: Rates,
    },
    /// The same grant is reported again.
    ReportGrantAgain,
    /// The last `Expire` has failed, or its result is unknown.
    RetryExpiry,
    WakeTimer,
    Pause,
    Resume,
    NewLeader {
        clock: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let index = || prop_oneof![Just(0usize), 0..4usize];
    let rate = || prop_oneof![3 => Just(-100i64), 3 => Just(100i64), 1 => -100..=100i64];
    let rates = || (rate(), rate()).prop_map(|(holder, leader)| Rates { holder, leader });
    prop_oneof![
        6 => (prop_oneof![4 => 1..100u64, 1 => 100..3_000u64], rates())
            .prop_map(|(ms, rates)| Step::Wait { ms, rates }),
        2 => rates().prop_map(Step::WaitForDeadline),
        4 => Just(Step::SendRenewal),
        4 => index().prop_map(Step::Arrive),
        4 => index().prop_map(Step::Handle),
        4 => index().prop_map(Step::Answer),
        4 => ([0..100u64, 0..100u64, 0..100u64], rates())
            .prop_map(|(delays, rates)| Step::Renew { delays, rates }),
        1 => Just(Step::ReportGrantAgain),
        1 => Just(Step::RetryExpiry),
        4 => Just(Step::WakeTimer),
        1 => Just(Step::Pause),
        1 => Just(Step::Resume),
        1 => (0..100_000_000_000u64).prop_map(|clock| Step::NewLeader { clock }),
    ]
}

/// A renewal: when it was sent (by the holder's clock), when it arrived (by the leader's clock), and whether
/// it succeeded.
struct Renewal {
    sent: Moment,
    arrived: Option<Moment>,
    is_renewed: Option<bool>,
}

struct HolderAndLeader {
    drift: Drift,
    ttl: Duration,
    holder_clock: DriftingClock,
    leader_clock: DriftingClock,
    holder: HolderExpiry,
    leader: LeaderExpiry,
    /// When the leader's timer wants to wake up.
    next_wake: Moment,
    renewals: Vec<Renewal>,
    is_expired: bool,
}

const LEASE: LeaseId = LeaseId::from_bits(1);

impl HolderAndLeader {
    fn wait(&mut self, ms: u64, rates: Rates) {
        let bound = i64::from(self.drift.ppm());
        self.holder_clock.advance(ms, bound * rates.holder / 100);
        self.leader_clock.advance(ms, bound * rates.leader / 100);
    }

    fn wake_timer(&mut self) {
        let now = self.leader_clock.now();
        self.leader.handle_wake(self.next_wake.min(now), now);
        self.is_expired |= !self.leader.take_expired(now, 9).is_empty();
        self.next_wake = self.leader.next_wake().unwrap_or(now);
    }

    /// One of the renewals, counted from the last one.
    fn renewal(&mut self, i: usize) -> Option<&mut Renewal> {
        let len = self.renewals.len();
        self.renewals.get_mut(len.checked_sub(1)? - i % len.max(1))
    }

    fn arrive(&mut self, i: usize) {
        let now = self.leader_clock.now();
        if let Some(renewal) = self.renewal(i) {
            renewal.arrived.get_or_insert(now);
        }
    }

    fn handle(&mut self, i: usize) {
        let Some(&mut Renewal { arrived: Some(arrived), .. }) = self.renewal(i) else { return };
        let is_renewed = self.leader.renew(&LEASE, arrived);
        if let Some(renewal) = self.renewal(i) {
            renewal.is_renewed = Some(is_renewed);
        }
    }

    fn answer(&mut self, i: usize) {
        let Some(&mut Renewal { sent, is_renewed: Some(is_renewed), .. }) = self.renewal(i) else { return };
        if is_renewed {
            let _ = self.holder.handle_renewal(sent, self.holder_clock.now());
        } else {
            self.holder.end(LossReason::RenewalRejected);
        }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Wait { ms, rates } => self.wait(ms, rates),
            Step::WaitForDeadline(rates) => {
                let Some(deadline) = self.leader.deadline(&LEASE) else { return };
                let rate = 1_000_000 + i64::from(self.drift.ppm()) * rates.leader / 100;
                let needed = u64::try_from(deadline.since(self.leader_clock.now()).as_nanos()).unwrap();
                self.wait(needed.div_ceil(u64::try_from(rate).unwrap()), rates);
                // As if the timer had woken up at each tick before, so this is no stall.
                self.next_wake = self.leader_clock.now();
                self.wake_timer();
            }
            Step::SendRenewal => {
                let sent = self.holder_clock.now();
                self.renewals.push(Renewal { sent, arrived: None, is_renewed: None });
            }
            Step::Arrive(i) => self.arrive(i),
            Step::Handle(i) => self.handle(i),
            Step::Answer(i) => self.answer(i),
            Step::Renew { delays, rates } => {
                self.run(Step::SendRenewal);
                self.wait(delays[0], rates);
                self.arrive(0);
                self.wait(delays[1], rates);
                self.handle(0);
                self.wait(delays[2], rates);
                self.answer(0);
            }
            Step::ReportGrantAgain => {
                // After the lease has ended, the lease table refuses its lease id.
                if self.leader.len() > 0 {
                    self.leader.start(LEASE, Some(Token::new(1)), self.ttl, self.leader_clock.now());
                }
            }
            Step::RetryExpiry => self.leader.retry_expiry(&[LEASE], self.leader_clock.now()),
            Step::WakeTimer => self.wake_timer(),
            Step::Pause => self.leader.pause(self.leader_clock.now()),
            Step::Resume => self.leader.resume(self.leader_clock.now()),
            Step::NewLeader { clock } => {
                self.leader_clock = DriftingClock(clock);
                let now = self.leader_clock.now();
                let targets = (!self.is_expired).then_some((LEASE, Some(Token::new(1)), self.ttl));
                self.leader = LeaderExpiry::new(self.leader.term() + 1, self.drift, now, targets);
                self.next_wake = now;
                // A renewal that the old leader has not handled yet is never handled.
                self.renewals.retain(|renewal| renewal.arrived.is_none() || renewal.is_renewed.is_some());
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::effort::count(300, 100_000)))]

    /// The core of the guarantee that a name has one holder (rule L1). Each clock is faster or slower than
    /// the true time, by up to the drift bound, and its rate changes. Messages are delayed, reordered and
    /// duplicated. The leader's timer is late, and leaders are replaced. When a leader expires the lease, the
    /// holder has stopped using it, and never uses it again.
    #[test]
    fn holder_has_always_stopped_when_the_leader_expires_its_lease(
        ppm in prop_oneof![Just(0u32), Just(10_000), Just(100_000), Just(400_000)],
        ttl_ms in 100..3_000u64,
        delay in (0..200u64, -100..=100i64, -100..=100i64),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let drift = Drift::from_ppm(ppm).unwrap();
        let ttl = Duration::from_millis(ttl_ms);
        let holder_clock = DriftingClock(5_000_000_000);
        let mut both = HolderAndLeader {
            drift,
            ttl,
            holder: HolderExpiry::new(holder_clock.now(), ttl, drift),
            holder_clock,
            leader_clock: DriftingClock(77_000_000_000),
            leader: LeaderExpiry::new(1, drift, at(77_000), []),
            next_wake: at(77_000),
            renewals: Vec::new(),
            is_expired: false,
        };
        both.wait(delay.0, Rates { holder: delay.1, leader: delay.2 });
        both.leader.start(LEASE, Some(Token::new(1)), ttl, both.leader_clock.now());
        for step in steps {
            both.run(step);
            if both.is_expired {
                // On a clone, because `check` itself can end the lease.
                let is_valid = both.holder.clone().check(both.holder_clock.now()).is_ok();
                prop_assert!(!is_valid, "{:?} of {:?}", both.holder, both.leader);
            }
        }
    }
}
