//! Tests of each rule and limit. `src/expiry/tests/holder.rs` tests that the holder always stops first.

use super::*;

const TTL: Duration = Duration::from_secs(10);
/// ttl × (1 + 1 %).
const SPAN: Duration = Duration::from_millis(10_100);
const NS: Duration = Duration::from_nanos(1);

fn drift() -> Drift {
    Drift::from_ppm(10_000).unwrap()
}

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

fn id(n: u128) -> LeaseId {
    LeaseId::from_bits(n)
}

fn token(n: u64) -> Option<Token> {
    Some(Token::new(n))
}

/// The deadlines of a leader that started at 1,000 ms with lease 1, which has token 7.
fn leader() -> LeaderExpiry {
    LeaderExpiry::new(3, drift(), at(1_000), [(id(1), token(7), TTL)])
}

/// The lease ids that expire if the timer wakes up on time.
fn expired(deadlines: &mut LeaderExpiry, now: Moment) -> Vec<LeaseId> {
    deadlines.handle_wake(now, now);
    deadlines.take_expired(now, usize::MAX).into_iter().map(|(id, _)| id).collect()
}

#[test]
fn lease_expires_exactly_at_its_deadline() {
    let mut d = leader();
    assert_eq!(d.term(), 3);
    assert_eq!(expired(&mut d, at(1_000) + SPAN - NS), []);
    d.handle_wake(at(1_000) + SPAN, at(1_000) + SPAN);
    assert_eq!(d.take_expired(at(1_000) + SPAN, 9), [(id(1), token(7))]);
    assert_eq!(expired(&mut d, at(60_000)), [], "it is returned once");
}

#[test]
fn renewal_counts_from_its_arrival() {
    for (arrived, first) in [(at(1_000) + NS, NS), (at(5_000), Duration::from_secs(4))] {
        let mut d = leader();
        assert!(d.renew(&id(1), arrived));
        assert_eq!(d.deadline(&id(1)), Some(at(1_000) + SPAN + first));
        assert_eq!(expired(&mut d, arrived + SPAN - NS), []);
        assert_eq!(expired(&mut d, arrived + SPAN), [id(1)]);
    }
}

#[test]
fn renewal_never_moves_the_deadline_to_an_earlier_time() {
    let mut d = leader();
    assert!(d.renew(&id(1), at(5_000)));
    // This one arrived earlier and is handled later.
    assert!(d.renew(&id(1), at(2_000)));
    assert!(d.renew(&id(1), Moment::ZERO));
    assert_eq!(d.deadline(&id(1)), Some(at(5_000) + SPAN));
    // A stall has moved the deadline further than this renewal would.
    d.handle_wake(at(1_250), at(5_000));
    assert!(d.renew(&id(1), at(5_000)));
    assert_eq!(d.deadline(&id(1)), Some(at(5_000) + STALL_TOLERANCE + SPAN));
}

#[test]
fn renewal_counts_until_the_lease_is_being_expired() {
    let deadline = at(1_000) + SPAN;
    for arrived in [deadline - NS, deadline, deadline + NS] {
        // Handled before the timer: it counts, even if it arrived late.
        let mut d = leader();
        assert!(d.renew(&id(1), arrived));
        assert_eq!(expired(&mut d, deadline + NS), []);
        // Handled after the timer: it doesn't count, even if it arrived early.
        let mut d = leader();
        assert_eq!(expired(&mut d, deadline), [id(1)]);
        assert!(!d.renew(&id(1), arrived));
    }
}

#[test]
fn unknown_or_removed_lease_is_not_renewed() {
    let mut d = leader();
    assert!(!d.renew(&id(2), at(1_000)));
    d.remove(&id(2));
    d.remove(&id(1));
    assert_eq!((d.len(), d.next_wake(), d.by_time.len()), (0, None, 0));
    assert!(!d.renew(&id(1), at(1_000)));
    assert_eq!(expired(&mut d, at(100_000)), []);
}

#[test]
fn revoked_lease_expires_at_its_present_deadline() {
    let mut d = leader();
    assert!(d.renew(&id(1), at(2_000)));
    d.forbid_renewal(&id(1));
    d.forbid_renewal(&id(9));
    d.handle_wake(at(3_000), at(3_000));
    assert!(!d.renew(&id(1), at(3_000)));
    assert_eq!(expired(&mut d, at(2_000) + SPAN - NS), []);
    assert_eq!(expired(&mut d, at(2_000) + SPAN), [id(1)]);
}

