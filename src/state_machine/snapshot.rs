//! Encodes a lease table as a snapshot, and restores it.
//!
//! ```text
//! "LHTABLE\n"
//! length (u32, little-endian), record      repeated for each record
//! crc32 of everything before it (u32, little-endian)
//! ```
//!
//! The codec encodes each record, starting with the format version. The order is: the header, the leases by
//! name and token, the lock delays by name, the waiters by name and position, the ended lease ids from the
//! oldest on, the last runs of jobs by name, the leases on sets by token, the waiting sets in order. A record has at most [`SNAPSHOT_RECORDS_MAX`] items, so that none comes near the codec's limit,
//! however large the table is. Equal tables have equal bytes (rule L8).
//!
//! Both directions go record by record: a snapshot is as large as the table, and must not be in memory beside
//! it. [`TableSnapshot`] is the table at one moment. It shares its memory with the table, which copies a name
//! before it changes it. So the table can be written while it changes. Rejected: encoding the whole table first, which
//! takes as much memory again, and stops the state machine.
//!
//! [`LeaseTable::read`] checks everything: checksum, counts and invariants. It allocates no more memory than
//! the size of the input justifies, plus one record.
//!
//! The leases come in the order of their names, and their ids are random. Entering each id into the indexes at once would miss the
//! processor's caches in a large table. So the ids are sorted first. That takes less memory than the deadlines of a leader, which
//! never reads a snapshot.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Read as _, Write},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    BATCHES_VERSION, LeaseLocation, LeaseRecord, LeaseTable, LockDelay, MemoryBudget, NameState,
    ORIGIN_VERSION, Origin, Run, TableLimits, Tombstones, Violation, Waiter,
    memory_budget::entry_memory,
    sets::{SetLease, SetWaiter},
    tombstones::{Tombstone, TombstoneList},
};
use crate::{
    codec::{CodecError, Since, decode, encode},
    types::{
        Name, Token,
        generational_map::GenerationalTree,
        limits::{SNAPSHOT_RECORDS_MAX, SNAPSHOT_SETS_MAX},
    },
};

const MAGIC: &[u8; 8] = b"LHTABLE\n";

/// One record. A record that is written borrows its items from the table, a record that is read owns them.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Record<L = (Name, LeaseRecord), W = (Name, Waiter)> {
    Header(Header),
    Leases(Vec<L>),
    LockDelays(Vec<(Name, LockDelay)>),
    Waiters(Vec<W>),
    EndedIds(Vec<Tombstone>),
    Runs(Vec<(Name, Run)>),
    SetLeases(Vec<Arc<SetLease>>),
    SetWaiters(Vec<Arc<SetWaiter>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) applied: u64,
    pub(super) last_token: Option<Token>,
    pub(super) horizon: u64,
    pub(super) leases: u64,
    pub(super) lock_delays: u64,
    pub(super) waiters: u64,
    pub(super) ended_ids: u64,
    pub(super) runs: u64,
    pub(super) memory_budget: MemoryBudget,
    pub(super) version: u8,
    #[serde(with = "Since::<BATCHES_VERSION>")]
    pub(super) horizon_of_retries: u64,
    #[serde(with = "Since::<ORIGIN_VERSION>")]
    pub(super) origin: Origin,
}

/// Why bytes are not the snapshot of a lease table.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("this is not a snapshot of a lease table; get the snapshot from another member")]
    NotASnapshot,
    #[error(
        "the snapshot of the lease table is damaged: its checksum is {computed:08x} instead of {stored:08x}; get the snapshot from another member"
    )]
    Checksum { stored: u32, computed: u32 },
    #[error("the snapshot of the lease table is cut off; get the snapshot from another member")]
    CutOff,
    #[error("a record in the snapshot of the lease table can't be decoded: {0}")]
    Record(CodecError),
    #[error(
        "the snapshot of the lease table contradicts itself: {detail}; get the snapshot from another member"
    )]
    Contradiction { detail: String },
    #[error("the snapshot of the lease table is invalid: {0}; get the snapshot from another member")]
    Invalid(#[from] Violation),
    #[error("the snapshot of the lease table can't be read: {0}")]
    Io(String),
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::CutOff } else { Self::Io(error.to_string()) }
    }
}

type BorrowedRecord<'a> = Record<(&'a Name, &'a LeaseRecord), (&'a Name, &'a Waiter)>;

