//! Compares the lease table with its reference model: both apply the same commands, and after each entry they
//! must have given the same answers and show the same state. `random_commands.rs` and the fuzzer (`fuzz.rs`)
//! choose the commands.
//!
//! A bug that table and model share would not be noticed. So three checks look at the table's events alone:
//! every token is larger than all before it (rule L2); no lease id is granted twice (rule L7); a name is
//! granted only while it is free, and each grant ends once (rules L1 and L10).

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "tests and the fuzzer use it: a panic reports the failure"
)]

#[path = "operations.rs"]
mod operations;
#[path = "comparison_of_sweeps.rs"]
mod sweeps;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub(super) use self::operations::{IdChoice, Operation};
use super::{queries::ExpiryTarget, reference_model::ReferenceModel, *};
use crate::{
    codec::FORMAT_VERSION,
    types::{NameSet, NodeId, SetMember},
};

/// "orders.db" sorts between "orders" and the names below it.
const NAMES: [&str; 6] = ["orders", "orders.db", "users", "orders/eu", "orders/eu/7", "orders/us"];

fn agent(n: usize) -> AgentName {
    AgentName::new(format!("agent-{}", n % 4)).unwrap()
}

fn name(n: usize) -> Name {
    Name::new(NAMES[n % NAMES.len()]).unwrap()
}

fn mode_of(n: u8) -> Mode {
    match n {
        0 => Mode::Exclusive,
        1..=3 => Mode::Shared,
        n => Mode::Permits { of: u32::from(n) - 2 },
    }
}

/// The table, its reference model, and everything that was sent to them.
pub(super) struct Comparison {
    table: LeaseTable,
    /// A second table that applies the same log and is never restored from a snapshot.
    replica: LeaseTable,
    /// An earlier snapshot of the second table, and its bytes at that time.
    earlier: Option<(TableSnapshot, Vec<u8>)>,
    model: ReferenceModel,
    index: u64,
    term: u64,
    ids: Vec<LeaseId>,
    sent: Vec<Command>,
    undecided: Option<Acquire>,
    /// For which change the last sweep was due, if it has found nothing.
    settled_at: u64,
    /// The lease ids of acquires with a wrong `seen`. They may be granted twice.
    faulty_ids: BTreeSet<LeaseId>,
    /// Every name that an acquire was sent for.
    names: BTreeSet<Name>,
    last_token: Option<Token>,
    granted: BTreeSet<LeaseId>,
    /// The holders according to the events.
    holders: BTreeMap<LeaseId, (Token, Mode, Vec<SetMember>)>,
    /// The mode of each lease id.
    modes: BTreeMap<LeaseId, Mode>,
    /// The kinds of outcomes and events that have occurred.
    pub(super) kinds: BTreeSet<String>,
}

impl Comparison {
    pub(super) fn new(limits: TableLimits) -> Self {
        Self {
            table: LeaseTable::with_limits(limits),
            replica: LeaseTable::with_limits(limits),
            earlier: None,
            model: ReferenceModel::new(limits),
            index: 0,
            term: 1,
            ids: vec![],
            sent: vec![],
            undecided: None,
            settled_at: 0,
            faulty_ids: BTreeSet::new(),
            names: (0..NAMES.len()).map(name).collect(),
            last_token: None,
            granted: BTreeSet::new(),
            holders: BTreeMap::new(),
            modes: BTreeMap::new(),
            kinds: BTreeSet::new(),
        }
    }

    fn id(&self, choice: IdChoice) -> LeaseId {
        let live: Vec<_> = self.model.leases.iter().map(|lease| lease.id).collect();
        let (from, n) = match choice {
            IdChoice::Live(n) if !live.is_empty() => (&live, n),
            IdChoice::Live(n) | IdChoice::Any(n) => (&self.ids, n),
        };
        // If there is none yet: an id that is never used.
        if from.is_empty() { LeaseId::from_bits(u128::MAX) } else { from[n % from.len()] }
    }

