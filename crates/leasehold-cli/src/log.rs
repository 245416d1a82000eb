//! The log of `agent`, on standard error.

use std::{io, str::FromStr as _};

use chrono::SecondsFormat;
use serde_json::json;
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt,
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

use crate::{
    args::LogFormat,
    output, runtime,
    standard_error::{self, Kind, describe_drop},
};

/// The log level if RUST_LOG is not set.
const DEFAULT_LOG_LEVEL: &str = "info";
/// openraft warns about each heartbeat that a dead member doesn't answer. The agent itself reports a dead member once.
/// openraft also logs an error when a change of the members meets a new leader, as at a stop. The agent repeats that change.
/// RUST_LOG can still set a level for `openraft`.
const OPENRAFT_LOG_LEVEL: &str = "openraft=error,openraft::raft::api::management=off";

/// The levels to log, and the mistake in RUST_LOG if it has one.
fn filter() -> (Targets, Option<String>) {
    let filter = |levels: &str| Targets::from_str(&format!("{OPENRAFT_LOG_LEVEL},{levels}"));
    let levels = std::env::var("RUST_LOG").unwrap_or_default();
    let levels: Vec<&str> = levels.split(',').map(str::trim).filter(|level| !level.is_empty()).collect();
    let requested = (!levels.is_empty()).then(|| filter(&levels.join(",")));
    let mistake = requested.as_ref().and_then(|requested| requested.as_ref().err()).map(ToString::to_string);
    let filter =
        requested.and_then(Result::ok).or_else(|| filter(DEFAULT_LOG_LEVEL).ok()).unwrap_or_default();
    (filter, mistake)
}

/// Turns the log on.
pub(crate) fn init(format: LogFormat) {
    let (filter, mistake) = filter();
    standard_error::set_drop_notice(match format {
        LogFormat::Text => drop_notice_as_text,
        LogFormat::Json => drop_notice_as_json,
    });
    // The subscriber would write its own errors directly, and could block.
    let write = |record: &[u8]| standard_error::write(Kind::Message, one_line(record));
    let lines = fmt::layer().with_writer(move || LineWriter(write)).log_internal_errors(false);
    let log = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => log.with(lines.with_ansi(output::use_colour(&io::stderr()))).init(),
        LogFormat::Json => log.with(lines.json()).init(),
    }
    warn_of(mistake);
}

/// Gives only the library's warnings about scheduled jobs to this function, as plain messages.
pub(crate) fn init_for_jobs(write: impl Fn(&str) + Clone + Send + Sync + 'static) {
    let modules = ["leasehold::lease::job", "leasehold::lease::acquisition::slot"];
    let filter = Targets::new().with_targets(modules.map(|module| (module, LevelFilter::WARN)));
    let write = move |record: &[u8]| write(one_line(record).trim());
    let lines = fmt::layer().with_writer(move || LineWriter(write.clone())).log_internal_errors(false);
    let lines = lines.without_time().with_level(false).with_target(false).with_ansi(false);
    tracing_subscriber::registry().with(filter).with(lines).init();
}

/// Turns the log on, and gives each line to this function instead. A line begins with its level.
pub(crate) fn init_with(write: impl Fn(&str) + Clone + Send + Sync + 'static) {
    let (filter, mistake) = filter();
    let write = move |record: &[u8]| write(&one_line(record));
    let lines = fmt::layer().with_writer(move || LineWriter(write.clone())).log_internal_errors(false);
    tracing_subscriber::registry()
        .with(filter)
        .with(lines.without_time().with_target(false).with_ansi(false))
        .init();
    warn_of(mistake);
}

/// A record may quote a text with several lines, such as the error of a parser.
fn one_line(record: &[u8]) -> String {
    String::from_utf8_lossy(record).trim_end().replace('\n', " ") + "\n"
}

fn warn_of(mistake: Option<String>) {
    if let Some(error) = mistake {
        tracing::warn!(error, "RUST_LOG is ignored; write levels such as debug, or info,leasehold=debug");
    }
}

fn drop_notice_as_text(lines: u64) -> String {
    format!("{}  WARN {}: {}", timestamp(), module_path!(), describe_drop(lines))
}

fn drop_notice_as_json(lines: u64) -> String {
    let fields = json!({ "message": describe_drop(lines), "lines": lines });
    json!({ "timestamp": timestamp(), "level": "WARN", "fields": fields, "target": module_path!() })
        .to_string()
}

fn timestamp() -> String {
    runtime::wall_clock().to_rfc3339_opts(SecondsFormat::Micros, true)
}

/// The subscriber passes each line in one call.
struct LineWriter<F>(F);

impl<F: Fn(&[u8])> io::Write for LineWriter<F> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
