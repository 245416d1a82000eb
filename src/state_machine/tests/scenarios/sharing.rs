//! Scenarios with several holders of a name, and with lock delays.

use super::*;

fn acquire_as(n: u128, mode: Mode) -> Command {
    Command::Acquire(acquire(n).with(|rest| AcquireParams { mode, ..rest }))
}

fn granted(at: u64) -> Outcome {
    Outcome::Granted { token: token(at), is_first: false }
}

fn queued(position: u64) -> Outcome {
    Outcome::Queued { position }
}

#[test]
fn readers_share_a_name_and_do_not_overtake_a_waiting_writer() {
    let mut scenario = Scenario::new();
    assert_eq!(scenario.apply(acquire_as(1, Mode::Shared)), granted(1));
    assert_eq!(scenario.apply(acquire_as(2, Mode::Shared)), granted(2));
    assert_eq!(scenario.apply(acquire_as(3, Mode::Exclusive)), queued(1));
    assert_eq!(scenario.apply(acquire_as(4, Mode::Shared)), queued(2));
    assert_eq!(scenario.apply(acquire_as(5, Mode::Shared)), queued(3));
    let without_waiting = acquire(6).with(|rest| AcquireParams { mode: Mode::Shared, wait: false, ..rest });
    let Outcome::Held(holder) = scenario.apply(Command::Acquire(without_waiting)) else { panic!() };
    assert_eq!((holder.mode, holder.holders, holder.waiters, holder.token), (Mode::Shared, 2, 3, token(1)));
    scenario.release(1);
    assert!(!scenario.holds(3), "a reader is left");
    scenario.release(2);
    assert_eq!(scenario.token_of(3), Some(3));
    // The readers behind the writer get the name together.
    scenario.release(3);
    assert_eq!((scenario.token_of(4), scenario.token_of(5)), (Some(4), Some(5)));
    let tokens: Vec<_> = scenario.table.holders(&name("orders")).map(|view| view.lease.token).collect();
    assert_eq!(tokens, [token(4), token(5)]);
}

#[test]
fn readers_behind_a_writer_get_the_name_when_the_writer_leaves_the_queue() {
    for expires in [false, true] {
        let mut scenario = Scenario::new();
        scenario.apply(acquire_as(1, Mode::Shared));
        scenario.apply(acquire_as(2, Mode::Exclusive));
        scenario.apply(acquire_as(3, Mode::Shared));
        if expires {
            scenario.expire(&[(2, None)]);
        } else {
            scenario.cancel(2);
        }
        assert!(matches!(
            &scenario.events[..],
            [Event::LeftQueue { .. }, Event::Granted { from_queue: true, .. }]
        ));
        assert!(scenario.holds(1) && scenario.holds(3));
    }
}

#[test]
fn permits_are_granted_up_to_their_number() {
    let mut scenario = Scenario::new();
    let of = |of| Mode::Permits { of };
    assert_eq!(scenario.apply(acquire_as(1, of(2))), granted(1));
    assert_eq!(scenario.apply(acquire_as(2, of(2))), granted(2));
    assert_eq!(scenario.apply(acquire_as(3, of(2))), queued(1));
    assert_eq!(scenario.apply(acquire_as(4, of(3))), queued(2), "other numbers are not compatible");
    assert_eq!(scenario.apply(acquire_as(5, Mode::Shared)), queued(3));
    scenario.release(1);
    assert_eq!(scenario.token_of(3), Some(3));
    scenario.release(2);
    assert!(!scenario.holds(4));
    scenario.release(3);
    assert!(scenario.holds(4) && !scenario.holds(5));
    let outcome = scenario.apply(acquire_as(6, of(0)));
    assert_eq!(outcome, Outcome::Refused(CommandError::Permits { of: 0 }));
}

