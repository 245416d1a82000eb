//! Many clients with one lease each: how many get in, what they cost the agents, and whether they survive the leader's death.
//!
//! All clients come from one address. Each agent is the first in the lists of a third of them, as with a DNS name for all agents.
//! So a third has to move when the leader is killed.
//!
//! `--clients=10000,tls` measures one [`Case`] instead of the usual ones, and can be repeated.

mod access;
#[cfg(feature = "tls")]
mod certificates;
mod process;

use std::{
    fmt,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::process::{Admission, ClientProcess, Plan, Survival};
pub(crate) use self::{
    access::Access,
    process::{CLIENTS_ARG, run_clients},
};
use crate::{
    Options,
    process_cluster::{ProcessCluster, Usage},
    report::Report,
};

const TTL: Duration = Duration::from_secs(10);
/// A client has up to four connections for a moment, and a process has a limited number of files.
const CLIENTS_PER_PROCESS: usize = 2_500;
/// The clients of one process that connect at the same time.
const CONNECTING: usize = 64;

/// One measurement. On the command line it is a number of clients and any of the words below, with commas between them.
#[derive(Clone, Copy, Default)]
struct Case {
    clients: usize,
    /// `tls`: with certificates. Needs `--features tls`.
    has_tls: bool,
    /// `raised`: the quota `connections` is set, and admits all clients.
    has_raised_quota: bool,
    /// `herd`: all clients list the leader first, so all have to move.
    is_herd: bool,
    /// `dead`: the leader is killed before the clients connect, instead of afterwards.
    is_one_dead: bool,
    /// `burst`: all clients connect at the same time.
    is_burst: bool,
}

impl Case {
    fn parse(text: &str) -> Result<Self, String> {
        let mut words = text.split(',');
        let clients = words.next().and_then(|count| count.parse().ok()).filter(|count| *count > 0);
        let mut case = Self { clients: clients.ok_or("it must begin with a number")?, ..Self::default() };
        for word in words {
            let mut flags = case.flags().into_iter();
            let (_, flag) = flags.find(|(name, _)| *name == word).ok_or_else(|| {
                format!("there is no word {word:?}; the words are tls, raised, herd, dead and burst")
            })?;
            *flag = true;
        }
        if case.has_tls && !cfg!(feature = "tls") {
            return Err("it needs --features tls".to_owned());
        }
        Ok(case)
    }

    fn flags(&mut self) -> [(&'static str, &mut bool); 5] {
        [
            ("tls", &mut self.has_tls),
            ("raised", &mut self.has_raised_quota),
            ("herd", &mut self.is_herd),
            ("dead", &mut self.is_one_dead),
            ("burst", &mut self.is_burst),
        ]
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} clients", self.clients)?;
        let mut case = *self;
        case.flags()
            .into_iter()
            .filter(|(_, is_set)| **is_set)
            .try_for_each(|(name, _)| write!(f, ", {name}"))
    }
}

/// The cases on the command line, or else the usual ones.
fn cases(options: &Options) -> Vec<Case> {
    let parse = |text: &str| {
        Case::parse(text).unwrap_or_else(|error| {
            eprintln!("--clients={text} is no case: {error}");
            std::process::exit(2)
        })
    };
    let mut cases: Vec<Case> =
        std::env::args().filter_map(|arg| arg.strip_prefix("--clients=").map(parse)).collect();
    if cases.is_empty() {
        cases.extend(options.pick(&["1000"][..], &["1000", "10000"]).iter().copied().map(parse));
        if cfg!(feature = "tls") {
            cases.extend(cases.clone().into_iter().map(|case| Case { has_tls: true, ..case }));
        }
    }
    cases
}

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    // The processes inherit the limit. A server would get it from its service manager.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        eprintln!("can't raise the limit of open files: {error}");
    }
    for case in cases(options) {
        let folder = tempfile::tempdir_in(folder).expect("a folder");
        measure_case(case, folder.path(), report);
    }
}

