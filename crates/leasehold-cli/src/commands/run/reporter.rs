//! Reports what happens on standard error: sentences for people, or JSON for programs.
//!
//! The command uses standard error, too. So `run` reports only problems and long waits, unless `--json` requests all
//! events.

use std::{
    cell::{Cell, OnceCell, RefCell},
    io::{self, IsTerminal as _},
};

use leasehold::{
    Client, Lease,
    diagnostics::{Diagnose, Diagnostic},
    http,
    leases::{HolderInfo, Mode, Name, RunInfo},
};
use serde_json::{Value, json};

use super::request::RequestedNames;
use crate::{
    error::{CliError, NOT_ACQUIRED, UNAVAILABLE, describe_error, error_lines},
    output,
    standard_error::{self, Kind},
};

pub(super) struct Reporter {
    json: bool,
    /// The name in events. After the grant, that of the lease.
    name: RefCell<String>,
    /// The names and subtrees in words, if the lease is on a set.
    set: OnceCell<String>,
    is_terminal: bool,
    /// The terminal shows the position in the queue, on a line that will be overwritten.
    shows_queue_line: Cell<bool>,
}

/// The state of the queue, as `run` reports it while it waits.
pub(super) struct QueueReport {
    /// The name whose queue this is.
    pub(super) name: Name,
    pub(super) position: u64,
    pub(super) waiters: u64,
    /// The mode for which this client waits.
    pub(super) mode: Mode,
    /// The current holder, or the first of several.
    pub(super) holder: Option<HolderInfo>,
    /// The cause of the wait, if that is another total of permits.
    pub(super) other_total: Option<Diagnostic>,
}

impl Reporter {
    pub(super) fn new(json: bool, name: &str) -> Self {
        Self {
            json,
            name: RefCell::new(name.to_owned()),
            set: OnceCell::new(),
            is_terminal: io::stderr().is_terminal(),
            shows_queue_line: Cell::new(false),
        }
    }

    /// Makes later reports speak of these names.
    pub(super) fn set_subject(&self, requested: &RequestedNames) {
        self.name.replace(requested.first.to_string());
        if !requested.is_plain() && !requested.is_any {
            self.set.get_or_init(|| requested.to_string());
        }
    }

    pub(super) fn is_json(&self) -> bool {
        self.json
    }

    /// Whether the queue is reported each time that it changes, or only once.
    pub(super) fn shows_changes(&self) -> bool {
        self.json || self.is_terminal
    }

    fn write_event(&self, kind: Kind, event: &str, mut fields: Value) {
        fields["event"] = event.into();
        fields["name"] = self.name.borrow().as_str().into();
        standard_error::write(kind, format!("{fields}\n"));
    }

    /// Reports an event in both forms.
    fn report(&self, event: &str, field: &str, message: &str) {
        if self.json {
            self.write_event(Kind::Message, event, json!({ field: message }));
        } else {
            standard_error::write(Kind::Message, format!("leasehold: {message}\n"));
        }
    }

    /// The same for an error, which people get with a line for each part.
    fn report_error(&self, event: &str, error: impl Diagnose) {
        let message = if self.json { describe_error(error) } else { error_lines(error) };
        self.report(event, "detail", &message);
    }

    /// Why the cluster can't serve, or that it can again.
    pub(super) fn outage(&self, message: impl Diagnose) {
        self.report_error("note", message);
    }

    /// Something unexpected that doesn't end `run`.
    pub(super) fn note(&self, message: &str) {
        self.report("note", "detail", message);
    }

    /// The lease is lost, or about to be, and the command is ended.
    pub(super) fn lost(&self, reason: &str) {
        let set = self.set.get().map_or_else(String::new, |set| format!("; the lease covered {set}"));
        self.report("lost", "reason", &format!("{reason}{set}"));
    }

    pub(super) fn failed(&self, error: &CliError) {
        let event = match error.exit_code() {
            NOT_ACQUIRED | UNAVAILABLE => "not_acquired",
            _ => "failed",
        };
        self.report_error(event, error);
    }

    /// Another host has the slot of the job. Without a terminal, this is silent.
    pub(super) fn already_ran(&self, run: &RunInfo) {
        if self.json {
            self.write_event(Kind::Message, "already_ran", json!({ "last_run": http::json::run(run) }));
        } else if self.is_terminal && !run.has_failed() {
            self.note(&format!("{:?} {run}", self.name.borrow()));
        }
    }

    pub(super) fn acquired(&self, client: &Client, lease: &Lease) {
        self.name.replace(lease.name().to_string());
        if self.json {
            let list = |names: Vec<Name>| names.iter().map(Name::as_str).collect::<Value>();
            let fields = json!({
                "agent": client.name().as_str(),
                "token": lease.token().to_string(),
                "ttl_ms": http::json::milliseconds(lease.ttl()),
                "names": list(lease.names()),
                "subtrees": list(lease.subtrees()),
            });
            self.write_event(Kind::Message, "acquired", fields);
        }
    }

    pub(super) fn released(&self) {
        if self.json {
            self.write_event(Kind::Message, "released", json!({}));
        }
    }

    /// Reports the position in the queue, unless the last report was the same.
    pub(super) fn queued(
        &self,
        requested: &RequestedNames,
        report: &QueueReport,
        reported: Option<&QueueReport>,
    ) {
        let QueueReport { name, position, waiters, holder, .. } = report;

        // Without a time limit, no error would ever name this cause.
        if let Some(cause) = report.other_total.clone()
            && reported.is_none_or(|old| old.other_total.is_none())
        {
            self.clear_queue_line();
            self.report_error("note", cause);
        }

        if self.json {
            if reported
                .is_none_or(|old| (&old.name, old.position, old.waiters) != (name, *position, *waiters))
            {
                let fields =
                    json!({ "position": position, "waiters": waiters, "waiting_for": name.as_str() });
                self.write_event(Kind::Progress, "queued", fields);
            }
            return;
        }
        let holder = holder.as_ref().map_or_else(String::new, |holder| {
            let since = output::format_time(holder.since);
            let agent = leasehold::leases::look_alike::escape(holder.agent.as_str());
            format!(", held by {agent} since {since} with token {}", holder.token)
        });
        let queue = if requested.is_plain() { String::new() } else { format!("; now for {name:?}") };
        let text =
            format!("leasehold: waiting for {requested}{queue}{holder}: position {position} of {waiters}");
        if self.is_terminal {
            self.shows_queue_line.set(true);
            standard_error::write(Kind::Progress, format!("\r\x1b[K{text}"));
        } else {
            standard_error::write(Kind::Progress, format!("{text}\n"));
        }
    }

    /// Removes the position in the queue from the terminal.
    pub(super) fn clear_queue_line(&self) {
        if self.shows_queue_line.take() {
            standard_error::write(Kind::Message, "\r\x1b[K");
        }
    }
}