    /// The command of an operation. `None` if nothing reaches the log.
    fn command(&mut self, operation: &Operation) -> Option<Command> {
        let command = match operation {
            Operation::Bootstrap(n) => Command::Bootstrap {
                // Sometimes so high that the tokens run out: with the step 1, or with that of format 7.
                tokens_above: Token::new(match n % 8 {
                    0 => u64::MAX - u64::from(*n / 8 % 6),
                    4 => u64::MAX - 2_048 * u64::from(*n / 8 % 6),
                    _ => 1 << 40,
                }),
                has_no_predecessor: false,
            },
            Operation::Acquire { name: n, agent: a, wait, lag, sent, mode, has_lock_delay, run } => {
                let mode = mode_of(*mode);
                let is_retry = self.ids.len() % 3 == 2;
                let lease_id = LeaseId::of_attempt((self.ids.len() as u128 + 1) << 100, is_retry);
                // Mostly the id that may repeat the run, whichever agent asks.
                let heir = self.table.runs.get(&name(*n)).and_then(|run| run.heir);
                let unused_lease_id = [heir, self.ids.last().copied(), heir, None][self.ids.len() % 4];
                self.ids.push(lease_id);
                let command = Command::Acquire(Acquire {
                    name: name(*n),
                    lease_id,
                    params: AcquireParams {
                        owner: Owner { agent: agent(*a), node: NodeId::from_bits(*a as u64) },
                        ttl_ms: 1_000 + *a as u64,
                        wait: *wait,
                        metadata: Bytes::from(vec![*a as u8; *a]),
                        seen: self.table.applied().saturating_sub(*lag),
                        mode,
                        lock_delay_ms: if *has_lock_delay && mode == Mode::Exclusive { 500 } else { 0 },
                        // The time of ten entries.
                        period_ms: if *run > 0 && mode == Mode::Exclusive { 100 } else { 0 },
                        retry_failed: *run == 2,
                        late_ms: 40 * (*a as u64 % 4),
                        needs_durable_voters: false,
                        unused_lease_id,
                        watchdog: [None, Some(false), Some(true)][*a % 3],
                        slot: None,
                        set: None,
                        program: None,
                    }
                    .into(),
                });
                self.modes.insert(lease_id, mode);
                if !sent {
                    self.sent.push(command);
                    return None;
                }
                command
            }
            &Operation::AcquireSet { names, subtrees, is_any, agent: a, wait, mode, option } => {
                let chosen = |bits: u8| {
                    NAMES
                        .into_iter()
                        .enumerate()
                        .filter(move |(n, _)| bits >> n & 1 == 1)
                        .map(|(_, name)| name)
                };
                let set = if is_any {
                    NameSet::any(chosen(names).rev())
                } else {
                    NameSet::all(chosen(names), chosen(subtrees))
                }
                .ok()?;
                let (run, has_lock_delay) = (u8::from(option == 2), option == 1);
                let plain = Operation::Acquire {
                    name: 0,
                    agent: a,
                    wait,
                    lag: 0,
                    sent: false,
                    mode,
                    has_lock_delay,
                    run,
                };
                self.command(&plain);
                let Some(Command::Acquire(plain)) = self.sent.pop() else { return None };
                let program = (option == 3).then(|| agent(a / 2));
                Command::Acquire(Acquire {
                    name: set.first().clone(),
                    ..plain.with(|rest| AcquireParams { set: set.unless_plain(), program, ..rest })
                })
            }
            Operation::Invalid { like, kind } => self.invalid(*like, *kind)?,
            #[cfg(feature = "test-support")]
            Operation::Encoded(bytes) => self.decoded(bytes)?,
            Operation::Duplicate(n) => self.sent.get(n % self.sent.len().max(1))?.clone(),
            Operation::Release(id) => Command::Release {
                lease_id: self.id(*id),
                exit_code: [None, Some(0), Some(0), Some(1)][self.ids.len() % 4],
            },
            Operation::Cancel(id) => Command::Cancel { lease_id: self.id(*id) },
            Operation::Expire { own_term, targets } => Command::Expire {
                term: if *own_term { self.term } else { self.term + 1 },
                targets: targets
                    .iter()
                    .map(|(id, token)| {
                        let id = self.id(*id);
                        let right = self.model.find(id).and_then(|lease| lease.token);
                        (id, [right, Some(Token::new(1)), None][*token as usize])
                    })
                    .collect(),
                // Also fewer or more than there are targets.
                causes: [ExpiryCause::ProcessEnded, ExpiryCause::Silent].repeat(self.ids.len() % 3),
            },
            Operation::Transfer { from, to, attempt } => Command::Transfer {
                lease_id: self.id(*from),
                to: match to % 2 {
                    0 => TransferTo::First,
                    _ => TransferTo::Agent(agent(*to as usize / 2)),
                },
                attempt: *attempt,
            },
            Operation::Revoke { name: n, holder, successor } => {
                let token = self.model.covering(&name(*n), true).get(*holder).and_then(|lease| lease.token);
                Command::Revoke {
                    name: name(*n),
                    token: token.unwrap_or(Token::new(3)),
                    by: agent(*n),
                    reason: "maintenance".into(),
                    successor: successor.map(agent),
                }
            }
            Operation::EndLockDelay { right_key } => {
                let (_, delay) = self.model.lock_delays.first()?;
                let token = if *right_key { delay.key } else { delay.token };
                Command::Expire {
                    term: self.term,
                    targets: vec![(delay.lease_id, Some(token))],
                    causes: vec![],
                }
            }
            Operation::SetMemoryBudget { kib, lag } => Command::SetMemoryBudget {
                bytes: kib * 1_024,
                seen: self.table.applied().saturating_sub(*lag),
            },
            Operation::WrongGrants(grants) => Command::Grant {
                swept_at: self.index,
                grants: grants.iter().map(|(id, choice)| (self.id(*id), *choice)).collect(),
            },
            Operation::Restore | Operation::Skip | Operation::Sweep { .. } => return None,
        };
        self.sent.push(command.clone());
        Some(command)
    }

