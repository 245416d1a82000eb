//! Tests of each rule as a short scenario, and of the limits.

mod diagnosis;
mod jobs;
mod runs;
mod sets;
mod sharing;
mod slots;
mod sweeps;
mod tokens;

use bytes::Bytes;

use super::{outcome::CommandError, queries::TableCounts, *};
use crate::types::{
    NodeId,
    limits::{EXPIRE_MAX, METADATA_BYTES_MAX, REASON_BYTES_MAX},
};

/// A bootstrapped table, its last index, and the events of the last entry.
struct Scenario {
    table: LeaseTable,
    index: u64,
    events: Vec<Event>,
}

/// The tokens of a scenario start above this token.
const FIRST_TOKEN: u64 = 1_000;

fn id(n: u128) -> LeaseId {
    LeaseId::from_bits(n)
}

fn token(n: u64) -> Token {
    Token::new(FIRST_TOKEN + n)
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn owner(text: &str) -> Owner {
    Owner { agent: AgentName::new(text).unwrap(), node: NodeId::from_bits(text.len() as u64) }
}

/// An acquire of "orders" by agent `a<n>`, which waits.
fn acquire(n: u128) -> Acquire {
    let agent = format!("a{n}");
    Acquire::sample("orders", n, &agent).with(|rest| AcquireParams {
        owner: owner(&agent),
        metadata: Bytes::from_static(b"m"),
        ..rest
    })
}

fn transfer(n: u128, to: TransferTo, attempt: u64) -> Command {
    Command::Transfer { lease_id: id(n), to, attempt }
}

fn revoke(token: Token, reason: &str) -> Command {
    Command::Revoke {
        name: name("orders"),
        token,
        by: AgentName::new("operator").unwrap(),
        reason: reason.into(),
        successor: None,
    }
}

fn agent(n: u128) -> AgentName {
    AgentName::new(format!("a{n}")).unwrap()
}

fn revocation(reason: &str) -> Revocation {
    Revocation { by: AgentName::new("operator").unwrap(), reason: reason.into(), successor: None }
}

fn new_holder(n: u128, at: u64) -> NewHolder {
    NewHolder { agent: agent(n), token: token(at) }
}

impl Scenario {
    fn new() -> Self {
        Self::with_limits(TableLimits::default())
    }

    fn with_limits(limits: TableLimits) -> Self {
        let mut scenario = Self { table: LeaseTable::with_limits(limits), index: 0, events: vec![] };
        assert_eq!(
            scenario.apply(Command::Bootstrap {
                tokens_above: Token::new(FIRST_TOKEN),
                has_no_predecessor: false
            }),
            Outcome::Bootstrapped
        );
        scenario
    }

    /// Agent `a1` holds "orders" with token 1, the agents up to `a<n>` wait.
    fn with_queue(n: u128) -> Self {
        let mut scenario = Self::new();
        (1..=n).for_each(|n| _ = scenario.acquire(n));
        scenario
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.apply_at(7, command)
    }

    /// Applies a command that the leader proposed at this time of its wall clock.
    fn apply_at(&mut self, wall_unix_ms: u64, command: Command) -> Outcome {
        self.index += 1;
        self.events.clear();
        let entry = Entry { wall_unix_ms, command };
        let outcome = self.table.apply(self.index, 1, &entry, &mut self.events);
        self.table.check_invariants().unwrap();
        outcome
    }

    fn acquire(&mut self, n: u128) -> Outcome {
        self.apply(Command::Acquire(acquire(n)))
    }

    fn release(&mut self, n: u128) -> Outcome {
        self.apply(Command::Release { lease_id: id(n), exit_code: None })
    }

    fn cancel(&mut self, n: u128) -> Outcome {
        self.apply(Command::Cancel { lease_id: id(n) })
    }

    fn expire(&mut self, targets: &[(u128, Option<u64>)]) -> Outcome {
        let targets = targets.iter().map(|(n, at)| (id(*n), at.map(token))).collect();
        self.apply(Command::Expire { term: 1, targets, causes: vec![] })
    }

    fn holds(&self, n: u128) -> bool {
        self.table.lease(&id(n)).is_some()
    }

    /// The number of this agent's token, if it holds "orders".
    fn token_of(&self, n: u128) -> Option<u64> {
        self.table.lease(&id(n)).map(|view| view.lease.token.get() - FIRST_TOKEN)
    }
}

#[test]
fn release_grants_the_name_to_the_next_waiter_in_the_same_step() {
    let mut scenario = Scenario::with_queue(3);
    assert_eq!(scenario.release(1), Outcome::Released);
    assert_eq!(scenario.token_of(2), Some(2));
    let [
        Event::Ended { reason: EndReason::Released, token: ended, .. },
        Event::Granted { from_queue: true, .. },
    ] = &scenario.events[..]
    else {
        panic!("{:?}", scenario.events)
    };
    assert_eq!(*ended, token(1));
    assert_eq!(scenario.release(1), Outcome::AlreadyEnded { state: FinalState::Released });
    assert!(scenario.events.is_empty());
    assert_eq!(scenario.table.state(&id(3)), LeaseIdState::Waiting { name: &name("orders"), position: 1 });
    scenario.release(2);
    assert_eq!(scenario.token_of(3), Some(3));
    scenario.release(3);
    assert_eq!(scenario.table.counts(), TableCounts { leases: 0, waiters: 0, lock_delays: 0, ended_ids: 3 });
}

#[test]
fn retried_acquire_gets_the_same_answer() {
    let mut scenario = Scenario::with_queue(3);
    assert_eq!(scenario.acquire(1), Outcome::Granted { token: token(1), is_first: false });
    assert_eq!(scenario.acquire(3), Outcome::Queued { position: 2 });
    scenario.cancel(2);
    assert_eq!(scenario.acquire(3), Outcome::Queued { position: 1 });
    scenario.release(1);
    assert_eq!(scenario.acquire(3), Outcome::Granted { token: token(2), is_first: false });
}

#[test]
fn late_duplicate_of_an_ended_acquire_is_never_granted() {
    let mut scenario = Scenario::with_queue(1);
    scenario.release(1);
    assert_eq!(scenario.acquire(1), Outcome::AlreadyEnded { state: FinalState::Released });
    // The cancel or release arrives before the acquire.
    assert_eq!(scenario.cancel(2), Outcome::CancelledInAdvance);
    assert_eq!(scenario.acquire(2), Outcome::AlreadyEnded { state: FinalState::CancelledInAdvance });
    assert_eq!(scenario.release(3), Outcome::CancelledInAdvance);
    assert_eq!(scenario.acquire(3), Outcome::AlreadyEnded { state: FinalState::CancelledInAdvance });
    assert_eq!(scenario.table.counts().leases, 0);
}

#[test]
fn duplicate_of_a_refused_acquire_is_not_granted() {
    let mut scenario = Scenario::with_queue(1);
    let without_waiting = Command::Acquire(acquire(2).with(|rest| AcquireParams { wait: false, ..rest }));
    let Outcome::Held(holder) = scenario.apply(without_waiting.clone()) else { panic!() };
    assert_eq!((holder.agent, holder.token, holder.waiters), (agent(1), token(1), 0));
    assert_eq!(holder.since.timestamp_millis(), 7);
    // The duplicate gets the same answer, until the name is free.
    assert!(matches!(scenario.apply(without_waiting.clone()), Outcome::Held(_)));
    scenario.release(1);
    assert_eq!(scenario.apply(without_waiting), Outcome::AlreadyEnded { state: FinalState::Refused });
    // The holder itself is refused like others if it asks again.
    scenario.acquire(4);
    let again = acquire(5).with(|rest| AcquireParams { wait: false, owner: owner("a4"), ..rest });
    assert!(matches!(scenario.apply(Command::Acquire(again)), Outcome::Held(_)));
}

#[test]
fn acquire_older_than_the_remembered_ids_is_refused() {
    let mut scenario = Scenario::with_limits(TableLimits { ended_ids: 1, ..TableLimits::default() });
    scenario.acquire(1); // index 2
    scenario.release(1); // index 3: ended
    scenario.cancel(2); // index 4: the table forgets 1
    assert_eq!(scenario.table.horizon(), 3);
    assert_eq!(scenario.table.state(&id(1)), LeaseIdState::Unknown);
    // A duplicate of 1 has seen at most index 1.
    let duplicate = acquire(1).with(|rest| AcquireParams { seen: 1, ..rest });
    assert_eq!(scenario.apply(Command::Acquire(duplicate)), Outcome::TooOld { horizon: 3 });
    let slow = acquire(3).with(|rest| AcquireParams { seen: 2, ..rest });
    assert_eq!(scenario.apply(Command::Acquire(slow.clone())), Outcome::TooOld { horizon: 3 });
    let fresh = slow.with(|rest| AcquireParams { seen: 3, ..rest });
    assert_eq!(
        scenario.apply(Command::Acquire(fresh)),
        Outcome::Granted { token: token(2), is_first: false }
    );
}

#[test]
fn acquire_that_claims_to_have_seen_its_own_index_is_refused_for_good() {
    let mut scenario = Scenario::new();
    let invalid = acquire(1).with(|rest| AcquireParams { seen: 2, ..rest });
    let refusal = Outcome::Refused(CommandError::SeenAhead { seen: 2, index: 2 });
    assert_eq!(scenario.apply(Command::Acquire(invalid.clone())), refusal);
    assert_eq!(
        scenario.apply(Command::Acquire(invalid)),
        Outcome::AlreadyEnded { state: FinalState::Refused }
    );
    assert_eq!(
        scenario.apply(Command::Acquire(acquire(2).with(|rest| AcquireParams { seen: 3, ..rest }))),
        Outcome::Granted { token: token(1), is_first: false }
    );
}

#[test]
fn lease_id_in_use_is_refused_to_other_agents_and_for_other_names() {
    let mut scenario = Scenario::with_queue(2);
    for n in [1, 2] {
        let other_name = Acquire { name: name("users"), ..acquire(n) };
        let other_agent = acquire(n).with(|rest| AcquireParams { owner: owner("thief"), ..rest });
        for request in [other_name, other_agent] {
            let outcome = scenario.apply(Command::Acquire(request));
            assert_eq!(outcome, Outcome::Refused(CommandError::LeaseIdTaken));
        }
    }
    let owner = Owner { node: NodeId::from_bits(99), ..owner("a1") };
    let through_other_node = Command::Acquire(acquire(1).with(|rest| AcquireParams { owner, ..rest }));
    assert_eq!(scenario.apply(through_other_node), Outcome::Granted { token: token(1), is_first: false });
}

#[test]
fn expire_needs_the_right_term_lease_id_and_token() {
    let mut scenario = Scenario::with_queue(2);
    let other_term = Command::Expire { term: 0, targets: vec![(id(1), Some(token(1)))], causes: vec![] };
    assert_eq!(scenario.apply(other_term), Outcome::WrongTerm { entry_term: 1 });
    assert_eq!(
        scenario.expire(&[(1, None), (1, Some(2)), (2, Some(1)), (9, Some(1))]),
        Outcome::Expired { count: 0 }
    );
    assert!(scenario.holds(1) && scenario.events.is_empty());
    assert_eq!(scenario.expire(&[(1, Some(1)), (1, Some(1))]), Outcome::Expired { count: 1 });
    assert!(scenario.holds(2));
    // The target is a waiter, but the waiter has become the holder.
    assert_eq!(scenario.expire(&[(2, None)]), Outcome::Expired { count: 0 });
}

#[test]
fn expired_lease_does_not_go_to_a_waiter_that_expires_with_it() {
    let mut scenario = Scenario::with_queue(3);
    assert_eq!(scenario.expire(&[(1, Some(1)), (2, None)]), Outcome::Expired { count: 2 });
    assert!(scenario.holds(3));
    assert_eq!(scenario.table.state(&id(2)), LeaseIdState::Ended(FinalState::Expired));
}

#[test]
fn transfer_grants_the_name_to_the_chosen_waiter() {
    let mut scenario = Scenario::with_queue(4);
    let to = |n| TransferTo::Agent(agent(n));
    assert_eq!(scenario.apply(transfer(1, to(3), 1)), Outcome::Transferred { to: new_holder(3, 2) });
    assert_eq!(scenario.apply(transfer(3, to(4), 1)), Outcome::Transferred { to: new_holder(4, 3) });
    let to_first = || transfer(4, TransferTo::First, 1);
    assert_eq!(scenario.apply(to_first()), Outcome::Transferred { to: new_holder(2, 4) });
    assert_eq!(scenario.apply(to_first()), Outcome::AlreadyEnded { state: FinalState::Transferred });
    assert_eq!(scenario.apply(transfer(9, TransferTo::First, 1)), Outcome::NotHolder);
    // 6 waits for another name.
    scenario.apply(Command::Acquire(Acquire { name: name("users"), ..acquire(5) }));
    scenario.apply(Command::Acquire(Acquire { name: name("users"), ..acquire(6) }));
    assert_eq!(scenario.apply(transfer(6, TransferTo::First, 1)), Outcome::NotHolder);
    assert_eq!(scenario.apply(transfer(2, to(6), 1)), Outcome::NoSuchWaiter);
}

#[test]
fn late_duplicate_of_a_failed_transfer_does_not_end_the_lease() {
    let mut scenario = Scenario::with_queue(1);
    assert_eq!(scenario.apply(transfer(1, TransferTo::First, 2)), Outcome::NoSuchWaiter);
    scenario.acquire(2);
    for attempt in [2, 1, 0] {
        assert_eq!(scenario.apply(transfer(1, TransferTo::First, attempt)), Outcome::NoSuchWaiter);
    }
    assert!(scenario.holds(1));
    let outcome = scenario.apply(transfer(1, TransferTo::First, 3));
    assert_eq!(outcome, Outcome::Transferred { to: new_holder(2, 2) });
}

#[test]
fn revoked_lease_lasts_until_it_is_released_or_expires() {
    let mut scenario = Scenario::with_queue(2);
    assert_eq!(scenario.apply(revoke(token(1), "maintenance")), Outcome::Revoked);
    assert!(matches!(&scenario.events[..], [Event::Revoked { .. }]));
    assert!(scenario.holds(1));
    assert!(!scenario.table.expiry_target(&id(1)).unwrap().renewable);
    assert_eq!(scenario.apply(revoke(token(1), "again")), Outcome::AlreadyRevoked);
    scenario.release(1);
    let Event::Ended { reason, .. } = &scenario.events[0] else { panic!() };
    assert_eq!(*reason, EndReason::Revoked(revocation("maintenance")));
    assert_eq!(scenario.table.state(&id(1)), LeaseIdState::Ended(FinalState::Revoked));
    // A late duplicate doesn't revoke the next lease.
    assert_eq!(scenario.apply(revoke(token(1), "maintenance")), Outcome::NotHeld);
    assert!(scenario.table.expiry_target(&id(2)).unwrap().renewable);
    // If the holder doesn't release it, the lease expires, with the same reason.
    scenario.apply(revoke(token(2), "unreachable"));
    scenario.expire(&[(2, Some(2))]);
    let Event::Ended { reason, .. } = &scenario.events[0] else { panic!() };
    assert_eq!(*reason, EndReason::Revoked(revocation("unreachable")));
}

/// Revokes the lease with this token in favour of an agent.
fn revoke_for(at: u64, successor: AgentName) -> Command {
    let Command::Revoke { name, token, by, reason, .. } = revoke(token(at), "needed elsewhere") else {
        panic!()
    };
    Command::Revoke { name, token, by, reason, successor: Some(successor) }
}

/// The retry has to learn that the transfer succeeded, not that the lease was revoked.
#[test]
fn retried_transfer_of_a_revoked_lease_reports_the_transfer() {
    let mut scenario = Scenario::with_queue(3);
    scenario.apply(revoke_for(1, agent(3)));
    let to_second = || transfer(1, TransferTo::Agent(agent(2)), 1);
    assert_eq!(scenario.apply(to_second()), Outcome::Transferred { to: new_holder(2, 2) });
    assert_eq!(scenario.apply(to_second()), Outcome::AlreadyEnded { state: FinalState::Transferred });
}

#[test]
fn revoked_lease_goes_to_the_chosen_successor() {
    let mut scenario = Scenario::with_queue(4);
    assert_eq!(scenario.apply(revoke_for(1, agent(9))), Outcome::NoSuchWaiter);
    assert!(scenario.table.expiry_target(&id(1)).unwrap().renewable, "nothing has changed");
    assert_eq!(scenario.apply(revoke_for(1, agent(3))), Outcome::Revoked);
    scenario.release(1);
    assert_eq!(scenario.token_of(3), Some(2));
    // If the successor has left the queue, the first waiter gets the name.
    scenario.apply(revoke_for(2, agent(4)));
    scenario.cancel(4);
    scenario.expire(&[(3, Some(2))]);
    assert!(scenario.holds(2));
}

#[test]
fn tokens_increase_over_all_names_and_after_a_second_bootstrap() {
    let mut scenario = Scenario::with_queue(1);
    let users = Acquire { name: name("users"), ..acquire(2) };
    assert_eq!(
        scenario.apply(Command::Acquire(users)),
        Outcome::Granted { token: token(2), is_first: false }
    );
    let bootstrap = Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false };
    assert_eq!(scenario.apply(bootstrap), Outcome::AlreadyBootstrapped);
    scenario.release(1);
    assert_eq!(scenario.acquire(3), Outcome::Granted { token: token(3), is_first: false });
}

