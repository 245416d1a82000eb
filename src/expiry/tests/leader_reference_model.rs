//! Compares [`LeaderExpiry`] with a simple reference model, on random calls and with a clock that also goes
//! back.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const MS: u64 = 1_000_000;

fn drift() -> Drift {
    Drift::from_ppm(10_000).unwrap()
}

fn id(n: u128) -> LeaseId {
    LeaseId::from_bits(n)
}

/// A deadline of the model. Times are in nanoseconds.
struct ModelDeadline {
    at: u64,
    span: u64,
    token: Option<Token>,
    state: DeadlineState,
}

/// The same behaviour without the optimisations: each deadline is changed by itself.
struct ReferenceModel {
    deadlines: BTreeMap<LeaseId, ModelDeadline>,
    latest: u64,
    last_wake: u64,
    paused_since: Option<u64>,
    counted_delay: u64,
}

impl ReferenceModel {
    fn latest_reading(&mut self, now: u64) -> u64 {
        self.latest = self.latest.max(now);
        self.latest
    }

    fn count_delay_until(&mut self, now: u64) -> u64 {
        let latest = self.latest_reading(now);
        let late = now.saturating_sub(self.last_wake + 300 * MS);
        let delay = self.paused_since.map_or(late, |since| latest - since).max(self.counted_delay);
        self.extend_all(delay - self.counted_delay);
        self.counted_delay = delay;
        latest
    }

    fn extend_all(&mut self, by: u64) {
        self.deadlines.values_mut().for_each(|deadline| deadline.at += by);
    }

    /// The deadlines that are not being expired.
    fn pending(&self) -> impl Iterator<Item = (&LeaseId, &ModelDeadline)> {
        self.deadlines.iter().filter(|(_, deadline)| deadline.state != DeadlineState::Expiring)
    }
}

#[derive(Debug, Clone)]
enum Call {
    Start {
        id: u128,
        token: Option<u64>,
        ttl_ms: u64,
    },
    Remove(u128),
    Renew {
        id: u128,
        arrived_ms_ago: u64,
    },
    ForbidRenewal(u128),
    /// The timer wakes up this late, and expires up to `max` leases.
    Wake {
        late_ms: u64,
        max: usize,
    },
    Pause,
    Resume,
    /// All expiries since the last call of this kind have failed.
    RetryExpiry,
    ClockGoesForward(u64),
    ClockGoesBack(u64),
}