/// A lease table as it was at one moment.
#[derive(Debug)]
pub(crate) struct TableSnapshot {
    header: Header,
    names: GenerationalTree<Name, Arc<NameState>>,
    tombstones: TombstoneList,
    runs: BTreeMap<Name, Run>,
    set_leases: Vec<Arc<SetLease>>,
    set_waiters: Vec<Arc<SetWaiter>>,
}

impl TableSnapshot {
    /// Writes the table record by record.
    ///
    /// # Errors
    /// Those of `output`.
    pub(crate) fn write(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut writer = RecordWriter { output, hasher: crc32fast::Hasher::new() };
        writer.write_bytes(MAGIC)?;
        writer.write_record(&BorrowedRecord::Header(self.header.clone()))?;
        let names = || self.names.iter();
        let leases = names().flat_map(|(name, state)| state.holders.iter().map(move |lease| (name, lease)));
        writer.write_records(leases, BorrowedRecord::Leases)?;
        let lock_delays =
            names().filter_map(|(name, state)| Some((name.clone(), (**state.lock_delay.as_ref()?).clone())));
        writer.write_records(lock_delays, BorrowedRecord::LockDelays)?;
        let waiters = names().flat_map(|(name, state)| state.queue.iter().map(move |waiter| (name, waiter)));
        writer.write_records(waiters, BorrowedRecord::Waiters)?;
        writer.write_records(self.tombstones.iter(), BorrowedRecord::EndedIds)?;
        let runs = self.runs.iter().map(|(name, run)| (name.clone(), run.clone()));
        writer.write_records(runs, BorrowedRecord::Runs)?;
        for leases in self.set_leases.chunks(SNAPSHOT_SETS_MAX) {
            writer.write_record(&BorrowedRecord::SetLeases(leases.to_vec()))?;
        }
        for waiters in self.set_waiters.chunks(SNAPSHOT_SETS_MAX) {
            writer.write_record(&BorrowedRecord::SetWaiters(waiters.to_vec()))?;
        }
        let checksum = writer.hasher.finalize();
        writer.output.write_all(&checksum.to_le_bytes())
    }

    /// The whole snapshot in memory.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        // Writing to memory can't fail.
        let _ = self.write(&mut bytes);
        bytes
    }
}

impl LeaseTable {
    /// The table as it is now. Takes a few milliseconds for 100,000 leases.
    pub(crate) fn snapshot(&self) -> TableSnapshot {
        let counts = self.counts();
        let header = Header {
            applied: self.applied,
            last_token: self.last_token,
            horizon: self.tombstones.horizon(),
            leases: counts.leases as u64,
            lock_delays: counts.lock_delays as u64,
            waiters: counts.waiters as u64,
            ended_ids: counts.ended_ids as u64,
            runs: self.runs.len() as u64,
            memory_budget: self.memory_budget,
            version: self.version,
            horizon_of_retries: self.tombstones.horizon_of_retries(),
            origin: self.origin,
        };
        TableSnapshot {
            header,
            names: self.names.clone(),
            tombstones: self.tombstones.list(),
            runs: self.runs.clone(),
            set_leases: self.sets.leases.values().cloned().collect(),
            set_waiters: self.sets.waiters.values().cloned().collect(),
        }
    }

    /// Reads what [`TableSnapshot::write`] wrote.
    ///
    /// # Errors
    /// [`SnapshotError`] if the bytes are damaged, or are not a table that a log can lead to.
    pub(crate) fn read(input: &mut dyn BufRead) -> Result<Self, SnapshotError> {
        Self::read_with_limits(input, TableLimits::default())
    }

