//! [`RequestedNames`]: the names and subtrees of the command line, and the request for them.

use std::{collections::BTreeSet, fmt};

use leasehold::{
    Client,
    diagnostics::Diagnostic,
    leases::{LeaseRequest, Mode, Name, Schedule, Slot},
};

use crate::{args::RunArgs, error::CliError};

/// A message lists at most this many names and subtrees.
const LISTED_MAX: usize = 4;

/// One name, a set of names and subtrees, or any one of several names.
pub(super) struct RequestedNames {
    /// In the order of the command line, without duplicates.
    pub(super) names: Vec<Name>,
    pub(super) subtrees: Vec<Name>,
    pub(super) is_any: bool,
    /// The name that stands for all of them in reports.
    pub(super) first: Name,
    /// With `--cron`: the slot in which `run` was started.
    slot: Option<Slot>,
}

impl RequestedNames {
    /// Checks the names, and that the flags make sense for them.
    pub(super) fn new(args: &RunArgs) -> Result<Self, CliError> {
        let names = distinct(args.names.iter().map(String::as_str)).map_err(CliError::usage)?;
        let subtrees = distinct(args.subtrees.iter().map(|root| root.trim_end_matches('/')))
            .map_err(|error| CliError::usage("--subtree needs a name").because(error))?;
        let first = if args.any { names.first() } else { names.iter().chain(&subtrees).min() };
        if args.any && !subtrees.is_empty() {
            return Err(CliError::usage(
                "--any can't be used with --subtree, because it chooses one single name",
            )
            .help("list the names instead"));
        }
        let Some(first) = first.cloned() else {
            return Err(
                CliError::usage("no lease is given").help("write at least one NAME or --subtree before --")
            );
        };
        let due_slot = |expression| {
            let schedule = Schedule::new(expression, args.timezone.as_deref())?;
            if !args.repeats {
                schedule.check_single_start()?;
            }
            schedule.due_slot()
        };
        let slot = args.cron.as_deref().map(due_slot).transpose().map_err(CliError::usage)?;
        let requested = Self { names, subtrees, is_any: args.any, first, slot };
        match requested.refusal(args) {
            Some(reason) => Err(CliError::usage(reason)),
            None => Ok(requested),
        }
    }

    /// The library refuses the same, but only once a cluster answers.
    fn refusal(&self, args: &RunArgs) -> Option<Diagnostic> {
        if self.is_plain() {
            None
        } else if args.cron.is_some() {
            Some(
                Diagnostic::of(
                    "--cron needs one single name, because the cluster remembers the last run under \
                     that name",
                )
                .help(
                    "put this `run` inside one for the job: `leasehold run JOB --cron '0 2 * * *' --timezone UTC -- \
                     leasehold run NAME… -- COMMAND`",
                ),
            )
        } else if self.is_any {
            None
        } else if args.permits.is_some() {
            Some(
                Diagnostic::of(
                    "--permits can't be used with several names or a subtree, because permits are counted \
                     for one name",
                )
                .help("use --shared, or take the permit with another `run` around this one"),
            )
        } else if args.lock_delay.is_some_and(|delay| !delay.is_zero()) {
            Some(
                Diagnostic::of(
                    "--lock-delay can't be used with several names or a subtree, because a lock delay \
                     reserves one name",
                )
                .help("use a longer --ttl instead"),
            )
        } else {
            None
        }
    }

    /// Whether this is one name, and no subtree.
    pub(super) fn is_plain(&self) -> bool {
        self.names.len() == 1 && self.subtrees.is_empty()
    }

    /// The request with all flags of `run`, except for its time limit.
    pub(super) fn request(&self, client: &Client, args: &RunArgs, program: &str) -> LeaseRequest {
        let names = self.names.iter().map(Name::as_str);
        let request = if self.is_any { client.lease_any(names) } else { client.lease_all(names) };
        let request = self.subtrees.iter().fold(request, |request, root| request.subtree(root.as_str()));
        // The next holder must not get a revoked lease before the command is gone, so only `run` releases it.
        let mut request = request.mode(mode(args)).program(program).manual_release();
        if cfg!(target_os = "linux") {
            request = request.external_watchdog();
        }
        if let Some(ttl) = args.ttl {
            request = request.ttl(ttl);
        }
        if let Some(span) = args.hold_at_most {
            request = request.hold_at_most(span).grace_period_at_limit(args.grace);
        }
        if let Some(delay) = args.lock_delay {
            request = request.lock_delay(delay);
        }
        if let Some(expression) = &args.cron {
            request = request.cron(expression);
        }
        if let Some(zone) = &args.timezone {
            request = request.timezone(zone);
        }
        if let Some(slot) = self.slot {
            request = request.for_slot(slot);
        }
        if args.retry_failed {
            request = request.retry_failed();
        }
        if let Some(text) = &args.metadata {
            request = request.metadata(text.clone());
        }
        request
    }
}

pub(super) fn mode(args: &RunArgs) -> Mode {
    match args.permits {
        Some(of) => Mode::Permits { of },
        None if args.shared => Mode::Shared,
        None => Mode::Exclusive,
    }
}

fn distinct<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Vec<Name>, leasehold::errors::NameError> {
    let mut seen = BTreeSet::new();
    texts.filter(|text| seen.insert(*text)).map(Name::new).collect()
}

/// As in `"a", "b" and the subtree "src"`.
impl fmt::Display for RequestedNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.iter().map(|name| format!("{name:?}"));
        let subtrees = self.subtrees.iter().map(|root| format!("the subtree {root:?}"));
        let mut items: Vec<String> = names.chain(subtrees).collect();
        if items.len() > LISTED_MAX {
            let others = items.split_off(LISTED_MAX - 1).len();
            items.push(format!("{others} more"));
        }
        let last = items.pop().unwrap_or_default();
        if items.is_empty() {
            return f.write_str(&last);
        }
        write!(f, "{}{} and {last}", if self.is_any { "any one of " } else { "" }, items.join(", "))
    }
}
