//! What the table keeps and reports only for people: the cause of an expiry, and the watchdog of a lease.

use super::*;
use crate::{codec, testing::golden};

fn expire_holder_and_waiter() -> Command {
    let targets = vec![(id(1), Some(token(1))), (id(2), None)];
    Command::Expire { term: 1, targets, causes: vec![ExpiryCause::ProcessEnded, ExpiryCause::Silent] }
}

fn acquire_with_watchdog(n: u128, watchdog: Option<bool>) -> Command {
    Command::Acquire(acquire(n).with(|rest| AcquireParams { watchdog, ..rest }))
}

#[test]
fn each_end_in_an_expiry_has_its_own_cause() {
    let mut scenario = Scenario::with_queue(3);
    scenario.apply(expire_holder_and_waiter());
    assert!(matches!(
        scenario.events[..],
        [
            Event::LeftQueue { cause: Some(ExpiryCause::Silent), .. },
            Event::Ended { reason: EndReason::Expired, cause: Some(ExpiryCause::ProcessEnded), .. },
            Event::Granted { .. },
        ]
    ));

    // An older leader names no cause, so none is made up.
    scenario.expire(&[(3, Some(2))]);
    assert!(matches!(scenario.events[..], [Event::Ended { cause: None, .. }]));
}

#[test]
fn watchdog_of_a_waiter_outlasts_a_snapshot_and_its_grant() {
    for watchdog in [None, Some(false), Some(true)] {
        let mut scenario = Scenario::with_queue(1);
        scenario.apply(acquire_with_watchdog(2, watchdog));
        scenario.table = LeaseTable::restore(&scenario.table.snapshot().to_bytes()).unwrap();
        scenario.release(1);
        assert_eq!(scenario.table.lease(&id(2)).unwrap().info().watchdog, watchdog);
    }
}

#[test]
fn commands_match_their_golden_files_and_stay_readable_for_an_older_member() {
    for (name, command) in [
        ("table/command_expire_with_causes", expire_holder_and_waiter()),
        ("table/command_acquire_with_watchdog", acquire_with_watchdog(1, Some(true))),
    ] {
        assert_eq!(
            golden::check(name, &command.clone().for_version(DIAGNOSIS_VERSION))[0],
            DIAGNOSIS_VERSION
        );
        assert_eq!(codec::encode(&command.for_version(DIAGNOSIS_VERSION - 1))[0], 1);
    }
}
