//! A network between hosts, in user space: all their packets pass through a thread of this process. Each link from one host to
//! another has its own conditions. No host is told that a packet was lost, and a packet for any other address is dropped.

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

use super::{frame, now};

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
    delivered: u64,
    lost: u64,
}

/// See the head of this file. Its thread ends after it is dropped.
pub(crate) struct Network(Arc<Mutex<State>>);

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
        let state = Arc::new(Mutex::new(State { links, delivered: 0, lost: 0 }));
        let switch = Switch {
            ports,
            state: state.clone(),
            random: StdRng::seed_from_u64(seed),
            delayed: BTreeMap::new(),
        };
        thread::Builder::new().name("leasehold-net".to_owned()).spawn(|| switch.run())?;
        Ok(Self(state))
    }

    /// Sets the conditions of all links. The closure gets the sender and the receiver.
    pub(super) fn set(&self, conditions: impl Fn(usize, usize) -> LinkConditions) {
        for (from, links) in lock(&self.0).links.iter_mut().enumerate() {
            for (to, link) in links.iter_mut().enumerate() {
                *link = conditions(from, to);
            }
        }
    }

    /// The numbers of delivered and of lost packets.
    pub(crate) fn packet_counts(&self) -> (u64, u64) {
        let state = lock(&self.0);
        (state.delivered, state.lost)
    }
}

struct Switch {
    ports: Vec<OwnedFd>,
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
                self.deliver(to, &frame);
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
        let destination = frame::destination(frame);
        let Some(to) = (0..self.ports.len()).find(|&host| Some(address(host)) == destination) else { return };
        frame::complete_checksum(frame);
        let mut state = lock(&self.state);
        let link = state.links[from][to];
        let has_no_room = !link.delay.is_zero() && self.delayed.len() >= DELAYED_PACKETS_MAX;
        if link.is_cut || has_no_room || self.random.random_bool(link.loss) {
            state.lost += 1;
            return;
        }
        for _ in 0..1 + usize::from(self.random.random_bool(link.duplication)) {
            state.delivered += 1;
            if link.delay.is_zero() {
                self.deliver(to, frame);
            } else {
                let due = now() + link.delay.mul_f64(self.random.random_range(0.5..=1.0));
                self.delayed.insert((due, state.delivered), (to, frame.to_vec()));
            }
        }
    }

    /// If the device's queue is full, the packet is lost.
    fn deliver(&self, to: usize, frame: &[u8]) {
        let _ = rustix::io::write(&self.ports[to], frame);
    }
}