    pub(super) fn read_with_limits(
        input: &mut dyn BufRead,
        limits: TableLimits,
    ) -> Result<Self, SnapshotError> {
        let mut records = RecordReader::new(input)?;
        let Some(Record::Header(header)) = records.next()? else {
            return Err(contradiction("the first record is not a header"));
        };
        let mut table = Self {
            applied: header.applied,
            version: header.version,
            last_token: header.last_token,
            origin: header.origin,
            tombstones: Tombstones::with_horizon(limits.ended_ids, header.horizon),
            memory_budget: header.memory_budget,
            limits,
            ..Self::default()
        };
        if header.version >= BATCHES_VERSION {
            table.tombstones.split_off_retries(header.horizon_of_retries);
        }
        while let Some(record) = records.next()? {
            match record {
                Record::Header(_) => return Err(contradiction("there are two headers")),
                Record::Leases(leases) => {
                    for (name, lease) in leases {
                        table.restore_lease(name, lease)?;
                    }
                }
                Record::LockDelays(lock_delays) => {
                    for (name, lock_delay) in lock_delays {
                        table.restore_lock_delay(name, lock_delay)?;
                    }
                }
                Record::Waiters(waiters) => {
                    for (name, waiter) in waiters {
                        table.restore_waiter(&name, waiter)?;
                    }
                }
                Record::EndedIds(ended) => {
                    for (index, id, state) in ended {
                        if table.tombstones.get(&id).is_none() {
                            table.tombstones.insert(index, id, state);
                        }
                    }
                }
                Record::SetLeases(leases) => {
                    leases
                        .into_iter()
                        .try_for_each(|held| table.restore_set_lease(Arc::unwrap_or_clone(held)))?;
                }
                Record::SetWaiters(waiters) => {
                    waiters
                        .into_iter()
                        .try_for_each(|one| table.restore_set_waiter(Arc::unwrap_or_clone(one)))?;
                }
                Record::Runs(runs) => {
                    for (name, run) in runs {
                        table.usage.add_run();
                        if table.runs.insert(name.clone(), run).is_some() {
                            return Err(contradiction(format!("the last run of {name} appears twice")));
                        }
                    }
                }
            }
        }
        table.index_holders()?;

        let counts = table.counts();
        for (what, expected, found) in [
            ("leases", header.leases, counts.leases),
            ("lock delays", header.lock_delays, counts.lock_delays),
            ("waiters", header.waiters, counts.waiters),
            ("ended lease ids", header.ended_ids, counts.ended_ids),
            ("runs", header.runs, table.runs.len()),
        ] {
            if expected != found as u64 {
                return Err(contradiction(format!("the header says {expected} {what}, there are {found}")));
            }
        }
        table.ask_for_sweep();
        table.check_invariants()?;
        Ok(table)
    }

    /// The lease is not found by its id before [`index_holders`](Self::index_holders).
    fn restore_lease(&mut self, name: Name, mut lease: LeaseRecord) -> Result<(), SnapshotError> {
        let (id, token) = (lease.lease_id, lease.token);
        lease.owner = self.usage.add(&name, &lease.owner, lease.extra_bytes());
        self.index_program(|index| index.add_lease(&lease));
        if lease.options.period_ms > 0 {
            self.usage.add_run();
            self.running_jobs.insert(name.clone(), ());
        }
        let holders = &mut Arc::make_mut(self.names.promote().entry(name).or_default()).holders;
        if holders.iter().next_back().is_some_and(|last| last.token >= token) {
            return Err(contradiction(format!("the lease {id} is not in the order of the tokens")));
        }
        holders.insert(lease);
        Ok(())
    }

    /// Enters the holders of all plain names into the indexes, in the order of their ids.
    fn index_holders(&mut self) -> Result<(), SnapshotError> {
        let mut holders = Vec::with_capacity(self.names.values().map(|state| state.holders.len()).sum());
        for (name, state) in self.names.iter() {
            for lease in state.holders.iter() {
                holders.push((lease.lease_id, name.clone(), lease.token, lease.ttl_ms));
            }
        }
        holders.sort_unstable_by_key(|(id, ..)| *id);

        for (id, name, token, ttl_ms) in holders {
            self.by_ttl.restore(ttl_ms, id);
            if self.locations.promote().insert(id, LeaseLocation::Holder(name, token)).is_some() {
                return Err(contradiction(format!("the lease id {id} appears twice")));
            }
        }
        Ok(())
    }

    fn restore_lock_delay(&mut self, name: Name, lock_delay: LockDelay) -> Result<(), SnapshotError> {
        let id = lock_delay.lease_id;
        self.usage.memory += entry_memory(&name, &lock_delay.owner.agent, 0);
        self.by_ttl.insert(lock_delay.delay_ms, id);
        let id_appears_twice = self.lock_delays.insert(id, name.clone()).is_some();
        let state = Arc::make_mut(self.names.promote().entry(name).or_default());
        if id_appears_twice || state.lock_delay.replace(Box::new(lock_delay)).is_some() {
            return Err(contradiction(format!("the lock delay of {id}, or its name, appears twice")));
        }
        Ok(())
    }

