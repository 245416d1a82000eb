//! `watch`: prints every change as it happens.

use std::{convert::identity, io};

use leasehold::{
    Token,
    events::{Change, ChangeKind, EndReason, Watch},
    http::json,
    leases::{Name, look_alike::escape},
    members::AgentName,
};
use rustix::process::Signal;

use crate::{
    args::WatchArgs,
    connect::{Connector, QUERY_CONNECT_TIMEOUT},
    error::{CliError, describe_error, print_error},
    outages::report_outages,
    output,
    runtime::{self, Either, never, race, select2},
    signals::Signals,
};

pub(crate) const HELP: &str = "\
Each line has the time, the log index, the name of the lease and the change. If
the agent that answers fails, the watch continues at another one without
missing a change. Messages on standard error report that the cluster doesn't
answer or has no majority, and that it answers again. SIGINT, SIGTERM and a
closed output end the watch with exit code 0. A change of a set has a line for
each of its names and subtrees that is watched.

Fields of --json, for each change: time, index, set (as in `leases`), event, and
  granted             name, agent, token, ttl_ms, metadata
  ended               name, agent, token, how (released, cancelled, expired,
                      transferred or revoked), cause (as in `history`), by,
                      reason
  revoked             name, agent, token, by, reason, successor (or null)
  queued              name, agent
  left_queue          name, agent, cause
  lock_delay_started  name, agent, token, delay_ms
  lock_delay_ended    name
  current_leases      leases (as printed by `leases`), complete, lagged (true
                      if earlier changes are missing)

Example:
  leasehold watch --prefix orders/ --connect app:7100 --json";

/// Prints changes until a signal arrives or the output is closed.
pub(crate) async fn watch(args: WatchArgs) -> Result<(), CliError> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    if let Some(name) = &args.name {
        Name::new(name).map_err(CliError::usage)?;
    }
    let start = async {
        let connector = Connector::new(&args.query.connect, None)?;
        let client = connector.connect(|builder| builder.connect_within(QUERY_CONNECT_TIMEOUT)).await?;
        let watch = match &args.name {
            Some(name) => client.watch(name).await?,
            None => client.watch_prefix(args.prefix.as_deref().unwrap_or_default()).await?,
        };
        Ok::<_, CliError>((client, watch))
    };
    let (client, mut watch) = match select2(start, signals.next()).await {
        Either::First(started) => started?,
        Either::Second(_) => return Ok(()),
    };
    if let Some(index) = args.since {
        watch = watch.since(index);
    } else if args.current {
        watch = watch.with_current_leases();
    }

    // The watch itself retries silently.
    let outages = report_outages(&client, |message| print_error(&describe_error(message)));
    let result = race(print_changes(&mut watch, args.query.json), identity)
        .or(outages, never)
        .or(signals.next(), |_| Ok(()))
        .or(runtime::reader_closed(io::stdout()), Ok)
        .await;

    // A second signal ends the program at once.
    let _ = select2(client.close(), signals.next()).await;
    result
}

async fn print_changes(watch: &mut Watch, json: bool) -> Result<(), CliError> {
    let colour = output::use_colour(&io::stdout());
    while let Some(change) = watch.next().await {
        let lines =
            if json { vec![json::change(&change).to_string()] } else { change_lines(&change, colour) };
        for line in lines {
            // On another thread: a full pipe must not keep this task from handling signals.
            match runtime::run_blocking(move || output::try_print_line(&line)).await {
                Some(Ok(())) => {}
                None => return Ok(()),
                Some(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                Some(Err(error)) => {
                    return Err(CliError::new("can't write to standard output").because(error).help(
                        format!("fix that, then continue with --since {}", change.index.saturating_sub(1)),
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Time, index, name, change, agent, token. Not aligned: the width of later lines is unknown.
fn change_lines(change: &Change, colour: bool) -> Vec<String> {
    const PLAIN: u8 = 0;
    const GREEN: u8 = 32;
    const RED: u8 = 31;
    const YELLOW: u8 = 33;
    let paint = |text: &str, code: u8| {
        if colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    };
    let start = format!("{}  {}", json::time(change.time), change.index);
    let line = |name: &Name, what: &str, agent: &AgentName, token: &Token| {
        format!("{}  {what}  {}  token {token}", escape(name.as_str()), escape(agent.as_str()))
    };
    let text = match &change.kind {
        ChangeKind::Granted { name, agent, token, .. } => line(name, &paint("granted", GREEN), agent, token),
        ChangeKind::Ended { name, agent, token, reason } => {
            let colour = if matches!(reason, EndReason::Released) { PLAIN } else { RED };
            line(name, &paint(&escape(&reason.to_string()), colour), agent, token)
        }
        ChangeKind::Revoked { name, agent, token, by, reason, successor } => {
            let what = match successor {
                Some(successor) => format!("being transferred to {successor} by {by} ({reason})"),
                None => format!("being revoked by {by} ({reason})"),
            };
            line(name, &paint(&escape(&what), YELLOW), agent, token)
        }
        ChangeKind::Queued { name, agent } => {
            format!("{}  queued  {}", escape(name.as_str()), escape(agent.as_str()))
        }
        ChangeKind::LeftQueue { name, agent } => {
            format!("{}  left the queue  {}", escape(name.as_str()), escape(agent.as_str()))
        }
        ChangeKind::LockDelayStarted { name, agent, token, delay } => {
            let what = format!("lock delay of {delay:?} begins");
            line(name, &paint(&what, YELLOW), agent, token)
        }
        ChangeKind::LockDelayEnded { name } => format!("{}  lock delay ends", escape(name.as_str())),
        ChangeKind::CurrentLeases { leases, complete, lagged } => {
            let mut lines = Vec::new();
            if *lagged {
                let warning = "earlier changes are missing; these leases are held now:";
                lines.push(format!("{start}  {}", paint(warning, YELLOW)));
            }
            lines.extend(leases.iter().map(|(name, holder)| {
                let set = output::set_suffix(holder.set.as_ref());
                format!("{start}  {}{set}", line(name, "held", &holder.agent, &holder.token))
            }));
            if leases.is_empty() {
                lines.push(format!("{start}  no lease is held"));
            }
            if !complete {
                lines.push(format!("{start}  … and more; `leasehold leases` lists all"));
            }
            return lines;
        }
        other => format!("a change that this version doesn't know: {other:?}"),
    };
    let cause = change.cause.map_or_else(String::new, |cause| format!("  ({cause})"));
    vec![format!("{start}  {text}{cause}{}", output::set_suffix(change.set.as_ref()))]
}
