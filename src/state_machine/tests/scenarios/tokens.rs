//! The step between tokens of today's size.

use super::*;

#[test]
fn tokens_grow_as_doubles_from_format_7_on() {
    let first = Token::floor_at(1_800_000_000_000);
    let mut scenario =
        Scenario { table: LeaseTable::with_limits(TableLimits::default()), index: 0, events: vec![] };
    scenario.apply(Command::Bootstrap { tokens_above: first, has_no_predecessor: false });

    let mut steps = Vec::new();
    for (n, version) in [(1, 6), (2, 6), (3, 7), (4, 7)] {
        scenario.table.raise_version(version);
        let Outcome::Granted { token, .. } = scenario.acquire(n) else { panic!("the name is free") };
        steps.push(token.get() - first.get());
        scenario.release(n);
    }
    assert_eq!(steps, [1, 2, 512, 768]);

    // A lock delay takes a token, too.
    scenario.apply(Command::Acquire(acquire(5).with(|rest| AcquireParams { lock_delay_ms: 1_000, ..rest })));
    let targets = vec![(id(5), scenario.table.last_token())];
    scenario.apply(Command::Expire { term: 1, targets, causes: vec![] });
    assert_eq!(scenario.table.last_token(), Some(first.after_grants(5)));
}
