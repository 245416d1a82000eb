//! The phases of a run: the start, rounds of faults with a quiet phase after each, the stop, and the check.

mod late_request;
mod service;
mod service_faults;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::unix::process::ExitStatusExt as _,
    process::ExitStatus,
    time::Duration,
};

use leasehold::diagnostics::{Diagnose, Diagnostic};
use rustix::process::Signal;

use super::{
    capture::{Capture, Sink},
    launch::{self, Fleet},
    observer::{self, SharedRecord},
    record::{Record, Row, RowKind},
    report,
};
use crate::{
    commands::chaos::{
        exec_args::{ExecArgs, GRANTS_WITHIN, SPAN_MAX},
        harness::{
            fault::{Fault, Role},
            hosts::{Hosts, SERVICE, replica_name},
            injector::{Event, Injector, STOP_TIMEOUT},
            process::Process,
            schedule::{Schedule, ServiceRound, service_rounds},
        },
        isolation::unavailable,
    },
    error::{COMMAND_NOT_FOUND, CliError, FAILURE, NOT_EXECUTABLE, SHOWN_NOTHING, USAGE, signal_exit_code},
    runtime::{self, Either, select2},
    signals::Signals,
    standard_error::{self, Kind},
};

/// The name of the check's output.
pub(super) const CHECK: &str = "check";
/// How often the faults and the output are looked after.
const STEP_INTERVAL: Duration = Duration::from_millis(10);
/// The shortest wait for grants, in which the replicas notice that the faults are over.
const QUIET_MIN: Duration = Duration::from_secs(1);
/// The time between a grant and the next round, in which the holder begins to work.
const WORK_TIME: Duration = Duration::from_millis(1_500);
/// A longer time without a sign of the leader, or without a step of this process, is no mere delay.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The pause before `--restart` starts a program again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Without `--grants-within`, the wait for a request or a takeover. It is shorter than that for a grant, because the run goes on without.
const PATIENCE: Duration = Duration::from_secs(10);

/// Why a run has not passed.
pub(super) struct Failure {
    pub(super) exit_code: u8,
    pub(super) message: Diagnostic,
    /// The commands whose last output may explain it.
    pub(super) sources: Box<[String]>,
}

impl Failure {
    fn new(exit_code: u8, message: impl Diagnose, sources: impl IntoIterator<Item = String>) -> Self {
        Self { exit_code, message: message.diagnostic(), sources: sources.into_iter().collect() }
    }

    fn shown_nothing(reason: &str, causes: &[&str], sources: impl IntoIterator<Item = String>) -> Self {
        let message =
            format!("the run has shown nothing, because {reason}. Likely causes:\n- {}", causes.join("\n- "));
        Self::new(SHOWN_NOTHING, message, sources)
    }

    fn cant_start(error: io::Error) -> Self {
        Self::new(USAGE, Diagnostic::of(error).help("check the command"), None)
    }
}

pub(super) struct Trial<'a> {
    args: &'a ExecArgs,
    fleet: Fleet,
    seed: u64,
    schedule: Schedule,
    service: Option<Process>,
    injector: Injector,
    /// By the name of the command.
    captures: BTreeMap<String, Capture>,
    record: SharedRecord,
    signals: Signals,
    /// Whether a holder has sent only requests without a token for a long time, so that no round waits for a token again.
    are_tokens_rare: bool,
    /// Of the requests that were held back.
    outcomes: BTreeSet<late_request::Outcome>,
}

/// The name of a replica's command, in the timeline and in messages.
fn source(host: usize, role: Role) -> String {
    match role {
        Role::Program => replica_name(host),
        Role::Agent => format!("{} agent", replica_name(host)),
    }
}

fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("with exit code {code}"),
        None => format!("by signal {}", status.signal().unwrap_or_default()),
    }
}

/// Whether a shell has failed to start a command.
fn is_unrunnable(status: ExitStatus) -> bool {
    matches!(status.code().and_then(|code| u8::try_from(code).ok()), Some(NOT_EXECUTABLE | COMMAND_NOT_FOUND))
}

