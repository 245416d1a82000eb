//! The faults of `chaos exec`, but denser and of any length: a round begins before the last one is over. Disks fill up, too.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    HOSTS, commands,
    harness::{
        fault::{Fault, Kind, Role},
        hosts::Hosts,
        injector::{Event, Injector, Targets},
        schedule::Schedule,
    },
    observations,
    worker::TTL,
};

/// The number of rounds between two examinations.
const ROUNDS: usize = 12;
/// The shortest time from the start of one round to that of the next.
const ROUND_INTERVAL: Duration = Duration::from_millis(3_500);
/// A holder records a check at least this often.
const HOLDER_SILENCE_MAX: Duration = Duration::from_millis(40);
/// Every so many rounds, a disk is full.
const FULL_DISK_ROUNDS: usize = 4;

pub(crate) struct Faults {
    pub(crate) injector: Injector,
    schedule: Schedule,
    random: StdRng,
    dir: PathBuf,
    /// The number of faults of each kind.
    pub(crate) counts: BTreeMap<String, u64>,
}

impl Faults {
    pub(crate) fn start(hosts: Hosts, seed: u64) -> Self {
        let dir = hosts.dir().to_owned();
        let mut injector =
            Injector::new(hosts, &[Role::Agent, Role::Program], commands::launcher(dir.clone(), seed));
        injector.start(Role::Agent);
        injector.start(Role::Program);
        Self {
            injector,
            schedule: Schedule::new(seed),
            random: StdRng::seed_from_u64(seed),
            dir,
            counts: BTreeMap::new(),
        }
    }

    pub(crate) fn inject_and_repair(&mut self) {
        for round in 0..ROUNDS {
            self.wait_for_holder();
            let mut faults = self.schedule.next_round(TTL);
            // A wrong clock shows only after a fault that ends close to a deadline.
            for fault in faults.iter_mut().filter(|fault| !fault.length.is_zero()) {
                let is_close = fault.kind == Kind::Pause && self.random.random_bool(0.7);
                fault.length =
                    TTL.mul_f64(self.random.random_range(if is_close { 0.7..1.3 } else { 0.02..3.0 }));
            }
            self.injector.add_round(faults);
            let ballast = (round % FULL_DISK_ROUNDS == 1).then(|| self.fill_disk());
            self.run_for(ROUND_INTERVAL);
            ballast.into_iter().for_each(|file| fs::remove_file(file).unwrap());
        }
        while !self.injector.is_quiet() {
            self.run_for(Duration::from_millis(100));
        }
    }

    /// Keeps the commands and the faults going. An agent that has stopped because its disk was full starts again, as with a service
    /// manager.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            let targets = Targets { holders: self.holders(), leader: None };
            for event in self.injector.step(&targets).unwrap() {
                match event {
                    Event::Injected(fault) => self.count(fault.to_string().split(':').next().unwrap()),
                    Event::Exited(_, Role::Agent, status) if matches!(status.code(), Some(1 | 74)) => {
                        self.count("agent failed");
                        std::thread::sleep(Duration::from_millis(100));
                    }
                    Event::Exited(host, role, status) => {
                        panic!("{role:?} {host} ended with {status}:\n{}", commands::agent_logs(&self.dir))
                    }
                    _ => {}
                }
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Gives up after an interval, because the earlier faults may go on.
    fn wait_for_holder(&mut self) {
        let start = Instant::now();
        while self.holders().is_empty() && start.elapsed() < ROUND_INTERVAL {
            self.run_for(HOLDER_SILENCE_MAX);
        }
        // So that the grants of a busy machine get their turn.
        self.run_for(TTL / 4);
    }

    /// The hosts whose worker has just written to its log, as a holder does all the time.
    fn holders(&self) -> Vec<usize> {
        let files = fs::read_dir(&self.dir).unwrap().map(Result::unwrap);
        let is_fresh = |file: &fs::DirEntry| {
            let written = file.metadata().and_then(|file| file.modified());
            written.is_ok_and(|time| time.elapsed().unwrap_or_default() < HOLDER_SILENCE_MAX)
        };
        files.filter(is_fresh).filter_map(|file| observations::host_of_worker_log(&file.path())).collect()
    }

    /// Returns the file that fills it.
    fn fill_disk(&mut self) -> PathBuf {
        self.count("disk full");
        let host = self.random.random_range(0..HOSTS);
        let ballast = commands::disk(&self.dir, host).join("ballast");
        assert!(fs::write(&ballast, vec![0; 64 << 20]).is_err(), "the disk is larger than expected");
        // A running agent has reserved enough space for a while, so usually restart it.
        if self.random.random_bool(0.7) {
            let (role, length) = (Some(Role::Agent), Duration::ZERO);
            self.injector.inject(Fault { kind: Kind::Restart, host, peers: Vec::new(), role, length });
        }
        ballast
    }

    fn count(&mut self, kind: &str) {
        *self.counts.entry(kind.to_owned()).or_default() += 1;
    }
}
