//! The programs of simulated workers, and the record of what they own.

use std::{
    cell::{Cell, RefCell},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{Either, select},
};
use leasehold::{
    ClusterHandle, Lease, Token,
    chaos::Sim,
    errors::LossReason,
    shards::{Shard, ShardWorker},
};
use tokio::sync::Notify;

use crate::MS;

pub(super) const GROUP: &str = "orders";
pub(super) const TTL: Duration = Duration::from_secs(2);
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// All workers of the group. They are identified by the order of their starts.
pub(super) struct Workers {
    sim: Sim,
    count: u32,
    workers: RefCell<Vec<Worker>>,
    /// Every shard that a program has worked on.
    tenures: RefCell<Vec<(Owner, Arc<Lease>)>>,
    /// Whether connected workers must keep their leases.
    is_calm: Cell<bool>,
    cut_off: Cell<Option<usize>>,
    fault: RefCell<Option<Fault>>,
    /// When which program has failed.
    failures: RefCell<Vec<(Duration, Owner)>>,
}

/// Whether a program fails at a shard that it gets.
type Fault = Box<dyn Fn(Owner) -> bool>;

#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) is_client: bool,
}

struct Worker {
    machine: usize,
    /// False after it was stopped, or its process has ended.
    is_running: bool,
    stop: Rc<Notify>,
    /// `None` until it has joined.
    handle: Option<Rc<ShardWorker>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Owner {
    pub(super) shard: u32,
    pub(super) worker: usize,
    pub(super) token: Token,
}

/// The state before a change of the workers.
pub(super) struct BeforeChange {
    owners: Vec<Owner>,
    tenures: usize,
}

impl Workers {
    pub(super) fn new(sim: &Sim, count: u32) -> Rc<Self> {
        let (workers, tenures, cut_off, fault, failures) = Default::default();
        let (sim, is_calm) = (sim.clone(), Cell::new(true));
        Rc::new(Self { sim, count, workers, tenures, is_calm, cut_off, fault, failures })
    }

    /// Starts a worker with the machine's agent, or with a client. All clients have the same name.
    pub(super) fn start(self: &Rc<Self>, machine: usize) {
        self.start_as(machine, Kind { is_client: self.sim.random_below(2) == 0 });
    }

    /// Returns the number of the worker.
    pub(super) fn start_as(self: &Rc<Self>, machine: usize, Kind { is_client }: Kind) -> usize {
        let (number, stop) = (self.workers.borrow().len(), Rc::new(Notify::new()));
        self.workers.borrow_mut().push(Worker {
            machine,
            is_running: true,
            stop: stop.clone(),
            handle: None,
        });
        let all = self.clone();
        drop(self.sim.spawn_on(machine, async move {
            if !is_client {
                let agent = all.sim.ready(machine).await;
                return all.program(&agent, number, &stop).await;
            }
            loop {
                if let Ok(client) = all.sim.client(machine, "client").connect().await {
                    all.program(&client, number, &stop).await;
                    return client.close().await;
                }
            }
        }));
        number
    }

    pub(super) fn stop(&self, worker: usize) {
        let worker = &mut self.workers.borrow_mut()[worker];
        worker.is_running = false;
        worker.stop.notify_one();
    }

    /// The process on this machine has ended.
    pub(super) fn forget(&self, machine: usize) {
        self.on(machine).into_iter().for_each(|worker| self.workers.borrow_mut()[worker].is_running = false);
    }

    /// The workers on this machine don't count, until another call.
    pub(super) fn cut_off(&self, machine: Option<usize>) {
        self.cut_off.set(machine);
    }

    pub(super) fn set_calm(&self, is_calm: bool) {
        self.is_calm.set(is_calm);
    }

    /// From now on, programs fail at these shards when they get them. Forgets the earlier failures.
    pub(super) fn fail_at(&self, fault: impl Fn(Owner) -> bool + 'static) {
        *self.fault.borrow_mut() = Some(Box::new(fault));
        self.failures.take();
    }

    pub(super) fn failures(&self) -> Vec<(Duration, Owner)> {
        self.failures.borrow().clone()
    }

    /// The running workers on this machine.
    pub(super) fn on(&self, machine: usize) -> Vec<usize> {
        self.running(|other| other == machine)
    }

    fn connected(&self) -> Vec<usize> {
        self.running(|machine| Some(machine) != self.cut_off.get())
    }

    fn running(&self, is_included: impl Fn(usize) -> bool) -> Vec<usize> {
        let workers = self.workers.borrow();
        (0..workers.len()).filter(|at| workers[*at].is_running && is_included(workers[*at].machine)).collect()
    }