impl<'a> Trial<'a> {
    /// Creates the hosts, and begins to observe them. Starts no command.
    pub(super) fn prepare(args: &'a ExecArgs, seed: u64, signals: Signals) -> Result<Self, CliError> {
        let replicas = usize::from(args.replicas);
        let hosts = Hosts::create(replicas, seed).map_err(unavailable)?;
        let fleet = Fleet::new(replicas, args.agents, hosts.dir(), &args.command);
        let roles: &[Role] = if args.agents { &[Role::Agent, Role::Program] } else { &[Role::Program] };
        let sources = roles.iter().flat_map(|&role| (0..replicas).map(move |host| source(host, role)));
        let captures = sources
            .chain([SERVICE, service::READY, CHECK].map(str::to_owned))
            .map(|name| Ok((name, Capture::new()?)));
        let captures: BTreeMap<String, Capture> = captures.collect::<io::Result<_>>().map_err(unavailable)?;
        let sinks: BTreeMap<String, Sink> =
            captures.iter().map(|(name, capture)| (name.clone(), capture.sink.clone())).collect();
        let launcher = {
            let fleet = fleet.clone();
            move |host, role| sinks[&source(host, role)].attach(fleet.replica_command(host, role)?)
        };
        let record = SharedRecord::new(Record::new(replicas));
        let ticket = fleet.secret.ticket(
            "chaos-exec",
            leasehold::security::Role::Reader,
            None::<String>,
            4 * SPAN_MAX,
        );
        let ticket = ticket.map_err(CliError::new)?;
        (0..replicas)
            .for_each(|host| runtime::spawn(observer::observe(host, ticket.clone(), record.clone())));
        Ok(Self {
            args,
            fleet,
            seed,
            schedule: Schedule::new(seed),
            service: None,
            injector: Injector::new(hosts, roles, Box::new(launcher)),
            captures,
            record,
            signals,
            are_tokens_rare: false,
            outcomes: BTreeSet::new(),
        })
    }

    pub(super) async fn run(&mut self) -> Result<(), Failure> {
        let result = self.run_phases().await;
        self.stop_service().await;
        result
    }

    async fn run_phases(&mut self) -> Result<(), Failure> {
        self.start_service().await?;
        self.start_agents().await?;
        self.start_programs().await?;
        self.inject_rounds().await?;
        self.judge_takeovers().await?;
        self.begin_phase("the replicas get SIGTERM".to_owned());
        self.injector.retire(Role::Program);
        self.wait_until(Duration::MAX, |trial| trial.injector.is_quiet()).await?;
        self.check().await?;
        self.judge_coverage()
    }

    /// Kills what still runs, and returns what has happened.
    pub(super) fn finish(mut self) -> Record {
        let (delivered, lost) = self.injector.hosts.network.packet_counts();
        self.read_output();
        let mut record = self.record.lock();
        for (name, capture) in &mut self.captures {
            record.add_lines(name, capture.unfinished_line().into_iter().collect());
        }
        record.add_note(
            RowKind::Phase,
            "",
            format!("the end; packets delivered: {delivered}, dropped: {lost}"),
        );
        std::mem::replace(&mut *record, Record::new(self.args.replicas.into()))
    }

    /// A client expects a cluster that runs.
    async fn start_agents(&mut self) -> Result<(), Failure> {
        if !self.args.agents {
            return Ok(());
        }
        let wait = launch::wait_of_new_cluster().min(SPAN_MAX);
        self.begin_phase(format!("the agents start; a new cluster grants nothing for {wait:?}"));
        self.injector.start(Role::Agent);
        let unready = |trial: &Self| {
            let record = trial.record.lock();
            let mut agents = (0..trial.args.replicas).map(|host| source(host.into(), Role::Agent));
            agents.find(|agent| !record.output_rows(agent).any(|row| row.text.starts_with("ready ")))
        };
        // The limit for the program's own start may be much shorter.
        let limit = wait + self.grants_within().max(GRANTS_WITHIN);
        if self.wait_until(limit, |trial| unready(trial).is_none()).await? {
            return Ok(());
        }
        let causes = [
            "they refuse a variable of yours: see their output",
            "the machine is busy: raise --grants-within",
        ];
        Err(Failure::shown_nothing(
            &format!("the agents weren't ready within {limit:?}"),
            &causes,
            unready(self),
        ))
    }

    async fn start_programs(&mut self) -> Result<(), Failure> {
        let mut limit = self.grants_within();
        if self.args.agents {
            self.begin_phase("the programs start".to_owned());
        } else {
            let wait = launch::wait_of_new_cluster().min(SPAN_MAX);
            self.begin_phase(format!("the replicas start; a new cluster grants nothing for {wait:?}"));
            limit += wait;
        }
        self.injector.start(Role::Program);
        if self.wait_until(limit, |trial| trial.record.lock().tenures.latest.is_some()).await? {
            return Ok(());
        }
        Err(self.no_grant(limit))
    }