    fn restore_waiter(&mut self, name: &Name, mut waiter: Waiter) -> Result<(), SnapshotError> {
        let id = waiter.lease_id;
        waiter.owner = self.usage.add(name, &waiter.owner, waiter.extra_bytes());
        if waiter.options.period_ms > 0 {
            self.usage.add_run();
        }
        let shared = self.names.get_key_value(name).map_or(name, |(name, _)| name).clone();
        if !self.enqueue(shared, waiter) {
            return Err(contradiction(format!("the lease id {id} appears twice")));
        }
        Ok(())
    }

    fn restore_set_lease(&mut self, mut held: SetLease) -> Result<(), SnapshotError> {
        let lease = &mut held.lease;
        let is_in_order = self.sets.leases.last_key_value().is_none_or(|(last, _)| *last < lease.token.get());
        if !is_in_order || self.locations.get(&lease.lease_id).is_some() {
            return Err(contradiction(format!(
                "the lease {} appears twice, or out of order",
                lease.lease_id
            )));
        }
        lease.owner = self.usage.add_set(&held.set, &lease.owner, lease.extra_bytes());
        self.insert_set_lease(held);
        Ok(())
    }

    fn restore_set_waiter(&mut self, mut waiting: SetWaiter) -> Result<(), SnapshotError> {
        let waiter = &mut waiting.waiter;
        let is_in_order =
            self.sets.waiters.last_key_value().is_none_or(|(last, _)| *last < waiter.queued_at_index);
        if !is_in_order || self.locations.get(&waiter.lease_id).is_some() {
            return Err(contradiction(format!(
                "the waiter {} appears twice, or out of order",
                waiter.lease_id
            )));
        }
        waiter.owner = self.usage.add_set(&waiting.set, &waiter.owner, waiter.extra_bytes());
        self.insert_set_waiter(waiting);
        Ok(())
    }
}

fn contradiction(detail: impl Into<String>) -> SnapshotError {
    SnapshotError::Contradiction { detail: detail.into() }
}

/// Writes the records of a snapshot.
struct RecordWriter<'a> {
    output: &'a mut dyn Write,
    hasher: crc32fast::Hasher,
}

impl RecordWriter<'_> {
    fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.output.write_all(bytes)
    }

    fn write_record(&mut self, record: &BorrowedRecord<'_>) -> io::Result<()> {
        let record = encode(record);
        // A record has at most `SNAPSHOT_RECORDS_MAX` items of a few KiB: far below 4 GiB, as `types/limits.rs`
        // asserts.
        self.write_bytes(&(record.len() as u32).to_le_bytes())?;
        self.write_bytes(&record)
    }

    /// Writes these items in as many records as necessary.
    fn write_records<'a, T>(
        &mut self,
        mut items: impl Iterator<Item = T>,
        record: impl Fn(Vec<T>) -> BorrowedRecord<'a>,
    ) -> io::Result<()> {
        loop {
            let next: Vec<T> = items.by_ref().take(SNAPSHOT_RECORDS_MAX).collect();
            if next.is_empty() {
                return Ok(());
            }
            self.write_record(&record(next))?;
        }
    }
}

/// Reads the records of a snapshot.
struct RecordReader<'a> {
    input: &'a mut dyn BufRead,
    hasher: crc32fast::Hasher,
}

impl<'a> RecordReader<'a> {
    fn new(input: &'a mut dyn BufRead) -> Result<Self, SnapshotError> {
        let mut reader = Self { input, hasher: crc32fast::Hasher::new() };
        match reader.read_bytes(MAGIC.len()) {
            Ok(magic) if magic == MAGIC => Ok(reader),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error.into()),
            _ => Err(SnapshotError::NotASnapshot),
        }
    }

    /// Reads this many bytes. Doesn't allocate memory for missing ones.
    fn read_bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        (&mut *self.input).take(count as u64).read_to_end(&mut bytes)?;
        self.hasher.update(&bytes);
        if bytes.len() < count { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(bytes) }
    }

    /// The next record. `None` at the end, if the checksum is right.
    fn next(&mut self) -> Result<Option<Record>, SnapshotError> {
        let mut number = [0; 4];
        self.input.read_exact(&mut number)?;
        // The last four bytes are the checksum, and all others of this kind are the length of a record.
        if self.input.fill_buf()?.is_empty() {
            let (stored, computed) = (u32::from_le_bytes(number), self.hasher.clone().finalize());
            return if stored == computed {
                Ok(None)
            } else {
                Err(SnapshotError::Checksum { stored, computed })
            };
        }
        self.hasher.update(&number);
        let record = self.read_bytes(u32::from_le_bytes(number) as usize)?;
        decode(&record).map(Some).map_err(SnapshotError::Record)
    }
}