    fn invalid(&mut self, like: usize, kind: u8) -> Option<Command> {
        let acquires: Vec<_> = self
            .sent
            .iter()
            .filter_map(|c| if let Command::Acquire(a) = c { Some(a) } else { None })
            .collect();
        let mut acquire = (*acquires.get(like % acquires.len().max(1))?).clone();
        let a = std::sync::Arc::make_mut(&mut acquire.params);
        match kind % 12 {
            0 => a.ttl_ms = 0,
            1 => a.ttl_ms = 86_400_001,
            2 => a.metadata = vec![0; 4097].into(),
            3 => (acquire.name, a.set) = (name(like + 1), None),
            4 => a.owner.agent = agent(like),
            5 => a.mode = Mode::Permits { of: 0 },
            6 => a.mode = Mode::Permits { of: 100_001 },
            7 => (a.mode, a.lock_delay_ms) = (Mode::Shared, 1),
            8 => a.lock_delay_ms = 86_400_001,
            9 => a.period_ms = 31_622_400_001,
            10 => (a.mode, a.lock_delay_ms, a.period_ms) = (Mode::Shared, 0, 1),
            // This one is valid: a retry may come from another node, and waiting makes no difference then.
            _ => (a.owner.node, a.wait) = (NodeId::from_bits(99), !a.wait),
        }
        if kind >= 200 {
            a.seen += u64::from(kind);
            self.faulty_ids.insert(acquire.lease_id);
        }
        Some(Command::Acquire(acquire))
    }