#[test]
fn lease_of_an_ended_process_expires_now_but_its_lock_delay_does_not() {
    let mut d = leader();
    // A lock delay can't be renewed.
    d.start(id(2), token(8), TTL, at(1_000));
    d.forbid_renewal(&id(2));
    d.handle_wake(at(2_000), at(2_000));
    for n in [1, 2, 3] {
        d.expire_now(&id(n), at(2_000));
    }
    assert!(!d.renew(&id(1), at(2_000)));
    assert_eq!(expired(&mut d, at(2_000)), [id(1)]);
    assert_eq!(expired(&mut d, at(1_000) + SPAN), [id(2)]);
}

#[test]
fn only_a_lease_that_ends_with_its_process_has_that_cause() {
    let mut d = leader();
    d.start(id(2), token(8), TTL, at(1_000));
    d.expire_now(&id(1), at(1_001));
    assert_eq!(expired(&mut d, at(1_001)), [id(1)]);

    // The cause outlasts a failed proposal.
    d.retry_expiry(&[id(1)], at(1_002));
    let causes = [id(1), id(2)].map(|id| d.cause(&id));
    assert_eq!(causes, [ExpiryCause::ProcessEnded, ExpiryCause::Silent]);
}

/// After a restart of all agents, the expiry of one agent's lease can overtake that of another agent's waiter.
#[test]
fn waiter_of_an_ended_process_that_becomes_holder_expires_now() {
    let mut d = leader();
    d.start(id(2), None, TTL, at(1_000));
    d.expire_now(&id(1), at(2_000));
    assert_eq!(expired(&mut d, at(2_000)), [id(1)]);
    d.expire_now(&id(2), at(2_000));
    assert_eq!(expired(&mut d, at(2_000)), [id(2)]);
    d.remove(&id(1));
    d.start(id(2), token(8), TTL, at(2_001));
    assert_eq!(d.take_expired(at(2_001), 9), [(id(2), token(8))]);
    assert_eq!(d.cause(&id(2)), ExpiryCause::ProcessEnded);
    // Its lock delay is not shortened.
    d.start(id(2), token(9), TTL, at(2_002));
    assert_eq!(d.deadline(&id(2)), Some(at(2_002) + SPAN));
}

#[test]
fn waiter_that_becomes_holder_keeps_its_deadline() {
    let mut d = LeaderExpiry::new(3, drift(), at(1_000), [(id(2), None, TTL)]);
    d.handle_wake(at(3_000), at(3_000));
    assert!(d.renew(&id(2), at(3_000)));
    d.handle_wake(at(12_000), at(12_000));
    d.start(id(2), token(8), TTL, at(12_000));

    let mut living = d.clone();
    assert!(living.renew(&id(2), at(12_001)));
    assert_eq!(living.deadline(&id(2)), Some(at(12_001) + SPAN));

    assert_eq!(expired(&mut d, at(3_000) + SPAN - NS), []);
    assert_eq!(d.take_expired(at(3_000) + SPAN, 9), [(id(2), token(8))]);
}

#[test]
fn waiter_that_becomes_holder_during_its_expiry_is_expired_again_with_its_token() {
    let mut d = leader();
    d.start(id(2), None, TTL, at(1_000));
    assert_eq!(expired(&mut d, at(1_000) + SPAN), [id(1), id(2)]);

    // A slow entry grants the name to the waiter, while an `Expire` for the waiter is on its way.
    let granted = at(1_200) + SPAN;
    d.remove(&id(1));
    d.start(id(2), token(8), TTL, granted);
    assert!(!d.renew(&id(2), granted));

    let requested = d.next_wake().unwrap();
    assert_eq!(d.handle_wake(requested, granted), TimerStatus::OnTime);
    assert_eq!(d.take_expired(granted, 9), [(id(2), token(8))]);
}

#[test]
fn grant_that_is_reported_again_changes_nothing() {
    let mut d = leader();
    d.start(id(1), token(7), TTL, at(9_000));
    d.start(id(1), None, TTL, at(9_000));
    assert_eq!(expired(&mut d, at(1_000) + SPAN), [id(1)]);
    // Otherwise a retried acquire would make a lease renewable that is being expired.
    d.start(id(1), token(7), TTL, at(12_000));
    assert!(!d.renew(&id(1), at(12_000)));
}