#[test]
fn acquire_before_the_bootstrap_is_refused_for_good() {
    let mut scenario = Scenario { table: LeaseTable::new(), index: 0, events: vec![] };
    assert_eq!(scenario.acquire(1), Outcome::Refused(CommandError::NotBootstrapped));
    scenario.apply(Command::Bootstrap { tokens_above: Token::new(FIRST_TOKEN), has_no_predecessor: false });
    assert_eq!(scenario.acquire(1), Outcome::AlreadyEnded { state: FinalState::Refused });
}

#[test]
fn waiters_leave_the_queue_when_the_tokens_run_out() {
    let mut scenario = Scenario { table: LeaseTable::new(), index: 0, events: vec![] };
    scenario.apply(Command::Bootstrap { tokens_above: Token::new(u64::MAX - 1), has_no_predecessor: false });
    (1..=3).for_each(|n| _ = scenario.acquire(n));
    let outcome = scenario.apply(transfer(1, TransferTo::First, 1));
    assert_eq!(outcome, Outcome::Refused(CommandError::OutOfTokens));
    assert!(scenario.holds(1));
    assert_eq!(scenario.release(1), Outcome::Released);
    assert!(matches!(
        &scenario.events[..],
        [
            Event::Ended { .. },
            Event::LeftQueue { reason: FinalState::OutOfTokens, .. },
            Event::LeftQueue { reason: FinalState::OutOfTokens, .. }
        ]
    ));
    assert_eq!(scenario.acquire(4), Outcome::Refused(CommandError::OutOfTokens));
    assert_eq!(scenario.table.counts().waiters, 0);
}

