//! Wills in a simulation. The simulation stands in for the kernel, and says when a process has ended.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{EndedWill, Entry};
use crate::{
    runtime::{
        injected_bug::injected,
        lock,
        simulation::{self, ProcessId},
        watch,
    },
    types::{ClusterId, LeaseId, NodeId},
};

#[derive(Default)]
struct Machines {
    wills: BTreeMap<ProcessId, Will>,
    /// The machines that use the folder of another one.
    shared_folders: BTreeMap<usize, usize>,
    /// One for each executor that watches, with its machine.
    watchers: Vec<(usize, watch::Sender<()>)>,
    /// For an injected bug.
    nodes: BTreeMap<LeaseId, NodeId>,
}

#[derive(Default)]
struct Will {
    entries: Vec<Entry>,
    free: Vec<usize>,
    has_ended: bool,
}

impl Machines {
    fn current() -> Option<Arc<Mutex<Self>>> {
        simulation::singleton(Mutex::default)
    }

    fn folder_of(&self, machine: usize) -> usize {
        self.shared_folders.get(&machine).copied().unwrap_or(machine)
    }

    fn wake_watchers(&mut self, machine: usize) {
        self.watchers.retain(|(_, watcher)| watcher.receiver_count() > 0);
        for (watching, watcher) in &self.watchers {
            if self.folder_of(*watching) == self.folder_of(machine) {
                watcher.send_replace(());
            }
        }
    }
}

/// The folder of one process.
pub(crate) struct Folder {
    machines: Arc<Mutex<Machines>>,
    process: ProcessId,
}

pub(crate) struct Slot {
    folder: Folder,
    number: usize,
}

impl Folder {
    /// `None` outside of a simulation.
    pub(super) fn current() -> Option<Self> {
        Some(Self { machines: Machines::current()?, process: simulation::current()?.process() })
    }

    pub(super) fn write(self, entry: Entry) -> Slot {
        let mut machines = lock(&self.machines);
        let will = machines.wills.entry(self.process).or_default();
        let number = will.free.pop().unwrap_or(will.entries.len());
        match will.entries.get_mut(number) {
            Some(old) => *old = entry,
            None => will.entries.push(entry),
        }

        injected!(LivingWillExecuted => machines.wake_watchers(self.process.machine));
        drop(machines);
        Slot { folder: self, number }
    }

    pub(super) fn ended_wills(&self, cluster: ClusterId) -> Vec<EndedWill> {
        let machines = lock(&self.machines);
        let mut ended = Vec::new();
        for (process, will) in &machines.wills {
            let has_ended = will.has_ended;
            injected!(LivingWillExecuted => let has_ended = true);
            if !has_ended || machines.folder_of(process.machine) != machines.folder_of(self.process.machine) {
                continue;
            }

            let of_cluster = will.entries.iter().filter(|entry| entry.cluster == cluster);
            let leases: Vec<_> = of_cluster.map(|entry| entry.lease).collect();
            if !leases.is_empty() {
                ended.push(EndedWill { id: will_id(*process), leases });
            }
        }
        ended
    }

    pub(super) fn remove_entries(&self, wills: &[u128], cluster: ClusterId) {
        for (process, will) in &mut lock(&self.machines).wills {
            if wills.contains(&will_id(*process)) {
                will.entries.retain(|entry| entry.cluster != cluster);
                will.free.clear();
            }
        }
    }

    pub(super) fn watch(&self) -> watch::Receiver<()> {
        let (watcher, changes) = watch::channel(());
        lock(&self.machines).watchers.push((self.process.machine, watcher));
        changes
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(will) = lock(&self.folder.machines).wills.get_mut(&self.folder.process) {
            will.free.push(self.number);
        }
    }
}

fn will_id(process: ProcessId) -> u128 {
    (process.machine as u128) << 32 | u128::from(process.incarnation)
}

/// Frees the lock of the process's will, if it has one.
pub(crate) fn handle_process_end(process: ProcessId) {
    let Some(machines) = Machines::current() else { return };
    let mut machines = lock(&machines);
    if let Some(will) = machines.wills.get_mut(&process) {
        will.has_ended = true;
        machines.wake_watchers(process.machine);
    }
}

/// Lets a machine use the folder of another one.
pub(crate) fn share_folder(machine: usize, with: usize) {
    let Some(machines) = Machines::current() else { return };
    let mut machines = lock(&machines);
    let folder = machines.folder_of(with);
    machines.shared_folders.insert(machine, folder);
}

/// [`WillNamesNode`](crate::runtime::injected_bug::InjectedBug::WillNamesNode): notes the node that has drawn a lease id.
pub(crate) fn note_node(lease: LeaseId, node: NodeId) {
    if let Some(machines) = Machines::current() {
        lock(&machines).nodes.insert(lease, node);
    }
}

/// The node from [`note_node`].
pub(crate) fn node_of(lease: &LeaseId) -> Option<NodeId> {
    lock(&*Machines::current()?).nodes.get(lease).copied()
}