#[test]
fn new_leader_starts_every_deadline_again() {
    let targets = [(id(1), token(7), TTL), (id(2), None, TTL * 2)];
    let mut d = LeaderExpiry::new(4, drift(), at(50_000), targets);
    assert_eq!(expired(&mut d, at(50_000) + SPAN - NS), []);
    assert_eq!(expired(&mut d, at(50_000) + SPAN), [id(1)]);
    assert_eq!(expired(&mut d, at(50_000) + SPAN * 2 - NS), []);
    assert_eq!(expired(&mut d, at(50_000) + SPAN * 2), [id(2)]);
}

#[test]
fn failed_expiry_is_retried_and_the_lease_not_renewed() {
    let mut d = leader();
    let now = at(1_000) + SPAN;
    for round in 0..3 {
        let now = now + EXPIRE_RETRY_PAUSE * round;
        assert_eq!(expired(&mut d, now), [id(1)]);
        assert_eq!(expired(&mut d, now), []);
        d.retry_expiry(&[id(1), id(9)], now);
        assert!(!d.renew(&id(1), now));
        assert_eq!(d.next_wake(), Some(now + EXPIRE_RETRY_PAUSE), "there is a pause between two attempts");
        assert_eq!(expired(&mut d, now + EXPIRE_RETRY_PAUSE - NS), []);
    }
    // No effect on a lease that is not being expired.
    let mut d = leader();
    d.retry_expiry(&[id(1)], at(2_000));
    assert!(d.renew(&id(1), at(2_000)));
}

#[test]
fn leases_expire_in_the_order_of_their_deadlines_up_to_the_maximum() {
    let mut d = LeaderExpiry::new(1, drift(), at(0), (0..10).map(|n| (id(9 - n), None, TTL)));
    assert!(d.renew(&id(0), at(1)));
    let now = at(1) + SPAN;
    d.handle_wake(now, now);
    let first: Vec<_> = d.take_expired(now, 4).into_iter().map(|(id, _)| id).collect();
    assert_eq!(first, [id(1), id(2), id(3), id(4)]);
    assert!(d.next_wake().unwrap() <= now, "the others are next");
    assert_eq!(expired(&mut d, now).last(), Some(&id(0)));
}

#[test]
fn nothing_expires_early_after_the_clock_went_back() {
    let mut d = leader();
    expired(&mut d, at(9_000));
    // The clock goes back by 7 s. New deadlines and renewals count from the latest reading.
    assert_eq!(d.handle_wake(at(2_000), at(2_000)), TimerStatus::ClockWentBack(Duration::from_secs(7)));
    d.start(id(2), token(8), TTL, at(2_000));
    assert!(d.renew(&id(1), at(2_100)));
    assert_eq!(d.next_wake(), Some(at(2_000) + STALL_TICK), "the ticks follow the clock");
    // The clock goes forward again between two ticks.
    assert_eq!(expired(&mut d, at(9_000) + SPAN - NS), []);
    assert_eq!(expired(&mut d, at(9_000) + SPAN), [id(1), id(2)]);
    // A failed expiry is not retried too early either.
    d.retry_expiry(&[id(1)], at(0));
    assert_eq!(expired(&mut d, at(9_000) + SPAN), []);
}

#[test]
fn new_deadline_counts_from_the_latest_reading_after_the_clock_went_back() {
    let mut d = LeaderExpiry::new(1, drift(), at(9_000), []);
    d.start(id(1), None, TTL, at(2_000));
    assert_eq!(d.next_wake(), Some(at(2_000) + STALL_TICK));
    assert_eq!(expired(&mut d, at(9_000) + SPAN - NS), []);
    assert_eq!(expired(&mut d, at(9_000) + SPAN), [id(1)]);
}

#[test]
fn stall_extends_every_deadline() {
    let mut d = leader();
    let requested = d.next_wake().unwrap();
    assert_eq!(requested, at(1_000) + STALL_TICK);
    // The leader was stopped for a minute. The renewals of this minute are waiting in its sockets.
    let stall = Duration::from_secs(60);
    assert_eq!(d.handle_wake(requested, requested + stall), TimerStatus::Stalled(stall));
    assert_eq!(d.take_expired(requested + stall, 9), []);
    assert_eq!(d.deadline(&id(1)), Some(at(1_000) + SPAN + stall));
    assert_eq!(d.handle_wake(requested, requested + stall), TimerStatus::OnTime, "a stall counts once");
    assert_eq!(expired(&mut d, at(1_000) + SPAN + stall - NS), []);
    assert_eq!(expired(&mut d, at(1_000) + SPAN + stall), [id(1)]);
}