#[test]
fn acquire_is_refused_beyond_its_limits() {
    let mut scenario = Scenario::new();
    for ttl_ms in [0, 86_400_001, u64::MAX] {
        let outcome =
            scenario.apply(Command::Acquire(acquire(1).with(|rest| AcquireParams { ttl_ms, ..rest })));
        assert_eq!(outcome, Outcome::Refused(CommandError::Ttl { ttl_ms }));
    }
    let metadata = Bytes::from(vec![0; METADATA_BYTES_MAX + 1]);
    let outcome =
        scenario.apply(Command::Acquire(acquire(1).with(|rest| AcquireParams { metadata, ..rest })));
    assert_eq!(outcome, Outcome::Refused(CommandError::Metadata { bytes: 4_097 }));
    let metadata = Bytes::from(vec![0; METADATA_BYTES_MAX]);
    let largest = acquire(1).with(|rest| AcquireParams { ttl_ms: 86_400_000, metadata, ..rest });
    assert_eq!(
        scenario.apply(Command::Acquire(largest)),
        Outcome::Granted { token: token(1), is_first: false }
    );
    assert_eq!(
        scenario.apply(Command::Acquire(acquire(2).with(|rest| AcquireParams { ttl_ms: 1, ..rest }))),
        Outcome::Queued { position: 1 }
    );
}