    /// A command from arbitrary bytes. Its lease id counts as faulty, because it was not drawn at random.
    #[cfg(feature = "test-support")]
    fn decoded(&mut self, bytes: &[u8]) -> Option<Command> {
        let bytes = [&[FORMAT_VERSION], bytes].concat();
        let command: Command = crate::codec::decode(&bytes).ok()?;
        if let Some(acquire) = command.acquire() {
            let id = acquire.lease_id;
            // `modes` has one mode for each id.
            if *self.modes.entry(id).or_insert(acquire.mode) != acquire.mode {
                return None;
            }
            self.faulty_ids.insert(id);
            self.names.extend(acquire.names().cloned());
            if !self.ids.contains(&id) {
                self.ids.push(id);
            }
        }
        Some(command)
    }

    /// Starts the log after this index.
    #[cfg(feature = "test-support")]
    pub(super) fn start_at(&mut self, index: u64) {
        self.index = index;
        self.table.skip(index);
        self.replica.skip(index);
    }

    pub(super) fn run(&mut self, operation: &Operation) {
        match operation {
            Operation::Restore => {
                let bytes = self.table.snapshot().to_bytes();
                self.table = LeaseTable::read_with_limits(&mut &*bytes, self.model.limits).unwrap();
                assert_eq!(
                    self.table.snapshot().to_bytes(),
                    bytes,
                    "the snapshot of a restored table differs"
                );
                if let Some((snapshot, bytes)) = self.earlier.take() {
                    assert_eq!(snapshot.to_bytes(), bytes, "the snapshot has changed with the table");
                }
                self.earlier = Some((self.replica.snapshot(), bytes));
            }
            Operation::Skip => {
                self.index += 1;
                self.term += 1;
                self.table.skip(self.index);
                self.replica.skip(self.index);
                // The entry changes the membership: the last member was upgraded.
                let version = (self.model.version + 1).clamp(runs::TICKS_VERSION, FORMAT_VERSION);
                self.table.raise_version(version);
                self.replica.raise_version(version);
                self.model.version = version;
            }
            Operation::Sweep { is_late } => self.sweep(*is_late),
            operation => {
                if let Some(command) = self.command(operation) {
                    self.apply(command);
                }
            }
        }
    }

    /// Applies a command to both tables and to the model, and compares them.
    fn apply(&mut self, command: Command) {
        self.index += 1;
        // Sometimes the clock goes back, because there is another leader.
        let wrong_ms = if self.index % 16 < 3 { 150 } else { 0 };
        let entry = Entry { wall_unix_ms: self.index.saturating_mul(10).saturating_sub(wrong_ms), command };
        let (mut events, mut replica_events, mut model_events) = (vec![], vec![], vec![]);
        let outcome = self.table.apply(self.index, self.term, &entry, &mut events);
        let replica_outcome = self.replica.apply(self.index, self.term, &entry, &mut replica_events);
        let model_outcome = self.model.apply(self.index, self.term, &entry, &mut model_events);
        assert_eq!((&outcome, &events), (&model_outcome, &model_events), "{entry:?}");
        assert_eq!((&outcome, &events), (&replica_outcome, &replica_events), "{entry:?}");
        self.note_kinds(&outcome, &events);
        self.table.check_invariants().unwrap();
        self.compare();
        self.check_sweep_is_due();
        if let Outcome::BehindWaiters(acquire) = outcome {
            self.undecided = Some(*acquire);
        }
        for event in events {
            self.check_event(&event);
        }
    }

    fn note_kinds(&mut self, outcome: &Outcome, events: &[Event]) {
        let mut note = |value: String| {
            // The name of the variant; for a refusal, the name of the error as well.
            let words: Vec<_> = value.split(|c: char| !c.is_alphanumeric()).take(2).collect();
            self.kinds.insert(words[..if words[0] == "Refused" { 2 } else { 1 }].join(" "));
        };
        note(format!("{outcome:?}"));
        events.iter().for_each(|event| note(format!("Event{event:?}")));
        self.model.ended.iter().for_each(|(.., state)| note(format!("Final{state:?}")));
    }