#[test]
fn stall_does_not_extend_later_deadlines() {
    let mut d = leader();
    let now = at(61_000);
    d.handle_wake(at(1_000) + STALL_TICK, now);
    d.start(id(2), None, TTL, now);
    assert_eq!(d.deadline(&id(2)), Some(now + SPAN));
    // Without the offset, this deadline would be before the zero of the clock. It becomes later instead.
    let mut d = LeaderExpiry::new(1, drift(), at(0), [(id(1), None, TTL)]);
    d.handle_wake(at(0), at(60_000));
    d.start(id(2), None, NS, at(0));
    assert!(d.deadline(&id(2)).unwrap() >= at(60_000) + NS);
}

#[test]
fn short_delay_is_not_a_stall() {
    let mut d = leader();
    let requested = d.next_wake().unwrap();
    assert_eq!(d.handle_wake(requested, requested + STALL_TOLERANCE), TimerStatus::OnTime);
    assert_eq!(d.deadline(&id(1)), Some(at(1_000) + SPAN));
    assert_eq!(d.handle_wake(at(9_000), at(2_000)), TimerStatus::OnTime, "it woke up early");
    let late = at(2_000) + STALL_TOLERANCE + NS;
    assert_eq!(d.handle_wake(at(2_000), late), TimerStatus::Stalled(STALL_TOLERANCE + NS));
}

/// Two tasks read the clock, and call in the opposite order.
#[test]
fn stall_is_noticed_although_a_later_reading_came_first() {
    let mut d = leader();
    assert!(d.renew(&id(1), at(61_000) + NS));
    assert_eq!(d.handle_wake(at(1_250), at(61_000)), TimerStatus::Stalled(Duration::from_millis(59_750)));
}

#[test]
fn time_without_deadlines_is_not_a_stall() {
    let mut d = LeaderExpiry::new(1, drift(), at(0), []);
    assert_eq!(d.next_wake(), None);
    d.start(id(1), None, TTL, at(60_000));
    let requested = d.next_wake().unwrap();
    assert_eq!(requested, at(60_000) + STALL_TICK);
    assert_eq!(d.handle_wake(requested, requested), TimerStatus::OnTime);
    assert_eq!(d.deadline(&id(1)), Some(at(60_000) + SPAN));
}

#[test]
fn timer_wakes_at_each_tick_and_at_the_first_deadline() {
    let mut d = leader().with_stall_detection(Duration::from_secs(6), STALL_TOLERANCE);
    assert_eq!(d.next_wake(), Some(at(7_000)));
    d.handle_wake(at(7_000), at(7_000));
    assert_eq!(d.next_wake(), Some(at(1_000) + SPAN));
    // While the only lease is being expired, the ticks go on, so that stalls are noticed.
    expired(&mut d, at(1_000) + SPAN);
    assert_eq!(d.next_wake(), Some(at(7_000) + SPAN));
}

#[test]
fn pause_extends_every_deadline_and_nothing_expires_in_it() {
    let mut d = leader();
    d.handle_wake(at(3_000), at(3_000));
    d.pause(at(3_000));
    d.pause(at(5_000)); // The pause has started already.
    assert_eq!(expired(&mut d, at(100_000)), []);
    assert_eq!(
        d.next_wake(),
        Some(at(100_000) + STALL_TICK),
        "the timer doesn't wake for deadlines during a pause"
    );
    d.resume(at(103_000));
    d.resume(at(200_000)); // There is no pause.
    let deadline = at(1_000) + SPAN + Duration::from_secs(100);
    assert_eq!(d.deadline(&id(1)), Some(deadline));
    assert_eq!(expired(&mut d, deadline - NS), []);
    assert_eq!(expired(&mut d, deadline), [id(1)]);
}

/// Leases 1 to 4 are from before an outage, and the expiry of the last one is under way.
fn leader_before_an_outage() -> LeaderExpiry {
    let targets = (1..=4).map(|n| (id(n), token(7), if n == 4 { Duration::ZERO } else { TTL }));
    let mut d = LeaderExpiry::new(3, drift(), at(1_000), targets);
    assert_eq!(expired(&mut d, at(1_000)), [id(4)]);
    d
}

/// Sets the deadline of lease 2, 3, 4 or 5, each in another way. Returns the time that it gets.
fn set_deadline(d: &mut LeaderExpiry, n: u128, now: Moment) -> Duration {
    match n {
        2 => assert!(d.renew(&id(n), now)),
        3 => d.expire_now(&id(n), now),
        4 => d.retry_expiry(&[id(n)], now),
        _ => d.start(id(n), token(8), TTL, now),
    }
    [SPAN, Duration::ZERO, EXPIRE_RETRY_PAUSE, SPAN][n as usize - 2]
}