fn measure_case(case: Case, folder: &Path, report: &mut Report) {
    let access = Access::create(case.has_tls.then_some(folder), case.has_raised_quota);
    let mut cluster = ProcessCluster::start_with(3, Some(folder), "default", access.clone());
    let leader = cluster.leader();
    let mut agents = cluster.addresses().to_vec();
    agents.rotate_left(leader);
    let mut processes: Vec<ClientProcess> = (0..case.clients)
        .step_by(CLIENTS_PER_PROCESS)
        .map(|first| {
            ClientProcess::start(&Plan {
                numbers: first..case.clients.min(first + CLIENTS_PER_PROCESS),
                agents: agents.clone(),
                is_herd: case.is_herd,
                access: access.clone(),
                connecting: if case.is_burst { CLIENTS_PER_PROCESS } else { CONNECTING },
            })
        })
        .collect();
    process::call_all::<()>(&mut processes, "prepare");
    let running: Vec<usize> = (0..3).filter(|at| !case.is_one_dead || *at != leader).collect();
    if case.is_one_dead {
        cluster.kill(leader);
    }
    let usage = |cluster: &mut ProcessCluster| {
        let each: Vec<Usage> = running.iter().map(|at| cluster.call(*at, "usage")).collect();
        let cpu_seconds = each.iter().map(|usage| usage.cpu_seconds).sum();
        let resident_mib = each.iter().map(|usage| usage.resident_mib).sum();
        Usage { cpu_seconds, resident_mib, wakeups: each.iter().map(|usage| usage.wakeups).sum() }
    };
    let name = |what: &str| format!("{case}: {what}");

    let (empty, start) = (usage(&mut cluster), Instant::now());
    let admissions: Vec<Admission> = process::call_all(&mut processes, "connect");
    let seconds = start.elapsed().as_secs_f64();
    let admitted: usize = admissions.iter().map(|admission| admission.clients).sum();
    if let Some(error) = admissions.iter().find_map(|admission| admission.error.as_ref()) {
        eprintln!("  a client did not get its lease: {error}");
    }
    let (all, text) = (case.clients as f64, case.clients.to_string());
    report.at_least(&name("admitted"), admitted.to_string(), admitted as f64, all, &text);
    report.add(&name("time to connect and acquire"), format!("{seconds:.2} s"));

    // A new client looks at the other agents once.
    sleep(Duration::from_secs(3));
    let (before, start) = (usage(&mut cluster), Instant::now());
    sleep(TTL / 3);
    let after = usage(&mut cluster);
    let percent = (after.cpu_seconds - before.cpu_seconds) / start.elapsed().as_secs_f64() * 100.0;
    let kib = (after.resident_mib - empty.resident_mib) * 1024.0 / admitted.max(1) as f64;
    report.add(&name("memory of all agents for each client"), format!("{kib:.1} KiB"));
    report.add(&name("CPU of all agents at rest"), format!("{percent:.1} % of a core"));
    let lost: usize = process::call_all::<usize>(&mut processes, "count-lost").into_iter().sum();
    report.at_most(&name("leases lost at rest"), lost.to_string(), lost as f64, 0.0, "0");
    if case.is_one_dead {
        return;
    }

    let leader = cluster.leader();
    cluster.kill(leader);
    let survivals: Vec<Survival> = process::call_all(&mut processes, "survive");
    let lost: usize = survivals.iter().map(|survival| survival.lost).sum();
    let seconds = survivals.iter().map(|survival| survival.renewed_after).max().unwrap_or_default();
    let left = survivals.iter().map(|survival| survival.least_left).min().unwrap_or_default();
    report.at_most(&name("leases lost by the leader's death"), lost.to_string(), lost as f64, 0.0, "0");
    report.add(&name("time until all others are renewed"), format!("{:.2} s", seconds.as_secs_f64()));
    report.add(&name("least time that a lease had left"), format!("{:.2} s", left.as_secs_f64()));
}
