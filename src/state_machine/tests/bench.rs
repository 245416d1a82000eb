//! The lease table as `benches/table.rs` uses it (feature `test-support`).

use std::collections::VecDeque;

use bytes::Bytes;

use super::{
    Acquire, AcquireParams, Command, Entry, Event, LeaseIdState, LeaseTable, Owner, SWEEP_VERSION,
    TableLimits,
};
use crate::types::{AgentName, LeaseId, Mode, Name, NameSet, NodeId, Token};

const TERM: u64 = 1;

/// A lease table and its log.
#[derive(Debug)]
pub struct TableBench {
    table: LeaseTable,
    events: Vec<Event>,
    owner: Owner,
    index: u64,
    last_id: u128,
    queued_name: Name,
    /// The lease ids that hold `queued_name` or wait for it, the holder first.
    queue: VecDeque<LeaseId>,
}

impl TableBench {
    /// A table that can grant leases.
    #[must_use]
    pub fn new() -> Self {
        let owner = Owner { agent: AgentName::literal("agent-a"), node: NodeId::from_bits(1) };
        let mut bench = Self {
            // Larger than a cluster's, to show how the costs grow.
            table: LeaseTable::with_limits(TableLimits { leases: usize::MAX, ..TableLimits::default() }),
            events: Vec::new(),
            owner,
            index: 0,
            last_id: 0,
            queued_name: Name::literal("bench/queued"),
            queue: VecDeque::new(),
        };
        bench.apply(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
        bench.apply(Command::SetMemoryBudget { bytes: u64::MAX, seen: 0 });
        bench
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        self.events.clear();
        let entry = Entry { wall_unix_ms: 0, command };
        self.table.apply(self.index, TERM, &entry, &mut self.events);
    }

    fn acquire(&mut self, name: Name) -> LeaseId {
        self.acquire_set(name, None)
    }

    /// Sets belong to another program than plain names.
    fn acquire_set(&mut self, name: Name, set: Option<NameSet>) -> LeaseId {
        let program = set.as_ref().map(|_| AgentName::literal("sets"));
        self.last_id += 1;
        // Distributed over the map like random ids.
        let lease_id =
            LeaseId::from_bits(self.last_id.wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835));
        self.apply(Command::Acquire(Acquire {
            name,
            lease_id,
            params: AcquireParams {
                owner: self.owner.clone(),
                ttl_ms: 10_000,
                wait: true,
                metadata: Bytes::new(),
                seen: self.index,
                mode: Mode::Exclusive,
                lock_delay_ms: 0,
                period_ms: 0,
                retry_failed: false,
                late_ms: 0,
                needs_durable_voters: false,
                unused_lease_id: None,
                slot: None,
                watchdog: Some(false),
                set,
                program,
            }
            .into(),
        }));
        lease_id
    }

    /// Acquires this many names.
    pub fn acquire_names(&mut self, count: usize) {
        for name in (0..count).filter_map(|n| Name::new(format!("bench/held/{n:07}")).ok()) {
            self.acquire(name);
        }
    }

    /// Acquires a name and releases it.
    pub fn acquire_and_release(&mut self) {
        let lease_id = self.acquire(Name::literal("bench/pair"));
        self.apply(Command::Release { lease_id, exit_code: None });
    }

    /// Sends this many acquires for one name: the first gets it, the others queue.
    pub fn fill_queue(&mut self, count: usize) {
        for _ in 0..count {
            let lease_id = self.acquire(self.queued_name.clone());
            self.queue.push_back(lease_id);
        }
    }

    /// Releases the name with the queue, which goes to the next waiter, and joins the queue again.
    pub fn hand_over(&mut self) {
        if let Some(lease_id) = self.queue.pop_front() {
            self.apply(Command::Release { lease_id, exit_code: None });
            self.fill_queue(1);
        }
    }

    /// Lets this many sets wait, each for one of the held names, for a free name and for a free subtree.
    pub fn queue_sets(&mut self, count: usize) {
        self.table.raise_version(SWEEP_VERSION);
        (0..count).for_each(|n| _ = self.queue_set(&format!("bench/held/{n:07}"), n));
    }

    fn queue_set(&mut self, held: &str, n: usize) -> Option<LeaseId> {
        let set = NameSet::all([held, &format!("bench/free/{n}")], [format!("bench/tree/{n}")]).ok()?;
        Some(self.acquire_set(set.first().clone(), Some(set)))
    }

    /// Acquires a name, lets a set wait for it, releases the name, and then the set. True if the set was granted.
    pub fn hand_over_to_set(&mut self) -> bool {
        let lease_id = self.acquire(Name::literal("bench/pair"));
        let Some(set) = self.queue_set("bench/pair", usize::MAX) else { return false };
        self.apply(Command::Release { lease_id, exit_code: None });
        let is_granted = matches!(self.events.last(), Some(Event::Granted { from_queue: true, .. }));
        self.apply(Command::Release { lease_id: set, exit_code: None });
        is_granted
    }

    /// Looks up a lease id, as a renewal does. True if it holds a lease.
    #[must_use]
    pub fn look_up(&self) -> bool {
        self.queue.front().is_some_and(|id| matches!(self.table.state(id), LeaseIdState::Holding(_)))
    }

    /// The table as bytes.
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        self.table.snapshot().to_bytes()
    }

    /// Restores a table from bytes. True if it succeeds.
    #[must_use]
    pub fn restore(bytes: &[u8]) -> bool {
        LeaseTable::restore(bytes).is_ok()
    }
}

impl Default for TableBench {
    fn default() -> Self {
        Self::new()
    }
}
