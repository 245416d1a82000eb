//! Runs the commands of the replicas, injects faults, and repairs them. The state of each link and command follows from all faults
//! that are active, so the end of one fault never repairs another.

use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    process::{Command, ExitStatus},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use rustix::process::Signal;

use super::{
    fault::{Fault, Kind, Role},
    hosts::Hosts,
    network::LinkConditions,
    now,
    process::Process,
    schedule::{PlannedFault, Target},
    service_link::ServiceLink,
};

/// The time between SIGTERM and SIGKILL, as in Docker.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the command for each start on a replica.
pub(crate) type Launcher = Box<dyn FnMut(usize, Role) -> io::Result<Command>>;

/// The replicas that fit each [`Target`]. If none does, a fault hits any replica.
#[derive(Default)]
pub(crate) struct Targets {
    pub(crate) holders: Vec<usize>,
    pub(crate) leader: Option<usize>,
}

pub(crate) enum Event {
    Injected(Fault),
    Repaired(Fault),
    Started(usize, Role),
    /// A command has ended by itself. A later step starts it again.
    Exited(usize, Role, ExitStatus),
    /// A command was killed, because it hasn't ended after SIGTERM.
    StopTimedOut(usize, Role),
    /// The descendants of a command were killed, because SIGTERM has ended it before it could stop them.
    OrphansKilled(usize, Role),
}

pub(crate) struct Injector {
    slots: Vec<Slot>,
    pub(crate) hosts: Hosts,
    launcher: Launcher,
    /// Each with the time of its start.
    planned: Vec<(Duration, PlannedFault)>,
    /// Each with the time of its end.
    active: Vec<(Duration, Fault)>,
}

/// The place of one command on one replica.
struct Slot {
    host: usize,
    role: Role,
    process: Option<Process>,
    is_paused: bool,
    /// After SIGTERM.
    kill_at: Option<Duration>,
    /// Whether it runs when no fault keeps it down.
    is_wanted: bool,
    /// After it has ended by itself.
    restart_at: Option<Duration>,
}

impl Injector {
    /// Each replica has a command for each of these roles. None runs yet.
    pub(crate) fn new(hosts: Hosts, roles: &[Role], launcher: Launcher) -> Self {
        let slot = |host, role| Slot {
            host,
            role,
            process: None,
            is_paused: false,
            kill_at: None,
            is_wanted: false,
            restart_at: None,
        };
        let slots = roles.iter().flat_map(|&role| (0..hosts.replicas()).map(move |host| slot(host, role)));
        Self { slots: slots.collect(), hosts, launcher, planned: Vec::new(), active: Vec::new() }
    }

    /// Begins a round now.
    pub(crate) fn add_round(&mut self, round: Vec<PlannedFault>) {
        let now = now();
        self.planned.extend(round.into_iter().map(|fault| (now + fault.start, fault)));
    }

