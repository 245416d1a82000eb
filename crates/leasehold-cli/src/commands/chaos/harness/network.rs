//! A network between hosts, in user space: all their packets pass through a thread of this process. Each link from one host to
//! another has its own conditions. No host is told that a packet was lost. A packet for another network is refused, so that its
//! sender doesn't wait for a timeout.

use std::{
    collections::BTreeMap,
    io,
    net::Ipv4Addr,
    os::fd::OwnedFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{frame, now, service_link::ServiceLink};

/// The gateway of the default route. No host has this address.
pub(super) const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 254);
/// More than the largest frame of a device.
const FRAME_BYTES_MAX: usize = 2_048;
/// If more packets are delayed at the same time, the others are lost.
const DELAYED_PACKETS_MAX: usize = 10_000;
/// After this many packets of one host, the next host has its turn.
const BURST_PACKETS_MAX: usize = 64;
/// How often the thread checks whether the network was dropped, if it has no work.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The conditions of a link in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct LinkConditions {
    pub(super) is_cut: bool,
    /// The share of packets that are lost, from 0 to 1.
    pub(super) loss: f64,
    /// The share of packets that are duplicated, from 0 to 1.
    pub(super) duplication: f64,
    /// Each packet is delayed by a random time between half of this and all of it, so packets are also reordered.
    pub(super) delay: Duration,
}

struct State {
    /// By sender, then by receiver.
    links: Vec<Vec<LinkConditions>>,
    /// By replica. The service is the last host.
    service_links: Vec<ServiceLink>,
    delivered: u64,
    lost: u64,
}

/// See the head of this file. Its thread ends after it is dropped.
pub(crate) struct Network {
    state: Arc<Mutex<State>>,
    ports: Arc<[OwnedFd]>,
}

/// The address of a host.
pub(super) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, host as u8 + 1)
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Network {
    /// Connects the hosts at these ports.
    pub(super) fn connect(ports: Vec<OwnedFd>, seed: u64) -> io::Result<Self> {
        let links = vec![vec![LinkConditions::default(); ports.len()]; ports.len()];
        let service_links = (1..ports.len()).map(|_| ServiceLink::default()).collect();
        let ports: Arc<[OwnedFd]> = ports.into();
        let state = Arc::new(Mutex::new(State { links, service_links, delivered: 0, lost: 0 }));
        let switch = Switch {
            ports: ports.clone(),
            state: state.clone(),
            random: StdRng::seed_from_u64(seed),
            delayed: BTreeMap::new(),
        };
        thread::Builder::new().name("leasehold-net".to_owned()).spawn(|| switch.run())?;
        Ok(Self { state, ports })
    }

    /// Sets the conditions of all links. The closure gets the sender and the receiver.
    pub(super) fn set(&self, conditions: impl Fn(usize, usize) -> LinkConditions) {
        for (from, links) in lock(&self.state).links.iter_mut().enumerate() {
            for (to, link) in links.iter_mut().enumerate() {
                *link = conditions(from, to);
            }
        }
    }

    /// Reads or changes the link between a replica and the service, and delivers the packets that this releases.
    pub(crate) fn service_link<T>(&self, replica: usize, change: impl FnOnce(&mut ServiceLink) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state.service_links[replica]);
        for frame in state.service_links[replica].take_released(now()) {
            state.delivered += 1;
            deliver(&self.ports[state.service_links.len()], &frame);
        }
        result
    }

    /// The numbers of delivered and of lost packets.
    pub(crate) fn packet_counts(&self) -> (u64, u64) {
        let state = lock(&self.state);
        (state.delivered, state.lost)
    }
}

struct Switch {
    ports: Arc<[OwnedFd]>,
    state: Arc<Mutex<State>>,
    random: StdRng,
    /// Receivers and frames, by the time of delivery and a unique number.
    delayed: BTreeMap<(Duration, u64), (usize, Vec<u8>)>,
}

impl Switch {
    fn run(mut self) {
        let mut buffer = [0; FRAME_BYTES_MAX];
        while Arc::strong_count(&self.state) > 1 {
            for from in self.wait_for_senders() {
                for _ in 0..BURST_PACKETS_MAX {
                    let Ok(length) = rustix::io::read(&self.ports[from], &mut buffer[..]) else { break };
                    self.forward(from, &mut buffer[..length]);
                }
            }
            while let Some(due) = self.delayed.first_entry().filter(|next| next.key().0 <= now()) {
                let (to, frame) = due.remove();
                deliver(&self.ports[to], &frame);
            }
        }
    }

    /// Returns without any when a delayed packet is due.
    fn wait_for_senders(&self) -> Vec<usize> {
        let next = self.delayed.first_key_value();
        let timeout = next.map_or(STOP_CHECK_INTERVAL, |((due, _), _)| due.saturating_sub(now()));
        let mut polled: Vec<_> = self.ports.iter().map(|port| PollFd::new(port, PollFlags::IN)).collect();
        // After a signal, no port is ready.
        let _ = poll(&mut polled, Some(&Timespec::try_from(timeout).unwrap_or_default()));
        (0..polled.len()).filter(|&host| !polled[host].revents().is_empty()).collect()
    }

    fn forward(&mut self, from: usize, frame: &mut [u8]) {
        let Some(destination) = frame::destination(frame) else { return };
        let Some(to) = (0..self.ports.len()).find(|&host| address(host) == destination) else {
            return self.refuse(from, destination, frame);
        };
        frame::complete_checksum(frame);
        let mut state = lock(&self.state);
        if !self.passes_service_link(&mut state, from, to, frame) {
            return;
        }
        let link = state.links[from][to];
        let has_no_room = !link.delay.is_zero() && self.delayed.len() >= DELAYED_PACKETS_MAX;
        if link.is_cut || has_no_room || self.random.random_bool(link.loss) {
            state.lost += 1;
            return;
        }
        for _ in 0..1 + usize::from(self.random.random_bool(link.duplication)) {
            state.delivered += 1;
            if link.delay.is_zero() {
                deliver(&self.ports[to], frame);
            } else {
                let due = now() + link.delay.mul_f64(self.random.random_range(0.5..=1.0));
                self.delayed.insert((due, state.delivered), (to, frame.to_vec()));
            }
        }
    }

    fn refuse(&self, from: usize, destination: Ipv4Addr, frame: &[u8]) {
        let is_local = destination.octets()[..3] == ROUTER.octets()[..3]
            || destination.is_multicast()
            || destination.is_broadcast();
        if !is_local && let Some(refusal) = frame::refusal(frame, ROUTER) {
            deliver(&self.ports[from], &refusal);
        }
    }

    fn passes_service_link(&self, state: &mut State, from: usize, to: usize, frame: &[u8]) -> bool {
        let service = state.service_links.len();
        let Some(segment) = frame::segment(frame).filter(|_| (from == service) != (to == service)) else {
            return true;
        };
        if to == service {
            return state.service_links[from].handle_outgoing(segment, frame, now());
        }
        if state.service_links[to].handle_incoming(segment, now()) {
            return true;
        }
        state.lost += 1;
        // Otherwise TCP would repeat the answer.
        for (host, reset) in [to, from].into_iter().zip(frame::resets(frame).into_iter().flatten()) {
            deliver(&self.ports[host], &reset);
        }
        false
    }
}

/// If the device's queue is full, the packet is lost.
fn deliver(port: &OwnedFd, frame: &[u8]) {
    let _ = rustix::io::write(port, frame);
}
