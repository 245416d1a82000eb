//! [`Overlaps`]: the leases and waiters that touch some names.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use leasehold::{
    Client,
    errors::ReadError,
    leases::{HolderInfo, LockDelayInfo, Mode, Name, SetInfo, WaiterInfo},
    limits::leases::PAGE_MAX,
    members::NodeId,
};

use super::{
    party::{Note, Party},
    target::{Extent, fold},
};

/// How many names are read at the same time.
const READS_MAX: usize = 32;

/// One name or subtree of a lease or a waiter.
#[derive(Clone)]
pub(crate) struct Row<T> {
    pub(crate) extent: Extent,
    pub(crate) party: Party,
    pub(crate) note: Note,
    pub(crate) is_shared: bool,
    pub(crate) info: T,
}

pub(crate) type Holder = Row<HolderInfo>;
pub(crate) type Waiter = Row<WaiterInfo>;

impl Row<()> {
    fn new(name: &Name, set: Option<&SetInfo>, node: NodeId, metadata: &[u8], mode: Mode) -> Self {
        let subtree = set.and_then(|set| set.subtree.as_ref());
        let extent =
            Extent { name: subtree.unwrap_or(name).as_str().to_owned(), is_subtree: subtree.is_some() };
        let note = Note::parse(metadata);
        Self {
            extent,
            party: Party::new(node, &note.caller),
            note,
            is_shared: mode == Mode::Shared,
            info: (),
        }
    }

    fn with<T>(self, info: T) -> Row<T> {
        Row { extent: self.extent, party: self.party, note: self.note, is_shared: self.is_shared, info }
    }
}

fn holder(name: &Name, info: HolderInfo) -> Holder {
    Row::new(name, info.set.as_ref(), info.node, &info.metadata, info.mode).with(info)
}

fn waiter(name: &Name, info: WaiterInfo) -> Waiter {
    Row::new(name, info.set.as_ref(), info.node, &info.metadata, info.mode).with(info)
}

#[derive(Default)]
pub(crate) struct Overlaps {
    pub(crate) holders: Vec<Holder>,
    /// The earliest is first.
    pub(crate) waiters: Vec<Waiter>,
    pub(crate) lock_delays: Vec<(Name, LockDelayInfo)>,
}

impl Overlaps {
    pub(crate) async fn read(client: &Client, extents: &[Extent]) -> Result<Self, ReadError> {
        let mut all = Self::default();
        for extents in extents.chunks(READS_MAX) {
            let reads: Vec<_> = extents.iter().map(|extent| Self::read_one(client, extent)).collect();
            for one in try_join_all(reads).await? {
                all.holders.extend(one.holders);
                all.waiters.extend(one.waiters);
                all.lock_delays.extend(one.lock_delays);
            }
        }
        all.waiters.sort_by_key(|waiter| (waiter.info.queued_at, waiter.info.position));
        Ok(all)
    }

    async fn read_one(client: &Client, extent: &Extent) -> Result<Self, ReadError> {
        let report = client.inspect(&extent.name).await?;
        let name = report.name;
        let mut found = Self {
            holders: report.holders.into_iter().map(|info| holder(&name, info)).collect(),
            waiters: report.waiters.into_iter().map(|info| waiter(&name, info)).collect(),
            lock_delays: report.lock_delay.into_iter().map(|delay| (name.clone(), delay)).collect(),
        };
        if extent.is_subtree {
            let below = format!("{}/", extent.name);
            found.holders.extend(read_holders(client, &below).await?);
            found.waiters.extend(read_waiters(client, &below).await?);
        }
        Ok(found)
    }
}

/// All leases whose names begin with the prefix. The cluster's memory budget limits them.
pub(crate) async fn read_holders(client: &Client, prefix: &str) -> Result<Vec<Holder>, ReadError> {
    let mut rows: Vec<(Name, HolderInfo)> = Vec::new();
    loop {
        let after = rows.last().map(|(name, info)| (name, info.token));
        let (page, has_more) = client.leases(prefix, after, PAGE_MAX).await?;
        rows.extend(page);
        if !has_more {
            return Ok(rows.into_iter().map(|(name, info)| holder(&name, info)).collect());
        }
    }
}

/// The same for waiters.
pub(crate) async fn read_waiters(client: &Client, prefix: &str) -> Result<Vec<Waiter>, ReadError> {
    let mut rows: Vec<(Name, WaiterInfo)> = Vec::new();
    loop {
        let after = rows.last().map(|(name, info)| (name, info.queued_at));
        let (page, has_more) = client.waiters(prefix, after, PAGE_MAX).await?;
        rows.extend(page);
        if !has_more {
            return Ok(rows.into_iter().map(|(name, info)| waiter(&name, info)).collect());
        }
    }
}

/// One row for each party and file, in the order of the paths. It has the spelling that the party uses.
pub(crate) fn distinct<'a, T>(rows: impl IntoIterator<Item = &'a Row<T>>, prefix: &str) -> Vec<&'a Row<T>> {
    let mut distinct = BTreeMap::new();
    for row in rows {
        let path = row.extent.name.strip_prefix(prefix).unwrap_or(&row.extent.name);
        let folded = fold(path);
        let is_folded = folded == path;
        let kept = distinct.entry((folded, &row.party)).or_insert(row);
        if !is_folded {
            *kept = row;
        }
    }
    distinct.into_values().collect()
}