    /// Compares everything that can be queried.
    fn compare(&self) {
        let (table, model) = (&self.table, &self.model);
        assert_eq!(table.applied(), self.index);
        assert_eq!(table.last_token(), model.last_token.map(Token::new));
        assert_eq!(table.horizon(), model.horizon(LeaseId::of_attempt(0, false)));
        let retry = LeaseId::of_attempt(0, true);
        assert_eq!(table.tombstones.horizon_for(&retry), model.horizon(retry));
        let counts = table.counts();
        assert_eq!(counts.leases + counts.waiters, model.leases.len());
        assert_eq!(counts.lock_delays, model.lock_delays.len());
        assert_eq!((table.memory_used(), table.memory_budget()), (model.memory_used(), model.memory_budget));
        assert_eq!(counts.ended_ids, model.ended.len());
        assert_eq!(table.expiry_targets().count(), model.leases.len() + model.lock_delays.len());
        let by_ttl: BTreeSet<_> = table.expiry_targets().map(|(id, target)| (target.ttl_ms, id)).collect();
        assert!(table.ids_by_ttl((0, LeaseId::from_bits(0))).eq(by_ttl));
        for (id, target) in table.expiry_targets() {
            let Some(lease) = model.find(id) else {
                let (_, delay) = model.lock_delays.iter().find(|(_, delay)| delay.lease_id == id).unwrap();
                let expected =
                    ExpiryTarget { token: Some(delay.key), ttl_ms: delay.delay_ms, renewable: false };
                assert_eq!((target, table.expiry_target(&id)), (expected, Some(expected)));
                continue;
            };
            assert_eq!((target.token, target.ttl_ms), (lease.token, lease.ttl_ms));
            assert_eq!(table.expiry_target(&id), Some(target));
        }
        for name in &self.names {
            let holders: Vec<_> =
                table.holders(name).map(|view| (view.info(), view.lease.last_failed_transfer)).collect();
            let expected = model.covering(name, true).into_iter();
            let expected: Vec<_> =
                expected.map(|l| (model.holder_info(name, l), l.last_failed_transfer)).collect();
            assert_eq!(holders, expected);
            assert_eq!(table.lock_delay(name), model.lock_delay_info(name));
            assert_eq!(table.last_run(name), model.last_run(name));
            let waiters: Vec<_> = table.waiters(name).map(|w| (w.lease_id, w.ttl_ms)).collect();
            let expected: Vec<_> = model.covering(name, false).iter().map(|w| (w.id, w.ttl_ms)).collect();
            assert_eq!(waiters, expected);
            self.compare_listings(name.as_str());
        }
        self.compare_listings("orders/");
        // A page can start after any lease.
        let page = |after| -> Vec<_> {
            table.leases("", after).map(|view| (view.name.clone(), view.lease.token)).collect()
        };
        let all = page(None);
        for (at, (name, token)) in all.iter().enumerate() {
            assert_eq!(page(Some((name, *token))), all[at + 1..]);
        }
        for id in &self.ids {
            match (table.state(id), model.find(*id)) {
                (LeaseIdState::Holding(view), Some(lease)) => {
                    assert_eq!(
                        (&view.name, Some(view.lease.token), view.lease.lease_id),
                        (&lease.name, lease.token, *id)
                    );
                    assert_eq!(table.lease(id), Some(view));
                }
                (LeaseIdState::Waiting { name, position }, Some(lease)) => {
                    assert_eq!((name, None, position), (&lease.name, lease.token, model.position(*id)));
                    assert_eq!(table.lease(id), None);
                }
                (LeaseIdState::Ended(state), None) => assert_eq!(Some(state), model.final_state(*id)),
                (LeaseIdState::Unknown, None) => assert_eq!(None, model.final_state(*id)),
                (state, lease) => panic!("{id}: {state:?}, the model has {lease:?}"),
            }
        }
    }