#[test]
fn revoke_and_expire_are_refused_beyond_their_limits() {
    let mut scenario = Scenario::with_queue(1);
    for reason in ["x".repeat(REASON_BYTES_MAX + 1), "a\nb".to_owned(), "a\0b".to_owned()] {
        let refusal = Outcome::Refused(CommandError::Reason { bytes: reason.len() as u64 });
        assert_eq!(scenario.apply(revoke(token(1), &reason)), refusal);
    }
    assert_eq!(scenario.apply(revoke(token(1), &"x".repeat(REASON_BYTES_MAX))), Outcome::Revoked);

    let mut targets = vec![(9, None); EXPIRE_MAX];
    assert_eq!(scenario.expire(&targets), Outcome::Expired { count: 0 });
    targets.push((1, Some(1)));
    assert_eq!(scenario.expire(&targets), Outcome::Refused(CommandError::ExpireTooLong { count: 513 }));
    assert!(scenario.holds(1));
}

#[test]
fn acquire_refused_by_a_full_table_or_queue_is_refused_for_good() {
    let limits = TableLimits { leases: 3, waiters_per_name: 1, ..TableLimits::default() };
    let mut scenario = Scenario::with_limits(limits);
    scenario.acquire(1);
    scenario.acquire(2);
    assert_eq!(scenario.acquire(3), Outcome::Refused(CommandError::QueueFull { max: 1 }));
    let acquire_users = |n| Command::Acquire(Acquire { name: name("users"), ..acquire(n) });
    scenario.apply(acquire_users(4));
    let outcome = scenario.apply(acquire_users(5));
    assert_eq!(outcome, Outcome::Refused(CommandError::TableFull { max: 3 }));
    // Granting the name to a waiter needs no additional room.
    scenario.release(1);
    assert_eq!(scenario.token_of(2), Some(3));
    let holder = scenario.table.holder(&name("orders")).unwrap().info();
    assert_eq!(scenario.acquire(3), Outcome::Held(Box::new(holder)));
    scenario.release(2);
    assert_eq!(scenario.acquire(3), Outcome::AlreadyEnded { state: FinalState::Refused });
}

