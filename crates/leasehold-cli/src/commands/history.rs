//! `history`: what happened to a lease.

use leasehold::{events::PastEvents, http::json};

use crate::{
    args::HistoryArgs,
    connect::connect,
    error::{CliError, print_error},
    output::{self, Table},
};

pub(crate) const HELP: &str = "\
Shows who got the lease, waited for it, lost it, or asked for it in vain, and
when, by the clock of the leader at that time. Requests that got no lease are
known only to the agent that was asked, so this asks all members. It also works
without a majority. Each agent keeps about 8 MiB of events; with a data
directory, also over restarts. If there are more, the latest 32 of each name
stay longest, and first those of names with an expired or revoked lease among
them. If events may be missing, a line on standard error says so.

An expiry has a cause. Either a file lock proved that the process had ended, or
it fell silent: it was dead, paused or cut off for a whole ttl. The cause is
missing if the cluster still had a format from before 0.2.0.

The watchdog and the kernel's out-of-memory (OOM) killer both end a process with
SIGKILL, so the cause doesn't tell them apart. These signs differ:
  - With a watchdog, the process's log at the level INFO says that a watchdog is
    armed. It also says that its watchdog kills this process, unless the process
    was paused. After the OOM killer, the log has no warning of a lost lease.
  - Only the OOM killer is reported by dmesg, or in the container's status.
  - If the holder fell silent, the lease expires about a sixth of the ttl after
    a kill by the watchdog, and two thirds of the ttl or more after an OOM kill.
If it was the watchdog, find out why the process was paused or cut off, or why
the program didn't release or drop its lost lease.

Fields of --json, for each event: time, name, agent, index (in the Raft log),
seen_by (the agent that saw an event that is not in the log), set (as in
`leases`), event, and
  granted             token
  ended               token, how (released, cancelled, expired, transferred or
                      revoked), cause (of an expiry: process_ended or silent),
                      by, reason, exit_code (of `run --cron`)
  queued
  left_queue          how (gave_up, expired, already_ran or out_of_tokens),
                      cause
  revoked             by, reason
  lock_delay_started  delay_ms
  not_acquired        reason

Example:
  leasehold history nightly --since 12h --connect app:7100";

pub(crate) async fn history(args: HistoryArgs) -> Result<(), CliError> {
    let client = connect(&args.query.connect, None).await?;
    let past = client.history(args.name.as_deref(), args.since).await?;
    client.close().await;
    if args.query.json {
        output::print_json_lines(past.events.iter().map(json::past_event))?;
    } else {
        print(&past, &args)?;
    }
    for member in &past.silent {
        print_error(&format!(
            "agent {} at {} didn't answer; requests that it refused are missing here",
            member.agent, member.address
        ));
    }
    if past.more {
        print_error(
            "earlier events may be missing, because agents keep and send only the latest; give a name, or a shorter --since",
        );
    }
    Ok(())
}

fn print(past: &PastEvents, args: &HistoryArgs) -> Result<(), CliError> {
    if past.events.is_empty() {
        let subject = args.name.as_ref().map_or_else(|| "any lease".to_owned(), |name| format!("{name:?}"));
        return output::print_line(&match past.more {
            true => format!("it is unknown what has happened to {subject} since then"),
            false => format!("nothing is known to have happened to {subject} since then"),
        });
    }
    let mut table = Table::new(&["TIME", "NAME", "EVENT"]);
    for event in &past.events {
        let seen_by = event.seen_by.as_ref().map_or_else(String::new, |agent| format!(" (seen by {agent})"));
        let text = format!("{event}{seen_by}");
        table.add_row([output::format_time(event.time).to_string(), event.name.to_string(), text]);
    }
    table.print()
}