#[test]
fn deadline_that_is_set_in_a_pause_gets_only_the_rest_of_it() {
    for n in 2..=5 {
        let mut d = leader_before_an_outage();
        d.pause(at(1_000));
        let span = set_deadline(&mut d, n, at(61_000));
        assert_eq!(expired(&mut d, at(61_100)), []);
        d.resume(at(61_200));
        assert_eq!(d.deadline(&id(n)), Some(at(61_200) + span), "{n}");
        assert_eq!(d.deadline(&id(1)), Some(at(61_200) + SPAN), "the others get the whole pause");
    }
}

#[test]
fn deadline_that_is_set_before_the_timer_notices_a_stall_does_not_get_the_stall() {
    for n in 2..=5 {
        let mut d = leader_before_an_outage();
        let (requested, stall) = (d.next_wake().unwrap(), Duration::from_secs(60));
        let span = set_deadline(&mut d, n, requested + stall);
        assert_eq!(d.handle_wake(requested, requested + stall), TimerStatus::Stalled(stall));
        assert_eq!(d.deadline(&id(n)), Some(requested + stall + STALL_TOLERANCE + span), "{n}");
        assert_eq!(d.deadline(&id(1)), Some(at(1_000) + stall + SPAN), "the others get the whole stall");
    }
}

#[test]
fn stall_and_pause_at_the_same_time_count_once() {
    let total = Duration::from_secs(60);
    let extension = |d: &LeaderExpiry| d.deadline(&id(1)).unwrap().since(at(1_000) + SPAN);
    // The leader was stopped from 1.25 s to 61.25 s. The pause starts before or after the timer notices the
    // stall.
    let (requested, now) = (at(1_250), at(61_250));
    let mut d = leader();
    d.pause(now);
    assert_eq!(d.handle_wake(requested, now), TimerStatus::Stalled(total));
    d.resume(now);
    assert_eq!(extension(&d), total);

    let mut d = leader();
    d.handle_wake(requested, now);
    d.pause(now);
    d.resume(now);
    assert_eq!(extension(&d), total);

    // The pause starts before the stall.
    for resume_first in [false, true] {
        let mut d = leader();
        d.pause(at(1_250));
        if resume_first {
            d.resume(now);
        }
        d.handle_wake(requested, now);
        d.resume(now);
        assert_eq!(extension(&d), total, "resumed before the timer: {resume_first}");
    }
}

#[test]
fn deadlines_saturate_at_the_largest_moment() {
    let end = Moment::from_nanos(u64::MAX - 1);
    let mut d = LeaderExpiry::new(1, drift(), end, [(id(1), None, TTL)]);
    assert_eq!(d.deadline(&id(1)), Some(Moment::NEVER));
    assert_eq!(expired(&mut d, end), []);
    d.start(id(u128::MAX), token(u64::MAX), Duration::MAX, end);
    assert_eq!(expired(&mut d, Moment::NEVER), [id(1), id(u128::MAX)]);
}

/// All are renewed, a tenth of them end, and the others expire.
#[test]
fn hundred_thousand_leases_expire_in_the_order_of_their_deadlines() {
    const N: u128 = 100_000;
    let scattered = |n: u128| id(n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
    let mut d = LeaderExpiry::new(1, drift(), at(0), (0..N).map(|n| (scattered(n), token(1), TTL)));
    d.handle_wake(at(1_000), at(1_000));
    for n in 0..N {
        let arrived = at(1_000) + NS * u32::try_from(n).unwrap();
        assert!(d.renew(&scattered(n), arrived));
    }
    for n in (0..N).step_by(10) {
        d.remove(&scattered(n));
    }
    let now = at(2_000) + SPAN;
    d.handle_wake(now, now);
    let mut all_expired = Vec::new();
    loop {
        let expired = d.take_expired(now, 512);
        if expired.is_empty() {
            break;
        }
        all_expired.extend(expired.into_iter().map(|(id, _)| id));
    }
    let expected: Vec<_> = (0..N).filter(|n| n % 10 != 0).map(scattered).collect();
    assert!(all_expired == expected);
    assert_eq!((size_of::<(LeaseId, Deadline)>(), size_of::<DeadlineKey>()), (40, 24));
}