    async fn inject_rounds(&mut self) -> Result<(), Failure> {
        let (start, latest) = {
            let record = self.record.lock();
            (record.now, record.tenures.latest.clone())
        };
        if let Some(tenure) = latest.filter(|tenure| tenure.host.is_none()) {
            self.warn(&format!(
                "the name of the holder {:?} doesn't show its replica, so faults hit it only by chance; put the name of the host into it",
                tenure.holder
            ));
        }
        if self.args.service_faults {
            self.search_for_tokens();
        }

        let end = start + self.args.length;
        for (number, service_round) in (1_u64..).zip(service_rounds(self.seed)) {
            let service_round = service_round.filter(|_| self.args.service_faults);
            self.wait_until(WORK_TIME, |_| false).await?;
            // A program may hold its leases only now and then.
            self.wait_until(self.grants_within(), |trial| {
                let record = trial.record.lock();
                service_round.is_some() || record.tenures.open().next().is_some() || record.now >= end
            })
            .await?;
            // The last quiet phase asks for more than the others.
            if number == 1 || self.record.lock().now < end {
                self.inject_round(number, start, service_round).await?;
            }
            if self.quiet_phase(end).await? {
                break;
            }
        }
        Ok(())
    }

    async fn inject_round(
        &mut self,
        number: u64,
        start: Duration,
        service_round: Option<ServiceRound>,
    ) -> Result<(), Failure> {
        let (now, ttl) = {
            let record = self.record.lock();
            (record.now, record.tenures.ttl())
        };
        if ttl > self.args.length {
            self.warn(&format!(
                "a lease has a ttl of {ttl:?}, which no fault outlasts; raise --for, or lower the ttl"
            ));
        }
        let (elapsed, length) = ((now - start).as_secs(), self.args.length.as_secs_f64());
        self.begin_phase(format!("round {number}, after {elapsed} s of {length} s"));
        let ttl = ttl.min(self.args.length);
        if let Some(round) = service_round
            && self.inject_service_round(round, ttl).await?
        {
            return Ok(());
        }
        self.injector.add_round(self.schedule.next_round(ttl));
        self.wait_until(Duration::MAX, |trial| trial.injector.is_quiet()).await.map(drop)
    }

    /// Returns whether it was the last one.
    async fn quiet_phase(&mut self, end: Duration) -> Result<bool, Failure> {
        let (from, ttl, counts) = {
            let record = self.record.lock();
            (record.now, record.tenures.ttl().min(SPAN_MAX), report::counts(&record))
        };
        self.begin_phase(format!("quiet; {counts}"));
        let is_over = |record: &Record| record.now + WORK_TIME >= end;
        let limit = QUIET_MIN + ttl + self.grants_within();
        let has_recovered = self.wait_until(limit, |trial| {
            let record = trial.record.lock();
            record.now >= from + QUIET_MIN && record.have_grants_returned(from, is_over(&record))
        });
        let has_recovered = has_recovered.await?;
        let record = self.record.lock();
        if has_recovered {
            return Ok(is_over(&record));
        }
        let cause = if record.leaders.last().is_some_and(|leader| leader.until + SILENCE_MAX >= record.now) {
            "the cluster has a leader, so let the program acquire again after a loss or an error, or raise --grants-within"
        } else {
            "the cluster has no leader; see whether the replicas have started their agents again"
        };
        let message = Diagnostic::of("the program has failed")
            .because(format!("grants didn't return within {limit:?} without faults"))
            .help(cause);
        Err(Failure::new(FAILURE, message, (0..self.args.replicas).map(|host| replica_name(host.into()))))
    }

    async fn check(&mut self) -> Result<(), Failure> {
        let Some(script) = &self.args.check else {
            self.warn("without --check, nothing examines what the program has written");
            return Ok(());
        };
        self.begin_phase("the check runs".to_owned());
        let mut check = self.start_script(CHECK, script)?;
        self.wait_until(Duration::MAX, |_| check.exit_status().is_some()).await?;
        let Some(status) = check.exit_status().filter(|status| !status.success()) else { return Ok(()) };
        let (exit_code, verdict) = if is_unrunnable(status) {
            (USAGE, "the shell can't run a command of --check")
        } else {
            (FAILURE, "the program has failed")
        };
        let message = format!("{verdict}: the check has ended {}", describe_exit(status));
        Err(Failure::new(exit_code, message, [CHECK.to_owned()]))
    }

    fn start_script(&self, name: &str, script: &str) -> Result<Process, Failure> {
        let hosts = &self.injector.hosts;
        let command = self.captures[name].sink.attach(self.fleet.script_command(script));
        command
            .and_then(|mut command| hosts.spawn(hosts.replicas(), &mut command))
            .map_err(Failure::cant_start)
    }