#[test]
fn shared_lease_is_transferred_only_to_a_compatible_waiter() {
    let mut scenario = Scenario::new();
    scenario.apply(acquire_as(1, Mode::Shared));
    scenario.apply(acquire_as(2, Mode::Shared));
    scenario.apply(acquire_as(3, Mode::Exclusive));
    scenario.apply(acquire_as(4, Mode::Shared));
    let to_writer = transfer(1, TransferTo::First, 1);
    assert_eq!(scenario.apply(to_writer), Outcome::NoSuchWaiter, "there is another reader");
    let to_reader = transfer(1, TransferTo::Agent(agent(4)), 2);
    assert_eq!(scenario.apply(to_reader), Outcome::Transferred { to: new_holder(4, 3) });
    assert!(scenario.holds(2) && scenario.holds(4) && !scenario.holds(3));
}

fn acquire_with_lock_delay(n: u128) -> Command {
    Command::Acquire(acquire(n).with(|rest| AcquireParams { lock_delay_ms: 500, ..rest }))
}

#[test]
fn before_format_7_the_last_holder_gets_the_name_during_a_lock_delay() {
    let mut scenario = Scenario::new();
    scenario.apply(acquire_with_lock_delay(1));
    scenario.acquire(2);
    assert_eq!(scenario.expire(&[(1, Some(1))]), Outcome::Expired { count: 1 });
    assert!(matches!(
        &scenario.events[..],
        [Event::Ended { .. }, Event::LockDelayStarted { delay_ms: 500, .. }]
    ));
    assert!(!scenario.holds(2));
    assert_eq!(scenario.acquire(3), queued(2));
    let without_waiting = Command::Acquire(acquire(4).with(|rest| AcquireParams { wait: false, ..rest }));
    let lock_delay = scenario.table.lock_delay(&name("orders")).unwrap();
    assert_eq!((&lock_delay.agent, lock_delay.token), (&agent(1), token(1)));
    assert_eq!(lock_delay.delay.as_millis(), 500);
    for _ in 0..2 {
        // The retry gets the same answer.
        assert_eq!(scenario.apply(without_waiting.clone()), Outcome::InLockDelay(lock_delay.clone()));
    }
    let duplicate = scenario.expire(&[(1, Some(1))]);
    assert_eq!(duplicate, Outcome::Expired { count: 0 }, "it doesn't name the key of the delay");
    // The last holder gets the name, although others wait.
    let again =
        Acquire { lease_id: id(11), ..acquire(1).with(|rest| AcquireParams { lock_delay_ms: 500, ..rest }) };
    assert_eq!(scenario.apply(Command::Acquire(again)), granted(3), "the key has used up token 2");
    assert!(matches!(&scenario.events[..], [Event::LockDelayEnded { .. }, Event::Granted { .. }]));
    assert_eq!(scenario.expire(&[(1, Some(2))]), Outcome::Expired { count: 0 }, "the delay is over");
    // The second delay ends by its key.
    scenario.expire(&[(11, Some(3))]);
    assert_eq!(scenario.expire(&[(11, Some(3))]), Outcome::Expired { count: 0 });
    assert_eq!(scenario.expire(&[(11, Some(4))]), Outcome::Expired { count: 1 });
    assert!(matches!(
        &scenario.events[..],
        [Event::LockDelayEnded { .. }, Event::Granted { from_queue: true, .. }]
    ));
    assert!(scenario.holds(2));
    assert_eq!(scenario.table.lock_delay(&name("orders")), None);
}

#[test]
fn lock_delay_starts_after_an_expiry_and_not_after_a_release() {
    let mut scenario = Scenario::new();
    scenario.apply(acquire_with_lock_delay(1));
    scenario.release(1);
    assert_eq!(scenario.apply(acquire_with_lock_delay(2)), granted(2));
    let counts = |lock_delays| TableCounts { leases: 0, waiters: 0, lock_delays, ended_ids: 2 };
    scenario.expire(&[(2, Some(2))]);
    assert_eq!(scenario.table.counts(), counts(1));
    scenario.expire(&[(2, Some(3))]);
    assert_eq!(scenario.table.counts(), counts(0));
    assert_eq!(scenario.acquire(3), granted(4));
}

