//! [`Nesting`]: the `run`s around this one, and whether it could only wait for them.
//!
//! An outer `run` releases its lease when its command has ended, and the command waits for the inner `run`. So the inner one never
//! gets a name that an outer one excludes, or for which a waiter before it needs the end of an outer lease. Leases are known by the
//! node ids of their clients, which are random, and so differ between clusters, too.

use std::{future::pending, sync::Arc, time::Duration};

use leasehold::{
    Client,
    diagnostics::{Diagnostic, user},
    errors::ReadError,
    leases::{HolderInfo, Mode, Name, NameReport, WaiterInfo},
    members::AgentName,
};
use tokio::sync::Notify;

use super::{reporter::Reporter, request::RequestedNames};
use crate::{
    error::{CliError, NOT_ACQUIRED},
    runtime, variables,
};

/// A `run` passes this on to its command, so that all nested ones are one program for the order of the queue.
const PROGRAM_VARIABLE: &str = "LEASEHOLD_PROGRAM_ID";
/// The program, and then the node of each outer `run`, with spaces between them. Earlier releases warn of an unknown variable that
/// begins with `LEASEHOLD_`.
const OUTER_VARIABLE: &str = "_LEASEHOLD_OUTER_RUNS";
/// A program is this, and the node of its outermost `run`. The name of the client won't do: all users of a ticket have the same.
const PROGRAM_PREFIX: &str = "run-";
/// Marks the node of a `run` with `--leave-running`. Its command may end without waiting for the inner one.
const LEAVES_RUNNING: char = '&';
/// The pause after a query has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAGE_SIZE: usize = 1_000;

/// See the module's documentation.
pub(super) struct Nesting {
    pub(super) program: String,
    outer: Vec<String>,
}

/// The program of an outer `run`, if this process is a part of its command.
pub(super) fn outer_program() -> Result<Option<String>, CliError> {
    let program = variables::value(PROGRAM_VARIABLE);
    match program.as_deref().map(AgentName::new) {
        Some(Err(error)) => Err(CliError::usage(format!("{PROGRAM_VARIABLE} is not a valid name"))
            .because(error)
            .help("unset it, because `run` sets it by itself")),
        _ => Ok(program),
    }
}

impl Nesting {
    pub(super) fn new(outer_program: Option<String>, client: &Client) -> Self {
        let Some(program) = outer_program else {
            return Self { program: format!("{PROGRAM_PREFIX}{}", client.node()), outer: Vec::new() };
        };
        let listed = variables::value(OUTER_VARIABLE);
        let outer = match listed.as_ref().and_then(|listed| listed.strip_prefix(&format!("{program} "))) {
            Some(nodes) => nodes.split(' ').map(str::to_owned).collect(),
            // Only the program has come through `ssh`.
            None => Vec::from_iter(program.strip_prefix(PROGRAM_PREFIX).map(str::to_owned)),
        };
        Self { program, outer }
    }

    /// The variables for the command of this `run`.
    pub(super) fn variables(&self, client: &Client, leaves_running: bool) -> [(&'static str, String); 2] {
        // If this command doesn't wait for a process, no outer one does.
        let mark = if leaves_running { LEAVES_RUNNING.to_string() } else { String::new() };
        let nodes = self.outer.iter().cloned().chain([client.node().to_string()]);
        let nodes = Vec::from_iter(nodes.map(|node| node + &mark)).join(" ");
        [(PROGRAM_VARIABLE, self.program.clone()), (OUTER_VARIABLE, format!("{} {nodes}", self.program))]
    }

    /// Resolves if the request, once it is `queued`, can't be granted before an outer `run` has ended.
    pub(super) async fn deadlock(
        &self,
        client: &Client,
        requested: &RequestedNames,
        mode: Mode,
        queued: Arc<Notify>,
        reporter: &Reporter,
    ) -> CliError {
        if !self.outer.is_empty() {
            queued.notified().await;
            // Nobody joins the queue before this request, and the outer leases stay. So one look is enough.
            let [certain, possible] = [false, true].map(|all| self.search(client, requested, mode, all));
            if let Some(cause) = certain.until_answered().await {
                return CliError::with_exit_code(NOT_ACQUIRED, format!("can't acquire {requested}"))
                    .because(cause);
            }
            if self.outer.iter().any(|node| node.ends_with(LEAVES_RUNNING))
                && possible.until_answered().await.is_some()
            {
                reporter.note(&format!(
                    "{requested} can't be acquired before the `run --leave-running` around this one has ended; if its command waits for this `run`, both wait for ever"
                ));
            }
        }
        pending().await
    }

    /// The cause for which a request that doesn't wait has failed, if that is an outer `run`.
    pub(super) async fn cause(
        &self,
        client: &Client,
        requested: &RequestedNames,
        mode: Mode,
    ) -> Option<Diagnostic> {
        if self.outer.is_empty() {
            return None;
        }
        self.search(client, requested, mode, false).cause().await.ok()?
    }

    fn search<'a>(
        &'a self,
        client: &'a Client,
        requested: &'a RequestedNames,
        mode: Mode,
        with_leaving: bool,
    ) -> Search<'a> {
        let nodes = self.outer.iter().filter(|node| with_leaving || !node.ends_with(LEAVES_RUNNING));
        Search {
            client,
            requested,
            mode,
            nodes: nodes.map(|node| node.trim_end_matches(LEAVES_RUNNING)).collect(),
        }
    }
}