    fn compare_listings(&self, prefix: &str) {
        let mut rows = vec![];
        for lease in &self.model.leases {
            for SetMember { name, is_subtree } in lease.members() {
                let is_above = is_subtree && prefix.starts_with(&format!("{name}/"));
                let name = if is_above { prefix } else { name.as_str() };
                let key = lease.token.map_or(lease.order, Token::get);
                rows.extend(name.starts_with(prefix).then(|| (lease.token.is_none(), name.to_owned(), key)));
            }
        }
        rows.sort();
        let leases =
            self.table.leases(prefix, None).map(|view| (false, view.name.into(), view.lease.token.get()));
        let waiters = self.table.waiters_with_prefix(prefix, None);
        let waiters = waiters.map(|view| (true, view.name.to_string(), view.queued_at_index));
        assert_eq!(leases.chain(waiters).collect::<Vec<_>>(), rows, "{prefix}");
    }

    /// Checks the table's events without the model.
    fn check_event(&mut self, event: &Event) {
        match event {
            Event::Granted { name, lease_id, token, set, .. } => {
                assert!(Some(*token) > self.last_token, "L2: token {token} after {:?}", self.last_token);
                self.last_token = Some(*token);
                let is_first = self.granted.insert(*lease_id);
                assert!(is_first || self.faulty_ids.contains(lease_id), "L7: {lease_id} is granted twice");
                let mode = self.modes[lease_id];
                let set = set.as_ref().filter(|set| !set.is_any());
                let members = set.map_or_else(|| vec![SetMember::plain(name)], |set| set.members().to_vec());
                let path = |member: &SetMember| format!("{}/", member.name);
                let covers = |one: &SetMember, other: &SetMember| {
                    one.name == other.name || one.is_subtree && path(other).starts_with(&path(one))
                };
                let overlaps =
                    |own: &SetMember| members.iter().any(|new| covers(own, new) || covers(new, own));
                let holders: Vec<_> =
                    self.holders.values().filter(|(.., own)| own.iter().any(overlaps)).collect();
                let is_compatible = holders.iter().all(|(_, other, _)| match mode {
                    Mode::Exclusive => false,
                    Mode::Shared => *other == Mode::Shared,
                    Mode::Permits { of } => *other == mode && holders.len() < of as usize,
                });
                assert!(is_compatible, "L1: {members:?} is granted as {mode} while {holders:?} hold it");
                self.holders.insert(*lease_id, (*token, mode, members));
            }
            Event::Ended { name, lease_id, token, .. } => {
                let holder = self.holders.remove(lease_id);
                assert_eq!(holder.map(|(token, ..)| token), Some(*token), "L10: no lease on {name} to end");
            }
            Event::Bootstrapped { tokens_above } => {
                assert_eq!(self.last_token.replace(*tokens_above), None, "L2: bootstrapped twice");
            }
            Event::Queued { .. }
            | Event::LeftQueue { .. }
            | Event::Revoked { .. }
            | Event::LockDelayStarted { .. }
            | Event::LockDelayEnded { .. } => {}
        }
    }

    /// The final checks of a run. Two replicas have equal bytes, although one of them was restored from
    /// snapshots (rule L8). And after everything has ended, duplicates of all commands grant nothing (rule
    /// L7).
    pub(super) fn finish(mut self) {
        assert_eq!(self.table.snapshot().to_bytes(), self.replica.snapshot().to_bytes());
        for lease_id in self.ids.clone() {
            self.apply(Command::Cancel { lease_id });
        }
        assert_eq!(self.table.counts().leases + self.table.counts().waiters, 0);
        for command in self.sent.clone() {
            let is_faulty = command.acquire().is_some_and(|a| self.faulty_ids.contains(&a.lease_id));
            if !is_faulty {
                self.apply(command);
            }
            assert_eq!(self.table.counts().leases, 0, "a duplicate was granted");
        }
    }
}