/// The waiter belongs to the agent that is gone, so it must not count as a return of the holder. The order of
/// the targets makes no difference.
#[test]
fn lock_delay_starts_when_the_holders_own_waiter_expires_too() {
    for targets in [[(1, Some(1)), (11, None)], [(11, None), (1, Some(1))]] {
        let mut scenario = Scenario::new();
        scenario.apply(acquire_with_lock_delay(1));
        scenario.apply(Command::Acquire(Acquire { lease_id: id(11), ..acquire(1) }));
        scenario.acquire(2);
        assert_eq!(scenario.expire(&targets), Outcome::Expired { count: 2 });
        assert!(scenario.table.lock_delay(&name("orders")).is_some() && !scenario.holds(2));
    }
}

/// A holder that was cut off ends its lease by its own clock. It may queue again before the leader finds the
/// lease expired.
#[test]
fn before_format_7_a_last_holder_that_waits_already_gets_the_name_without_a_lock_delay() {
    let mut scenario = Scenario::new();
    scenario.apply(acquire_with_lock_delay(1));
    scenario.acquire(2);
    let again =
        Acquire { lease_id: id(11), ..acquire(1).with(|rest| AcquireParams { lock_delay_ms: 500, ..rest }) };
    assert_eq!(scenario.apply(Command::Acquire(again)), queued(2));
    scenario.expire(&[(1, Some(1))]);
    assert!(scenario.holds(11) && !scenario.holds(2));
    assert_eq!(scenario.table.lock_delay(&name("orders")), None);
}

/// A restarted process has the name of the last holder, whose requests may still be under way.
#[test]
fn lock_delay_exempts_nobody() {
    let again = |n| Command::Acquire(Acquire { lease_id: id(n), ..acquire(1) });
    let mut scenario = Scenario::new();
    scenario.table.raise_version(STRICT_DELAY_VERSION);
    scenario.apply(acquire_with_lock_delay(1));
    scenario.acquire(2);
    assert_eq!(scenario.apply(again(11)), queued(2));

    scenario.expire(&[(1, Some(1))]);
    assert_eq!(scenario.apply(again(12)), queued(3));
    assert_eq!(scenario.table.counts().leases, 0);

    scenario.table = LeaseTable::restore(&scenario.table.snapshot().to_bytes()).unwrap();
    scenario.expire(&[(1, Some(scenario.table.last_token().unwrap().get() - FIRST_TOKEN))]);
    assert!(scenario.holds(2), "the first waiter is next");
}

/// A revocation takes the name away from its holder, so the holder has to queue like others.
#[test]
fn lock_delay_after_a_revocation_applies_to_the_last_holder_too() {
    let acquire_again = |n| Command::Acquire(Acquire { lease_id: id(n), ..acquire(1) });
    let mut scenario = Scenario::new();
    scenario.apply(acquire_with_lock_delay(1));
    scenario.acquire(2);
    scenario.acquire(3);
    scenario.apply(revoke_for(1, agent(3)));
    assert_eq!(scenario.apply(acquire_again(11)), queued(3));
    scenario.expire(&[(1, Some(1))]);
    assert!(matches!(&scenario.events[..], [Event::Ended { .. }, Event::LockDelayStarted { .. }]));
    assert_eq!(scenario.apply(acquire_again(12)), queued(4));
    scenario.table = LeaseTable::restore(&scenario.table.snapshot().to_bytes()).unwrap();
    scenario.expire(&[(1, Some(2))]);
    assert!(scenario.holds(3), "the successor gets the name first");
    scenario.release(3);
    assert!(scenario.holds(2), "then the first waiter");
}

#[test]
fn only_exclusive_leases_can_have_a_lock_delay() {
    let mut scenario = Scenario::new();
    let acquire = acquire(1).with(|rest| AcquireParams { mode: Mode::Shared, lock_delay_ms: 1, ..rest });
    let error = CommandError::LockDelay { lock_delay_ms: 1, mode: Mode::Shared };
    assert_eq!(scenario.apply(Command::Acquire(acquire)), Outcome::Refused(error));
}
