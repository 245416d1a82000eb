//! [`ChangeList`]: the changes in an answer to a watcher.

use std::{fmt, ops::Deref, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Change;

/// Changes in order, which the watchers of one process can share. It is encoded as a sequence.
#[derive(Clone, Default)]
pub(crate) struct ChangeList {
    all: Arc<[Change]>,
    /// This many of them are not in this list.
    skipped: usize,
}

impl ChangeList {
    /// Those with a larger index.
    pub(crate) fn after(&self, index: u64) -> Self {
        let skipped = self.skipped + self.partition_point(|change| change.index <= index);
        Self { all: self.all.clone(), skipped }
    }

    pub(crate) fn first_mut(&mut self) -> Option<&mut Change> {
        Arc::make_mut(&mut self.all).get_mut(self.skipped)
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<Change> {
        let first = self.all.get(self.skipped)?;
        self.skipped += 1;
        Some(first.clone())
    }
}

impl Deref for ChangeList {
    type Target = [Change];

    #[inline]
    fn deref(&self) -> &[Change] {
        &self.all[self.skipped..]
    }
}

impl From<Vec<Change>> for ChangeList {
    fn from(changes: Vec<Change>) -> Self {
        Self { all: changes.into(), skipped: 0 }
    }
}

impl PartialEq for ChangeList {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for ChangeList {}

impl fmt::Debug for ChangeList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl Serialize for ChangeList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ChangeList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{codec, rpc::ChangeKind, types::Name};

    #[test]
    fn part_of_a_list_has_only_its_own_changes() {
        let kind = ChangeKind::LockDelayEnded { name: Name::literal("a") };
        let change =
            |index| Change { index, time: Default::default(), kind: kind.clone(), set: None, cause: None };
        let all = ChangeList::from([3, 4, 4, 7, 7].map(change).to_vec());

        let mut part = all.after(3).after(4);
        assert_eq!(codec::encode(&part), codec::encode(&vec![change(7), change(7)]));
        assert_eq!([(); 3].map(|()| part.pop_front()), [Some(change(7)), Some(change(7)), None]);
        assert_eq!(all.len(), 5);
    }
}
