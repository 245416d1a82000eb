//! [`WaitingWatches`]: the watches that have read all recent events, by their names and prefixes.
//!
//! An event wakes only those that may see it. So a watch of other names costs nothing while entries are applied.

use std::{collections::BTreeMap, ops::Bound};

use tokio::sync::oneshot;

use crate::{rpc::Filter, state_machine::Event};

/// The watches of each name or prefix, by their numbers. Each gets the index of the first entry that it must read.
type Watches = BTreeMap<Vec<u8>, BTreeMap<u64, oneshot::Sender<u64>>>;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct WaitingWatches {
    of_names: Watches,
    of_prefixes: Watches,
    last_number: u64,
}

impl WaitingWatches {
    /// Adds a watch until it is woken or [removed](Self::remove). Returns its number, and what wakes it.
    pub(super) fn add(&mut self, filter: &Filter) -> (u64, oneshot::Receiver<u64>) {
        self.last_number += 1;
        let (number, (sender, receiver)) = (self.last_number, oneshot::channel());
        let (watches, text) = self.place(filter);
        watches.entry(text.to_vec()).or_default().insert(number, sender);
        (number, receiver)
    }

    pub(super) fn remove(&mut self, filter: &Filter, number: u64) {
        let (watches, text) = self.place(filter);
        if let Some(same) = watches.get_mut(text) {
            same.remove(&number);
            if same.is_empty() {
                watches.remove(text);
            }
        }
    }

    fn place<'a>(&mut self, filter: &'a Filter) -> (&mut Watches, &'a [u8]) {
        match filter {
            Filter::Name(name) => (&mut self.of_names, name.as_str().as_bytes()),
            Filter::Prefix(prefix) => (&mut self.of_prefixes, prefix.as_bytes()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.of_names.is_empty() && self.of_prefixes.is_empty()
    }

    /// Wakes the watches that may see this event of the entry with this index.
    pub(super) fn wake_for(&mut self, index: u64, event: &Event) {
        for (name, set) in event.names() {
            self.wake_matches(index, name.as_str().as_bytes(), set.is_some_and(|set| set.subtree.is_some()));
        }
    }

    /// Wakes all, because the events of the entry with this index, and perhaps of earlier ones, are unknown.
    pub(super) fn wake_all(&mut self, index: u64) {
        for watches in [&mut self.of_names, &mut self.of_prefixes] {
            std::mem::take(watches).into_values().for_each(|same| wake(same, index));
        }
    }

    /// Wakes the watches whose filter [matches](Filter::matches).
    fn wake_matches(&mut self, index: u64, name: &[u8], is_subtree: bool) {
        wake(self.of_names.remove(name).unwrap_or_default(), index);
        // No prefix of the name is longer than what it has in common with the last text up to it.
        let mut rest = name;
        while let Some((text, _)) =
            self.of_prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back()
        {
            rest = &rest[..text.iter().zip(rest).take_while(|(one, other)| one == other).count()];
            wake(self.of_prefixes.remove(rest).unwrap_or_default(), index);
        }
        if is_subtree {
            let [first, end] = [b'/', b'/' + 1].map(|last| [name, &[last]].concat());
            for watches in [&mut self.of_names, &mut self.of_prefixes] {
                let below =
                    Vec::from_iter(watches.range(first.clone()..end.clone()).map(|(text, _)| text.clone()));
                below.iter().filter_map(|text| watches.remove(text)).for_each(|same| wake(same, index));
            }
        }
    }
}

fn wake(watches: BTreeMap<u64, oneshot::Sender<u64>>, index: u64) {
    for watch in watches.into_values() {
        let _ = watch.send(index);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::types::Name;

    fn filter(text: &str, is_prefix: bool) -> Filter {
        match Name::new(text) {
            Ok(name) if !is_prefix => Filter::Name(name),
            _ => Filter::Prefix(text.to_owned()),
        }
    }

    proptest! {
        #[test]
        fn change_wakes_exactly_the_watches_whose_filter_matches(
            filters in vec(("[a./0]{0,4}", any::<bool>()), 0..40),
            name in "[a./0]{1,4}",
            is_subtree: bool,
        ) {
            let mut waiting = WaitingWatches::default();
            let filters = filters.iter().map(|(text, is_prefix)| filter(text, *is_prefix));
            let watches = Vec::from_iter(filters.map(|filter| (waiting.add(&filter), filter)));
            waiting.wake_matches(7, name.as_bytes(), is_subtree);
            for ((number, mut woken), filter) in watches {
                prop_assert_eq!(woken.try_recv().ok(), filter.matches(name.as_bytes(), is_subtree).then_some(7));
                waiting.remove(&filter, number);
            }
            prop_assert!(waiting.of_names.is_empty() && waiting.of_prefixes.is_empty());
        }
    }
}
