//! The log of `agent`, on standard error.

use std::{io, str::FromStr as _};

use chrono::SecondsFormat;
use serde_json::json;
use tracing_subscriber::{filter::Targets, fmt, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use crate::{
    args::LogFormat,
    output, runtime,
    standard_error::{self, Kind, describe_drop},
};

/// The log level if RUST_LOG is not set.
const DEFAULT_LOG_LEVEL: &str = "info";
/// openraft warns about each heartbeat that a dead member doesn't answer. The agent itself reports a dead member once.
/// RUST_LOG can still set a level for `openraft`.
const OPENRAFT_LOG_LEVEL: &str = "openraft=error";

/// Turns the log on.
pub(crate) fn init(format: LogFormat) {
    let filter = |levels: &str| Targets::from_str(&format!("{OPENRAFT_LOG_LEVEL},{levels}"));
    let levels = std::env::var("RUST_LOG").unwrap_or_default();
    let levels: Vec<&str> = levels.split(',').map(str::trim).filter(|level| !level.is_empty()).collect();
    let requested = (!levels.is_empty()).then(|| filter(&levels.join(",")));
    let mistake = requested.as_ref().and_then(|requested| requested.as_ref().err()).map(ToString::to_string);
    let filter =
        requested.and_then(Result::ok).or_else(|| filter(DEFAULT_LOG_LEVEL).ok()).unwrap_or_default();
    standard_error::set_drop_notice(match format {
        LogFormat::Text => drop_notice_as_text,
        LogFormat::Json => drop_notice_as_json,
    });
    // The subscriber would write its own errors directly, and could block.
    let lines = fmt::layer().with_writer(|| LineWriter).log_internal_errors(false);
    let log = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => log.with(lines.with_ansi(output::use_colour(&io::stderr()))).init(),
        LogFormat::Json => log.with(lines.json()).init(),
    }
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
struct LineWriter;

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        standard_error::write(Kind::Message, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