    async fn program(self: &Rc<Self>, cluster: &ClusterHandle, number: usize, stop: &Notify) {
        let request = cluster.shards(GROUP, self.count).ttl(TTL).grace_period(GRACE_PERIOD);
        let worker = Rc::new(request.join().await.unwrap());
        self.workers.borrow_mut()[number].handle = Some(worker.clone());
        let machine = self.workers.borrow()[number].machine;
        let take_shards = async {
            while let Some(shard) = worker.next().await.unwrap() {
                let owner = Owner { shard: shard.index(), worker: number, token: shard.lease().token() };
                self.assert_is_only_owner(owner);
                if self.fault.borrow().as_ref().is_some_and(|fails| fails(owner)) {
                    self.failures.borrow_mut().push((self.sim.now(), owner));
                    // The first poll begins the release.
                    shard.lease().release_with_exit_code(1).now_or_never();
                    continue;
                }
                self.tenures.borrow_mut().push((owner, shard.lease().clone()));
                drop(self.sim.spawn_on(machine, self.clone().work(number, shard)));
            }
        };
        select(pin!(take_shards), pin!(stop.notified())).await;
        worker.leave().await;
    }

    fn assert_is_only_owner(&self, owner: Owner) {
        self.sim.note(format!("{owner:?} starts"));
        let tenures = self.tenures.borrow();
        for (earlier, lease) in tenures.iter().filter(|(earlier, _)| earlier.shard == owner.shard) {
            assert!(lease.check().is_err(), "{owner:?} starts while {earlier:?} works");
            assert!(earlier.token < owner.token, "{owner:?} starts after {earlier:?}");
        }
    }

    /// Works until the recall, and a little longer. Sometimes it never stops.
    async fn work(self: Rc<Self>, worker: usize, shard: Shard) {
        let sim = &self.sim;
        shard.recalled().await;
        let (recalled_at, hangs) = (sim.now(), sim.random_below(8) == 0);
        let rest = if hangs { 10 * TTL } else { sim.random_duration(MS, GRACE_PERIOD / 2) };
        // Not with `guard`: work that it drops keeps the shard from the next owner for the rest of the ttl.
        let (lost, work) = (pin!(shard.lease().lost()), pin!(sim.sleep(rest)));
        let Either::Left((lost, _)) = select(lost, work).await else {
            assert!(!hangs, "the grace period of {shard:?} has not ended");
            return;
        };
        if self.is_calm.get() && Some(self.workers.borrow()[worker].machine) != self.cut_off.get() {
            let took = sim.now() - recalled_at;
            let is_overdue = matches!(lost.reason, LossReason::Revoked { .. }) && took > GRACE_PERIOD - MS;
            assert!(is_overdue, "{took:?} after its recall: {lost}");
        }
    }

    /// The programs whose leases are valid, by shard.
    pub(super) fn owners(&self) -> Vec<Owner> {
        let tenures = self.tenures.borrow();
        let valid = tenures.iter().filter(|(_, lease)| lease.check().is_ok());
        let mut owners: Vec<Owner> = valid.map(|(owner, _)| *owner).collect();
        owners.sort_by_key(|owner| owner.shard);
        owners
    }

    /// The number of shards of each connected worker.
    fn loads(&self, owners: &[Owner]) -> Vec<usize> {
        let load = |worker| owners.iter().filter(|owner| owner.worker == worker).count();
        self.connected().into_iter().map(load).collect()
    }

    /// Whether these workers own all shards evenly.
    pub(super) fn are_served_by(&self, healthy: &[usize]) -> bool {
        let owners = self.owners();
        let loads =
            healthy.iter().map(|worker| owners.iter().filter(|owner| owner.worker == *worker).count());
        loads.clone().sum::<usize>() == self.count as usize
            && loads.clone().max().unwrap() - loads.min().unwrap() <= 1
    }

    /// Whether the connected workers own all shards evenly, and each of them knows all workers and owners.
    fn is_settled(&self) -> bool {
        let (owners, workers) = (self.owners(), self.workers.borrow());
        let loads = self.loads(&owners);
        let id = |worker: usize| workers[worker].handle.as_ref().map(|handle| handle.id());
        let knows_all = |handle: &Rc<ShardWorker>| {
            handle.workers().len() == loads.len()
                && owners.iter().all(|owner| handle.owner(owner.shard).map(|it| it.id) == id(owner.worker))
        };
        loads.iter().sum::<usize>() == self.count as usize
            && loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1
            && self.connected().into_iter().all(|at| workers[at].handle.as_ref().is_some_and(knows_all))
    }

    pub(super) async fn settle(&self, within: Duration) {
        let began = self.sim.now();
        while !self.is_settled() {
            let is_in_time = self.sim.now() - began < within;
            assert!(is_in_time, "not even after {within:?}: {:?} own {:?}", self.connected(), self.owners());
            self.sim.sleep(50 * MS).await;
        }
    }

    pub(super) fn before_change(&self) -> BeforeChange {
        BeforeChange { owners: self.owners(), tenures: self.tenures.borrow().len() }
    }

    /// Waits until the shards are even, and counts how many have started since the change.
    pub(super) async fn assert_fewest_moves(&self, before: BeforeChange, within: Duration) {
        self.settle(within).await;
        let (loads, count) = (self.loads(&before.owners), self.count as usize);
        let (share, extras) = (count / loads.len(), count % loads.len());
        let can_stay = loads.iter().map(|load| share.min(*load)).sum::<usize>()
            + extras.min(loads.iter().filter(|load| **load > share).count());
        let moves = self.tenures.borrow().len() - before.tenures;
        assert_eq!(moves, count - can_stay, "from {:?} to {:?}", before.owners, self.owners());
    }
}