/// Looks for leases of these nodes in the way of a request.
struct Search<'a> {
    client: &'a Client,
    requested: &'a RequestedNames,
    mode: Mode,
    nodes: Vec<&'a str>,
}

impl Search<'_> {
    async fn until_answered(&self) -> Option<Diagnostic> {
        loop {
            match self.cause().await {
                Err(error) if error.is_retryable() => runtime::sleep(RETRY_PAUSE).await,
                result => return result.ok()?,
            }
        }
    }

    /// A set needs all of its names, and `--any` only one.
    async fn cause(&self) -> Result<Option<Diagnostic>, ReadError> {
        let RequestedNames { names, subtrees, is_any, .. } = self.requested;
        let mut cause = None;
        for name in names.iter().chain(subtrees) {
            cause = self.cause_at(&self.client.inspect(name.as_str()).await?);
            if cause.is_some() != *is_any {
                break;
            }
        }
        for root in subtrees {
            if cause.is_none() {
                cause = self.cause_below(root).await?;
            }
        }
        Ok(cause)
    }

    fn is_outer(&self, holder: &HolderInfo) -> bool {
        self.nodes.contains(&holder.node.to_string().as_str())
    }

    fn cause_at(&self, report: &NameReport) -> Option<Diagnostic> {
        let outer = Vec::from_iter(report.holders.iter().filter(|holder| self.is_outer(holder)));
        let held = outer.first()?.mode;
        if !fits(self.mode, held, outer.len()) {
            return Some(held_by_outer(&report.name));
        }
        // Only plain waiters never pass each other.
        if !self.requested.is_plain() {
            return None;
        }
        let mut earlier = report.waiters.iter().take_while(|waiter| waiter.node != self.client.node());
        let WaiterInfo { agent, .. } =
            earlier.find(|waiter| waiter.set.is_none() && !fits(waiter.mode, held, outer.len()))?;
        let agent = user(agent);
        Some(
            Diagnostic::of(format!(
                "{agent} is earlier in the queue, and waits for the `run` around this one, which waits for \
                 its command"
            ))
            .help("the outer lease covers the name already, so call the command without the inner `run`"),
        )
    }

    async fn cause_below(&self, root: &Name) -> Result<Option<Diagnostic>, ReadError> {
        // A root of the greatest length has nothing below it.
        let Ok(prefix) = Name::new(format!("{root}/")) else { return Ok(None) };
        let mut last: Option<(Name, HolderInfo)> = None;
        loop {
            let after = last.as_ref().map(|(name, holder)| (name, holder.token));
            let (mut leases, has_more) = self.client.leases(prefix.as_str(), after, PAGE_SIZE).await?;
            let found =
                leases.iter().find(|(_, holder)| self.is_outer(holder) && !fits(self.mode, holder.mode, 1));
            if found.is_some() || !has_more {
                return Ok(found.map(|(name, _)| held_by_outer(name)));
            }
            last = leases.pop();
        }
    }
}

/// Whether a lease with this mode can exist beside `count` with the mode `held`.
fn fits(mode: Mode, held: Mode, count: usize) -> bool {
    match mode {
        Mode::Shared => held == mode,
        Mode::Permits { of } => held == mode && count < of as usize,
        _ => false,
    }
}

fn held_by_outer(name: &Name) -> Diagnostic {
    Diagnostic::of(format!(
        "{name:?} is held by a `run` around this one, which waits for its command, and leases are not \
         re-entrant"
    ))
    .help(format!(
        "ask for the name only in the outer `run`, or, if its command doesn't wait for this one, start this \
         one with `env -u {PROGRAM_VARIABLE}`"
    ))
}
