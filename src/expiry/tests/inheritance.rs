//! A new leader does little work at a time, and still has the deadlines that one large step would give it.

use super::*;
use crate::{
    state_machine::{Acquire, AcquireParams, Command, Entry},
    types::{AgentName, Mode, Token, ceil_ms, limits::STALL_TICK},
};

/// The number of ids in a [`crowded_table`], and the last of them.
const LAST: u128 = 3 * STEP_IDS as u128;

impl LeaderExpiry {
    /// The deadlines of a new leader that has inherited these, for tests without a lease table. A waiter has no token.
    pub(crate) fn new(
        term: u64,
        drift: Drift,
        now: Moment,
        targets: impl IntoIterator<Item = (LeaseId, Option<Token>, Duration)>,
    ) -> Self {
        let mut new = Self::begin(term, drift, now);
        let since = new.inheritance.take().unwrap().since;
        for (id, token, ttl) in targets {
            new.enter_inherited(id, ExpiryTarget { token, ttl_ms: ceil_ms(ttl), renewable: true }, since);
        }
        new
    }
}

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

fn id(n: u128) -> LeaseId {
    LeaseId::from_bits(n)
}

fn apply(table: &mut LeaseTable, command: Command) {
    table.apply(table.applied() + 1, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
}

fn plain(n: u128) -> Acquire {
    Acquire::sample(&format!("lease/{n:05}"), n, "a")
}

/// The ids from 1 to [`LAST`], with a ttl of 10 s. Tokens start at 1.
fn crowded_table(acquire: fn(u128) -> Acquire) -> LeaseTable {
    let mut table = LeaseTable::new();
    apply(&mut table, Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
    for n in 1..=LAST {
        apply(&mut table, Command::Acquire(acquire(n)));
    }
    table
}

/// With a ttl of 10 s, the inherited deadlines are at 11,100 ms.
fn take_over(table: &LeaseTable) -> LeaderExpiry {
    LeaderExpiry::take_over(2, Drift::from_ppm(10_000).unwrap(), at(1_000), table)
}

fn finish(expiry: &mut LeaderExpiry, table: &LeaseTable) {
    while expiry.inheritance.is_some() {
        expiry.inherit_next(table);
    }
}

#[test]
fn each_step_enters_a_limited_number_of_deadlines() {
    let waiting = |n| Acquire::sample("one", n, "a");
    let shared = |n| Acquire::sample("one", n, "a").with(|rest| AcquireParams { mode: Mode::Shared, ..rest });
    let many_ttls = |n| plain(n).with(|rest| AcquireParams { ttl_ms: 1_000_000 - 100 * n as u64, ..rest });

    for acquire in [plain, waiting, shared, many_ttls] {
        let table = crowded_table(acquire);
        let mut expiry = take_over(&table);
        let mut now = at(1_000);
        for steps in 1..3 {
            assert_eq!(expiry.len(), steps * STEP_IDS);
            now = now + STEP_PAUSE;
            assert_eq!(expiry.next_wake(), Some(now));
            expiry.handle_wake(now, now);
            expiry.inherit_next(&table);
        }

        assert_eq!(expiry.next_wake(), Some(now + STALL_TICK));
        for (id, target) in table.expiry_targets() {
            assert_eq!(expiry.first_deadline(&id), Some(at(1_000 + target.ttl_ms / 100 * 101)));
        }
    }
}

#[test]
fn short_lease_does_not_wait_for_the_deadlines_of_longer_ones() {
    let table = crowded_table(|n| {
        plain(n).with(|rest| AcquireParams { ttl_ms: if n == LAST { 100 } else { 10_000 }, ..rest })
    });
    let mut expiry = take_over(&table);

    assert_eq!(expiry.take_expired(at(1_100), 9), []);
    assert_eq!(expiry.take_expired(at(1_101), 9), [(id(LAST), Some(Token::new(LAST as u64)))]);
}

#[test]
fn deadline_gets_the_stalls_and_pauses_from_before_its_step() {
    let table = crowded_table(plain);
    let mut expiry = take_over(&table);
    expiry.handle_wake(at(1_002), at(4_002));
    expiry.pause(at(4_002));
    expiry.resume(at(4_502));

    finish(&mut expiry, &table);
    assert_eq!(expiry.deadline(&id(LAST)), Some(at(11_100 + 3_000 + 500)));
}

#[test]
fn step_undoes_neither_a_renewal_nor_an_expiry() {
    let table = crowded_table(plain);
    let mut expiry = take_over(&table);
    let renewed = id(LAST);
    let expiring = id(LAST - 1);
    expiry.inherit(&table, &[renewed, expiring]);
    assert_eq!(expiry.len(), STEP_IDS + 2);

    assert!(expiry.renew(&renewed, at(1_001)));
    expiry.expire_now(&expiring, at(1_001));
    assert_eq!(expiry.take_expired(at(1_001), 9).len(), 1);

    finish(&mut expiry, &table);
    assert_eq!(expiry.deadline(&renewed), Some(at(11_101)));
    assert!(!expiry.renew(&expiring, at(1_002)));
}

#[test]
fn lease_that_is_revoked_or_released_before_its_step_is_not_renewed() {
    let mut table = crowded_table(plain);
    let mut expiry = take_over(&table);
    let revoked = id(LAST);
    let released = id(LAST - 1);

    let name = plain(LAST).name;
    let token = Token::new(LAST as u64);
    let by = AgentName::new("operator").unwrap();
    apply(&mut table, Command::Revoke { name, token, by, reason: "hangs".to_owned(), successor: None });
    expiry.forbid_renewal(&revoked);
    apply(&mut table, Command::Release { lease_id: released, exit_code: None });
    expiry.remove(&released);

    expiry.inherit(&table, &[revoked, released]);
    assert!(!expiry.renew(&revoked, at(1_001)));
    assert_eq!(expiry.deadline(&revoked), Some(at(11_100)));
    assert_eq!(expiry.deadline(&released), None);
}

#[test]
fn timer_goes_on_when_all_entered_deadlines_have_ended() {
    let mut expiry = take_over(&crowded_table(plain));
    for n in 1..=STEP_IDS {
        expiry.remove(&id(n as u128));
    }

    assert_eq!(expiry.len(), 0);
    assert_eq!(expiry.next_wake(), Some(at(1_000) + STEP_PAUSE));
}
