//! Contested logs of formats 4 to 6 lead to the state that release 0.2.0 has computed from them.
//!
//! A log doesn't say who was granted, and one other decision shifts all later tokens. The logs here reach each limit of
//! the old searches. They would take megabytes, so this file generates them. A golden file has the checksums that the
//! state machine of 0.2.0 gave: of the log, of all outcomes and events, and of the last snapshot.

use crc32fast::Hasher;

use super::*;
use crate::{
    codec,
    testing::golden,
    types::{NameSet, NodeId},
};

struct Log {
    table: LeaseTable,
    entries: Hasher,
    results: Hasher,
    /// The state of a linear congruential generator. That of a library could change.
    random: u64,
}

impl Log {
    fn new(version: u8) -> Self {
        let mut log =
            Self { table: LeaseTable::new(), entries: Hasher::new(), results: Hasher::new(), random: 1 };
        log.table.raise_version(version);
        log.apply(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
        log
    }

    fn apply(&mut self, command: Command) {
        let (entry, mut events) = (Entry { wall_unix_ms: 0, command }, Vec::new());
        let outcome = self.table.apply(self.table.applied + 1, 1, &entry, &mut events);

        self.entries.update(&codec::encode(&entry));
        self.results.update(&codec::encode(&outcome));
        for event in events {
            if let Event::Granted { name, lease_id, token, .. } = event {
                self.results.update(&codec::encode(&(name, lease_id, token)));
            }
        }
    }

    /// `a+b` is a set, `a|b` any one of the two, `a/` a subtree. `~` before it is shared, and `?` before that doesn't wait.
    fn ask(&mut self, program: u64, text: &str) -> LeaseId {
        let acquire = Acquire::parse(text, self.table.applied, program);
        let id = acquire.lease_id;
        self.apply(Command::Acquire(acquire));
        id
    }

    fn end(&mut self, lease_id: LeaseId) {
        self.apply(Command::Release { lease_id, exit_code: None });
    }

    /// Whether a request is granted at once. It ends in both cases.
    fn probe(&mut self, program: u64, text: &str) -> bool {
        let id = self.ask(program, text);
        let is_granted = self.table.lease(&id).is_some();
        self.end(id);
        is_granted
    }

    /// Queues this many sets for "m" and "n", behind a lease.
    fn line(&mut self, sets: u64) -> Vec<LeaseId> {
        self.ask(1, "m");
        (0..sets).map(|n| self.ask(1_000 + n, "m+n")).collect()
    }

    fn below(&mut self, count: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % count
    }

    fn check(self, name: &str) {
        let snapshot = self.table.snapshot().to_bytes();
        // A snapshot ends with its checksum.
        let state = &snapshot[snapshot.len() - 4..];
        let sums = [&self.entries.finalize().to_le_bytes(), &self.results.finalize().to_le_bytes(), state];
        golden::check_unversioned(&format!("v{}/table/contested_{name}", self.table.version), &sums.concat());
    }
}

impl Acquire {
    /// The request of [`Log::ask`], after this index.
    pub(super) fn parse(text: &str, applied: u64, program: u64) -> Self {
        let names = text.trim_start_matches(['?', '~']);
        let (subtrees, names): (Vec<_>, Vec<_>) =
            names.split(['+', '|']).partition(|name| name.ends_with('/'));
        let set =
            if text.contains('|') { NameSet::any(names) } else { NameSet::all(names, subtrees) }.unwrap();

        let plain = Self::sample(set.first().as_str(), applied.into(), "a");
        plain.with(|rest| AcquireParams {
            set: set.unless_plain(),
            mode: if text.contains('~') { Mode::Shared } else { Mode::Exclusive },
            wait: !text.starts_with('?'),
            owner: Owner { node: NodeId::from_bits(program), ..rest.owner.clone() },
            seen: applied,
            ..rest
        })
    }
}

/// Both answers occur, so the log crosses a limit.
#[track_caller]
fn assert_crosses_limit(passes: &[bool]) {
    assert!(passes.contains(&true) && passes.contains(&false), "{passes:?}");
}

#[test]
fn golden_log_reaches_the_limit_of_steps() {
    for version in 4..=6 {
        let mut log = Log::new(version);
        let line = log.line(3_970);

        // These leases hide the last one from a short way.
        let hiding: Vec<_> = (0..130).map(|n| format!("o/{n}")).collect();
        hiding.iter().for_each(|name| _ = log.ask(2, name));
        log.ask(3, "own");
        log.ask(4, &format!("n+{}+own+x", hiding.join("+")));

        let mut passes = Vec::new();
        for id in line.into_iter().rev().take(12) {
            log.end(id);
            passes.push(log.probe(3, "x+y"));
            assert!(log.probe(3, "x"), "the search for a plain name has no limit");
        }
        assert_crosses_limit(&passes);
        log.check("steps");
    }
}

#[test]
fn golden_log_reaches_the_limits_of_a_short_way() {
    let mut log = Log::new(6);
    log.line(4_100);

    let behind_leases = (125..131).map(|count| {
        let hiding: Vec<_> = (0..count).map(|n| format!("o{count}/{n}")).collect();
        hiding.iter().for_each(|name| _ = log.ask(2, name));
        log.ask(3, &format!("own{count}"));
        let waiter = log.ask(4, &format!("n+{}+own{count}+x", hiding.join("+")));
        let passes = log.probe(3, "x+y");
        log.end(waiter);
        passes
    });
    assert_crosses_limit(&behind_leases.collect::<Vec<_>>());

    log.ask(3, "chain/0");
    let behind_waiters = (0..8).map(|link| {
        log.ask(10 + link, &format!("chain/{link}+chain/{}", link + 1));
        let waiter = log.ask(4, &format!("chain/{}+n+x", link + 1));
        let passes = log.probe(3, "x+y");
        log.end(waiter);
        passes
    });
    assert_crosses_limit(&behind_waiters.collect::<Vec<_>>());
    log.check("short_ways");
}

/// Hundreds of requests of all kinds. With many programs, one round of turns has hundreds of searches that fail.
#[test]
fn golden_logs_with_random_requests() {
    for (version, programs, requests) in [(4, 20, 150), (5, 5, 150), (6, 5, 200), (6, 40, 200), (6, 300, 450)]
    {
        let mut log = Log::new(version);
        let all = log.ask(0, "t/");
        (1..=programs).for_each(|program| _ = log.ask(program, &format!("own/{program}")));

        let mut ids = Vec::new();
        for number in 0..requests + 100 {
            let [a, b, c] = [(); 3].map(|()| format!("t/{}/{}", log.below(8), log.below(requests / 12)));
            let text = match log.below(12) {
                0 => a,
                1 => format!("~{a}"),
                2 => format!("{a}|{b}|{c}"),
                3 => format!("~t/{}/", log.below(8)),
                4 => format!("{a}+own/{}", log.below(programs)),
                5 => format!("?{a}+{b}"),
                6..9 => format!("~{a}+{b}+{c}"),
                _ => format!("{a}+{b}"),
            };
            let program = 1 + log.below(programs);
            ids.push(log.ask(program, &text));

            if number == requests {
                log.end(all);
            } else if number > requests {
                let at = log.below(ids.len() as u64);
                log.end(ids.remove(at as usize));
            }
        }
        log.check(&format!("{programs}_programs"));
    }
}