    /// Keeps the run going until the condition holds. Returns false after the limit.
    async fn wait_until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let mut waited = Duration::ZERO;
        loop {
            let before = self.record.lock().now;
            self.step()?;
            if is_done(self) {
                return Ok(true);
            }
            if waited >= limit {
                return Ok(false);
            }
            if let Either::First(signal) = select2(self.signals.next(), runtime::sleep(STEP_INTERVAL)).await {
                let message = "a signal has ended the run before its check".to_owned();
                return Err(Failure::new(signal_exit_code(signal.as_raw()), message, None));
            }
            // The network stands still with this process, as after Ctrl-Z. That is not the program's time.
            waited += self.record.lock().now.saturating_sub(before).min(SILENCE_MAX);
        }
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.read_output();
        if let Some(status) = self.service.as_mut().and_then(Process::exit_status) {
            return Err(ended_by_itself(SERVICE.to_owned(), status, "it must stay in the foreground"));
        }
        let targets = self.record.lock().targets();
        let events = self.injector.step(&targets).map_err(Failure::cant_start)?;
        events.into_iter().try_for_each(|event| self.handle_event(event))
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Failure> {
        let (name, text) = match event {
            Event::Injected(fault) => {
                self.add_fault(fault);
                return Ok(());
            }
            Event::Repaired(fault) => (replica_name(fault.host), format!("the fault is over ({fault})")),
            Event::Started(host, role) => (source(host, role), "starts".to_owned()),
            Event::StopTimedOut(host, role) => {
                let name = source(host, role);
                self.warn(&format!("{name} had to be killed, because it still ran {STOP_TIMEOUT:?} after SIGTERM; let it end at that signal"));
                (name, "gets SIGKILL".to_owned())
            }
            Event::OrphansKilled(host, role) => {
                self.warn("processes of the program had to be killed, because its first one didn't pass SIGTERM on; in a shell, start the program with `exec`, and give --restart instead of a loop");
                (source(host, role), "has ended, and its other processes get SIGKILL".to_owned())
            }
            Event::Exited(host, Role::Program, status) if self.args.restart => {
                self.injector.delay_restart(host, Role::Program, RESTART_DELAY);
                self.record.lock().restarts += 1;
                (replica_name(host), format!("has ended by itself, {}", describe_exit(status)))
            }
            Event::Exited(host, role, status) => {
                let may_be_early = self.service.is_some()
                    && self.args.service_ready.is_none()
                    && self.record.lock().faults.is_empty();
                let advice = match role {
                    Role::Agent => "see its output",
                    Role::Program if status.signal() == Some(Signal::KILL.as_raw()) => {
                        "give --restart if its leases have a watchdog, which kills a paused holder"
                    }
                    Role::Program if may_be_early => {
                        "give --service-ready if the service wasn't ready or set up, or --restart if the program ends on purpose"
                    }
                    Role::Program => {
                        "a replica must run until it gets SIGTERM, also after a lost lease; give --restart if it ends on purpose"
                    }
                };
                return Err(ended_by_itself(source(host, role), status, advice));
            }
        };
        self.record.lock().add_note(RowKind::Note, &name, text);
        Ok(())
    }

    fn add_fault(&self, fault: Fault) {
        show_progress(&self.record.lock().add_fault(fault));
    }

    fn read_output(&mut self) {
        for (name, capture) in &mut self.captures {
            let lines = capture.read_lines();
            if !lines.is_empty() {
                self.record.lock().add_lines(name, lines);
            }
        }
    }

    fn grants_within(&self) -> Duration {
        self.args.grants_within.unwrap_or(GRANTS_WITHIN)
    }

    fn patience(&self) -> Duration {
        self.args.grants_within.unwrap_or(PATIENCE)
    }

    fn begin_phase(&self, text: String) {
        self.announce(RowKind::Phase, text);
    }

    fn warn(&self, text: &str) {
        let text = format!("warning: {text}");
        if !self.record.lock().warnings.contains(&text) {
            self.record.lock().warnings.push(text.clone());
            self.announce(RowKind::Note, text);
        }
    }

    fn announce(&self, kind: RowKind, text: String) {
        let mut record = self.record.lock();
        record.add_note(kind, "", text);
        record.notes.last().into_iter().for_each(show_progress);
    }
}

fn ended_by_itself(source: String, status: ExitStatus, advice: &str) -> Failure {
    let subject = if source == SERVICE { "run" } else { "program" };
    let message = Diagnostic::of(format!("the {subject} has failed"))
        .because(format!("{source} has ended by itself, {}", describe_exit(status)))
        .help(advice);
    Failure::new(FAILURE, message, [source])
}

fn show_progress(row: &Row) {
    standard_error::write(Kind::Message, report::format_row(row) + "\n");
}