#[test]
fn each_index_is_applied_once() {
    let mut scenario = Scenario::with_queue(1);
    let release = Entry { wall_unix_ms: 0, command: Command::Release { lease_id: id(1), exit_code: None } };
    for index in [0, 1, 2] {
        let outcome = scenario.table.apply(index, 1, &release, &mut scenario.events);
        assert_eq!(outcome, Outcome::Refused(CommandError::IndexNotAfter { index, applied: 2 }));
    }
    assert!(scenario.holds(1));
    scenario.table.skip(9);
    scenario.table.skip(4);
    assert_eq!(scenario.table.applied(), 9);
}

#[test]
fn leases_are_listed_by_prefix() {
    let mut scenario = Scenario::new();
    for (n, text) in ["b", "a/1", "a/2", "a", "å"].into_iter().enumerate() {
        scenario.apply(Command::Acquire(Acquire { name: name(text), ..acquire(n as u128) }));
    }
    let listed = |prefix| {
        scenario.table.leases(prefix, None).map(|lease| lease.name.as_str().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(listed(""), ["a", "a/1", "a/2", "b", "å"]);
    assert_eq!(listed("a/"), ["a/1", "a/2"]);
    assert_eq!(listed("c"), [""; 0]);
    let free = name("free");
    assert!(scenario.table.holder(&free).is_none() && scenario.table.waiters(&free).next().is_none());
}

/// Found by random commands: the table has forgotten lease id 1, whose expiry started the lock delay. A
/// duplicate of its acquire must not end the delay and get the name.
#[test]
fn lease_id_with_a_lock_delay_is_not_granted_again_after_it_is_forgotten() {
    let mut scenario = Scenario::with_limits(TableLimits { ended_ids: 0, ..TableLimits::default() });
    let delayed =
        Command::Acquire(acquire(1).with(|rest| AcquireParams { lock_delay_ms: 500, seen: 1, ..rest }));
    scenario.apply(delayed.clone());
    scenario.expire(&[(1, Some(1))]);
    assert_eq!(scenario.apply(delayed), Outcome::AlreadyEnded { state: FinalState::Expired });
    assert!(scenario.table.lock_delay(&name("orders")).is_some());
}

#[test]
fn only_acquires_are_refused_beyond_the_memory_budget() {
    let mut scenario = Scenario::new();
    // The name, the agent's name and the metadata of each have 9 bytes.
    let cost = 1_024 + 9;
    let set = |bytes, seen| Command::SetMemoryBudget { bytes, seen };
    assert_eq!(scenario.apply(set(3 * cost, 1)), Outcome::MemoryBudgetSet);
    let delayed = Command::Acquire(acquire(1).with(|rest| AcquireParams { lock_delay_ms: 500, ..rest }));
    assert_eq!(scenario.apply(delayed), Outcome::Granted { token: token(1), is_first: false });
    scenario.apply(Command::Acquire(acquire(2)));
    scenario.apply(Command::Acquire(acquire(3)));
    let used_up = |used, budget| Outcome::Refused(CommandError::MemoryUsedUp { used, budget });
    assert_eq!(scenario.apply(Command::Acquire(acquire(4))), used_up(3 * cost, 3 * cost));
    assert_eq!(
        scenario.apply(Command::Acquire(acquire(1))),
        Outcome::Granted { token: token(1), is_first: false },
        "a retry"
    );

    // Less than what is in use: nothing ends, and everything else goes on.
    assert_eq!(scenario.apply(set(1, 2)), Outcome::MemoryBudgetSet);
    assert_eq!(scenario.table.memory_used(), 3 * cost);
    assert_eq!(scenario.apply(revoke(token(1), "maintenance")), Outcome::Revoked);
    scenario.expire(&[(1, Some(1))]);
    assert!(scenario.table.lock_delay(&name("orders")).is_some());
    // The lock delay has the token 2 as its key.
    scenario.expire(&[(1, Some(2))]);
    assert!(matches!(scenario.apply(transfer(2, TransferTo::First, 1)), Outcome::Transferred { .. }));
    assert_eq!(scenario.table.memory_used(), cost);
    assert_eq!(scenario.apply(Command::Acquire(acquire(5))), used_up(cost, 1));
    scenario.apply(Command::Release { lease_id: id(3), exit_code: None });
    assert_eq!(scenario.table.memory_used(), 0);
}

#[test]
fn late_duplicate_does_not_undo_a_later_change_of_the_memory_budget() {
    let mut scenario = Scenario::new();
    let first = Command::SetMemoryBudget { bytes: 10, seen: scenario.index };
    assert_eq!(scenario.apply(first.clone()), Outcome::MemoryBudgetSet);
    assert_eq!(scenario.apply(first.clone()), Outcome::MemoryBudgetSet, "a retry");
    let second = Command::SetMemoryBudget { bytes: 20, seen: scenario.index };
    assert_eq!(scenario.apply(second), Outcome::MemoryBudgetSet);
    assert_eq!(scenario.apply(first), Outcome::Refused(CommandError::MemoryBudgetChanged));
    assert_eq!(scenario.table.memory_budget(), 20);
}