fn call() -> impl Strategy<Value = Call> {
    let id = 0..6u128;
    prop_oneof![
        3 => (id.clone(), prop::option::of(1..9u64), 1..30u64)
            .prop_map(|(id, token, ttl)| Call::Start { id, token, ttl_ms: ttl * 100 }),
        1 => id.clone().prop_map(Call::Remove),
        4 => (id.clone(), 0..300u64).prop_map(|(id, arrived_ms_ago)| Call::Renew { id, arrived_ms_ago }),
        1 => id.prop_map(Call::ForbidRenewal),
        6 => (prop_oneof![4 => Just(0u64), 1 => 1..49u64, 1 => 51..3_000u64], 1..4usize)
            .prop_map(|(late_ms, max)| Call::Wake { late_ms, max }),
        1 => Just(Call::Pause),
        1 => Just(Call::Resume),
        2 => Just(Call::RetryExpiry),
        4 => (1..1_500u64).prop_map(Call::ClockGoesForward),
        1 => (1..3_000u64).prop_map(Call::ClockGoesBack),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::effort::count(200, 20_000)))]

    #[test]
    fn leader_expiry_behaves_like_its_reference_model(calls in prop::collection::vec(call(), 1..80)) {
        let mut now = 1_000_000 * MS;
        let moment = Moment::from_nanos;
        let mut expiry = LeaderExpiry::new(1, drift(), moment(now), []);
        let deadlines = BTreeMap::new();
        let mut model =
            ReferenceModel { deadlines, latest: now, last_wake: now, paused_since: None, counted_delay: 0 };
        let mut all_expired: Vec<LeaseId> = Vec::new();
        for call in calls {
            match call {
                Call::ClockGoesForward(ms) => now += ms * MS,
                Call::ClockGoesBack(ms) => now = now.saturating_sub(ms * MS),
                Call::Start { id: n, token, ttl_ms } => {
                    let token = token.map(Token::new);
                    expiry.start(id(n), token, Duration::from_millis(ttl_ms), moment(now));
                    if model.deadlines.is_empty() {
                        model.last_wake = now;
                    }
                    let old = model.deadlines.get(&id(n)).map(|deadline| (deadline.token, deadline.state));
                    if let (Some((None, state)), Some(_)) = (old, token) {
                        let is_expiring = state == DeadlineState::Expiring;
                        let earliest = if is_expiring { model.count_delay_until(now) } else { 0 };
                        let waiter = model.deadlines.get_mut(&id(n)).unwrap();
                        waiter.token = token;
                        waiter.at = waiter.at.max(earliest);
                        waiter.state = if is_expiring { DeadlineState::NotRenewable } else { state };
                    } else if old.is_none_or(|(old_token, _)| token > old_token) {
                        let span = ttl_ms * MS / 100 * 101;
                        let at = model.count_delay_until(now) + span;
                        let state = DeadlineState::Renewable;
                        model.deadlines.insert(id(n), ModelDeadline { at, span, token, state });
                    }
                }
                Call::Remove(n) => {
                    expiry.remove(&id(n));
                    model.deadlines.remove(&id(n));
                }
                Call::Renew { id: n, arrived_ms_ago } => {
                    let arrived = now.saturating_sub(arrived_ms_ago * MS);
                    let is_renewed = expiry.renew(&id(n), moment(arrived));
                    let from = model.count_delay_until(arrived);
                    let deadline = model.deadlines.get_mut(&id(n));
                    let deadline = deadline.filter(|deadline| deadline.state == DeadlineState::Renewable);
                    prop_assert_eq!(is_renewed, deadline.is_some());
                    if let Some(deadline) = deadline {
                        deadline.at = deadline.at.max(from + deadline.span);
                    }
                }
                Call::ForbidRenewal(n) => {
                    expiry.forbid_renewal(&id(n));
                    let deadline = model.deadlines.get_mut(&id(n));
                    if let Some(deadline) = deadline.filter(|d| d.state == DeadlineState::Renewable) {
                        deadline.state = DeadlineState::NotRenewable;
                    }
                }
                Call::Wake { late_ms, max } => {
                    let Some(requested) = expiry.next_wake() else { continue };
                    let first = model.pending().map(|(_, deadline)| deadline.at).min();
                    let tick = model.last_wake + 250 * MS;
                    let expected =
                        first.filter(|_| model.paused_since.is_none()).unwrap_or(tick).min(tick);
                    prop_assert_eq!(requested, moment(expected));
                    now = now.max(expected) + late_ms * MS;
                    let status = expiry.handle_wake(requested, moment(now));
                    let behind = model.latest_reading(now) - now;
                    let until = model.paused_since.map_or(now, |since| since.min(now));
                    let delay = until.saturating_sub(expected.max(model.last_wake));
                    model.last_wake = now;
                    let counted = if model.paused_since.is_some() { 0 } else { mem::take(&mut model.counted_delay) };
                    if delay > 50 * MS {
                        model.extend_all(delay.saturating_sub(counted));
                        prop_assert_eq!(status, TimerStatus::Stalled(Duration::from_nanos(delay)));
                    } else if behind > 50 * MS {
                        prop_assert_eq!(status, TimerStatus::ClockWentBack(Duration::from_nanos(behind)));
                    } else {
                        prop_assert_eq!(status, TimerStatus::OnTime);
                    }
                    let expired = expiry.take_expired(moment(now), max);
                    let mut expected: Vec<_> = model
                        .pending()
                        .filter(|(_, deadline)| deadline.at <= now)
                        .map(|(id, deadline)| (deadline.at, *id, deadline.token))
                        .collect();
                    expected.sort_unstable();
                    expected.truncate(if model.paused_since.is_some() { 0 } else { max });
                    for (_, id, _) in &expected {
                        if let Some(deadline) = model.deadlines.get_mut(id) {
                            deadline.state = DeadlineState::Expiring;
                        }
                    }
                    let expected: Vec<_> = expected.into_iter().map(|(_, id, token)| (id, token)).collect();
                    prop_assert_eq!(&expired, &expected);
                    all_expired.extend(expired.into_iter().map(|(id, _)| id));
                }
                Call::Pause => {
                    expiry.pause(moment(now));
                    let since = model.latest_reading(now);
                    if model.paused_since.is_none() {
                        (model.paused_since, model.counted_delay) = (Some(since), 0);
                    }
                }
                Call::Resume => {
                    expiry.resume(moment(now));
                    let until = model.latest_reading(now);
                    if let Some(since) = model.paused_since.take() {
                        let counted = mem::take(&mut model.counted_delay);
                        model.extend_all(until - since - counted);
                        model.last_wake = now;
                    }
                }
                Call::RetryExpiry => {
                    let failed = std::mem::take(&mut all_expired);
                    expiry.retry_expiry(&failed, moment(now));
                    let from = model.count_delay_until(now);
                    for id in failed {
                        let deadline = model.deadlines.get_mut(&id);
                        if let Some(deadline) = deadline.filter(|d| d.state == DeadlineState::Expiring) {
                            deadline.at = deadline.at.max(from + 50 * MS);
                            deadline.state = DeadlineState::NotRenewable;
                        }
                    }
                }
            }
            prop_assert_eq!(expiry.len(), model.deadlines.len());
            for (id, deadline) in &model.deadlines {
                prop_assert_eq!(expiry.deadline(id), Some(moment(deadline.at)));
            }
            prop_assert_eq!(expiry.by_time.len(), model.pending().count());
        }
    }
}