    /// Whether all faults are over, the started commands run, and the retired ones have ended.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_settled = |slot: &Slot| match &slot.process {
            // Commands that keep ending may never run all at once.
            _ if slot.is_wanted && slot.restart_at.is_some() => true,
            Some(process) => !process.is_killed() && slot.kill_at.is_none(),
            None => !slot.is_wanted,
        };
        self.planned.is_empty() && self.active.is_empty() && self.slots.iter().all(is_settled)
    }

    /// Lets the next step start the commands with this role.
    pub(crate) fn start(&mut self, role: Role) {
        self.slots.iter_mut().filter(|slot| slot.role == role).for_each(|slot| slot.is_wanted = true);
    }

    /// Stops the commands with this role for good.
    pub(crate) fn retire(&mut self, role: Role) {
        for slot in self.slots.iter_mut().filter(|slot| slot.role == role) {
            slot.is_wanted = false;
            slot.stop();
        }
    }

    /// Delays the next start of a command that has ended by itself.
    pub(crate) fn delay_restart(&mut self, host: usize, role: Role, delay: Duration) {
        for slot in self.slots.iter_mut().filter(|slot| slot.host == host && slot.role == role) {
            slot.restart_at = Some(now() + delay);
        }
    }

    /// Ends the active faults now, without an event.
    pub(crate) fn repair_all(&mut self) {
        self.active.clear();
        self.apply_active_faults();
    }

    /// Kills all commands for good, and lets the ends of their connections reach the service.
    pub(crate) fn abort(&mut self) {
        self.slots.clear();
        (0..self.hosts.replicas()).for_each(|host| self.hosts.network.service_link(host, ServiceLink::open));
    }

    /// Does what is due. Call it every few milliseconds.
    ///
    /// # Errors
    /// A command can't be started.
    pub(crate) fn step(&mut self, targets: &Targets) -> io::Result<Vec<Event>> {
        let now = now();
        let over = self.active.extract_if(.., |(end, _)| *end <= now);
        let mut events: Vec<Event> = over.map(|(_, fault)| Event::Repaired(fault)).collect();
        if !events.is_empty() {
            self.apply_active_faults();
        }
        for slot in &mut self.slots {
            let mut faults = self.active.iter().map(|(_, fault)| fault);
            if slot.process.is_some() {
                events.extend(slot.watch(now));
            } else if slot.is_wanted
                && slot.restart_at.is_none_or(|at| at <= now)
                && !faults.any(|fault| fault.kind.is_of_process() && fault.hits(slot.host, slot.role))
            {
                let mut command = (self.launcher)(slot.host, slot.role)?;
                slot.process = Some(self.hosts.spawn(slot.host, &mut command)?);
                slot.restart_at = None;
                events.push(Event::Started(slot.host, slot.role));
            }
        }
        let due: Vec<_> = self.planned.extract_if(.., |(start, _)| *start <= now).collect();
        for (_, planned) in due {
            let fault = self.choose_hosts(&planned, targets);
            self.inject(fault.clone());
            events.push(Event::Injected(fault));
        }
        Ok(events)
    }

    /// Begins a fault now.
    pub(crate) fn inject(&mut self, fault: Fault) {
        for slot in self.slots.iter_mut().filter(|slot| fault.hits(slot.host, slot.role)) {
            match fault.kind {
                Kind::Kill | Kind::Restart => slot.process.iter_mut().for_each(Process::kill),
                Kind::Stop => slot.stop(),
                _ => {}
            }
        }
        self.active.push((now() + fault.length, fault));
        self.apply_active_faults();
    }

    fn apply_active_faults(&mut self) {
        let faults = || self.active.iter().map(|(_, fault)| fault);
        for slot in &mut self.slots {
            slot.set_paused(
                faults().any(|fault| fault.kind == Kind::Pause && fault.hits(slot.host, slot.role)),
            );
        }
        let service = self.hosts.replicas();
        self.hosts.network.set(|from, to| {
            let mut link = LinkConditions::default();
            if from != service && to != service {
                faults().for_each(|fault| fault.apply(from, to, &mut link));
            }
            link
        });
    }

    fn choose_hosts(&self, planned: &PlannedFault, targets: &Targets) -> Fault {
        let mut random = StdRng::seed_from_u64(planned.choice);
        let has_agents = self.slots.iter().any(|slot| slot.role == Role::Agent);
        let (fitting, role) = match planned.target {
            Target::Holder => (targets.holders.as_slice(), Some(Role::Program)),
            Target::Leader => (targets.leader.as_slice(), Some(Role::Agent)),
            Target::Any => (&[][..], None),
        };
        let role = role.filter(|_| has_agents);
        let is_hit =
            |host| self.active.iter().any(|(_, fault)| fault.hits(host, role.unwrap_or(Role::Program)));
        let mut hosts: Vec<usize> = (0..self.hosts.replicas()).collect();
        hosts.shuffle(&mut random);
        // A second fault of the same host would only hide the first.
        hosts.sort_by_key(|&host| (is_hit(host), !fitting.contains(&host)));
        let peers = match planned.kind {
            Kind::Partition => random.random_range(0..((hosts.len() - 1) / 2).max(1)),
            Kind::CutLink | Kind::CutLinkOneWay => 1,
            _ => 0,
        };
        Fault {
            kind: planned.kind,
            host: hosts[0],
            peers: hosts[1..=peers].to_vec(),
            role,
            length: planned.length,
        }
    }
}

impl Slot {
    fn stop(&mut self) {
        if let Some(process) = self.process.as_mut().filter(|_| self.kill_at.is_none()) {
            process.terminate();
            self.kill_at = Some(now() + STOP_TIMEOUT);
        }
    }

    fn set_paused(&mut self, is_paused: bool) {
        if let Some(process) = self.process.as_mut().filter(|_| self.is_paused != is_paused) {
            process.signal_all(if is_paused { Signal::STOP } else { Signal::CONT });
            self.is_paused = is_paused;
        }
    }

    /// Kills what is left of a command that has ended, and frees the slot when all of it is gone.
    fn watch(&mut self, now: Duration) -> Option<Event> {
        let process = self.process.as_mut()?;
        if process.is_killed() {
            if process.is_gone() {
                (self.process, self.is_paused, self.kill_at) = (None, false, None);
            }
            return None;
        }
        let event = match (process.exit_status(), self.kill_at) {
            (Some(status), None) => Some(Event::Exited(self.host, self.role, status)),
            (Some(status), Some(_)) => (status.signal() == Some(Signal::TERM.as_raw())
                && process.has_members())
            .then_some(Event::OrphansKilled(self.host, self.role)),
            (None, Some(kill_at)) if kill_at <= now => Some(Event::StopTimedOut(self.host, self.role)),
            (None, _) => return None,
        };
        process.kill();
        event
    }
}
