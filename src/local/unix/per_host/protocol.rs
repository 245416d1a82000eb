//! The lines between a worker and the agent of its host. The two may be of different releases, so words are only ever added at the end.
//!
//! | from | line | |
//! | --- | --- | --- |
//! | worker | `hello RELEASE VARIABLE=CHECKSUM…` | its settings |
//! | agent | `welcome ADDRESS ready\|starting TIMING…` | or it closes the connection, because it ends |
//! | agent | `differs VARIABLE…` | it has other settings, and other workers |
//! | agent | `log LEVEL TEXT` | to one of the workers |
//! | worker | `bye` | the agent closes the connection when the worker may end |

use std::{collections::BTreeMap, io, time::Duration};

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::{config::Timing, types::Drift};

/// A longer line ends the connection.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// A longer message of the log is cut off.
const LOG_CHARS_MAX: usize = LINE_BYTES_MAX / 8;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Line {
    Hello {
        release: String,
        checksums: BTreeMap<String, u32>,
    },
    Welcome(Welcome),
    Differs(Vec<String>),
    Log {
        level: String,
        text: String,
    },
    Bye,
    /// Of a later release.
    Unknown,
}

/// What a worker needs to make a client.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Welcome {
    pub(super) address: String,
    pub(super) is_ready: bool,
    pub(super) timing: Timing,
}

impl Line {
    pub(super) fn log(line: &str) -> Self {
        let (level, text) = line.trim().split_once(' ').unwrap_or_default();
        let text = text.chars().take(LOG_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect();
        Self::Log { level: level.to_owned(), text }
    }

    fn encode(&self) -> String {
        match self {
            Self::Hello { release, checksums } => checksums
                .iter()
                .fold(format!("hello {release}"), |line, (name, sum)| format!("{line} {name}={sum}")),
            Self::Welcome(Welcome { address, is_ready, timing }) => {
                let Timing {
                    heartbeat,
                    election_timeout_min,
                    election_timeout_max,
                    ttl,
                    ttl_max_default,
                    ..
                } = timing;
                let spans = [heartbeat, election_timeout_min, election_timeout_max, ttl, ttl_max_default];
                let spans = spans.map(|span| span.as_millis().to_string()).join(" ");
                let state = if *is_ready { "ready" } else { "starting" };
                format!("welcome {address} {state} {spans} {}", timing.clock_drift_max.ppm())
            }
            Self::Differs(variables) => format!("differs {}", variables.join(" ")),
            Self::Log { level, text } => format!("log {level} {text}"),
            Self::Bye => "bye".to_owned(),
            Self::Unknown => String::new(),
        }
    }

    fn decode(line: &str) -> Option<Self> {
        let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
        let mut words = rest.split(' ');
        Some(match kind {
            "hello" => {
                let release = words.next()?.to_owned();
                let checksums = words.filter_map(|word| word.split_once('='));
                let checksums = checksums.map(|(name, sum)| Some((name.to_owned(), sum.parse().ok()?)));
                Self::Hello { release, checksums: checksums.collect::<Option<_>>()? }
            }
            "welcome" => {
                let (address, is_ready) = (words.next()?.to_owned(), words.next()? == "ready");
                let mut span = || words.next()?.parse().ok().map(Duration::from_millis);
                let timing = Timing {
                    heartbeat: span()?,
                    election_timeout_min: span()?,
                    election_timeout_max: span()?,
                    ttl: span()?,
                    ttl_max_default: span()?,
                    clock_drift_max: Drift::from_ppm(words.next()?.parse().ok()?)?,
                };
                Self::Welcome(Welcome { address, is_ready, timing })
            }
            "differs" => Self::Differs(words.map(str::to_owned).collect()),
            "log" => Self::log(rest),
            "bye" => Self::Bye,
            _ => return None,
        })
    }

    pub(super) async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        stream.write_all((self.encode() + "\n").as_bytes()).await
    }

    /// `None` at the end of the connection. A future that is dropped may have taken a part of a line.
    pub(super) async fn read(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<Self> {
        let mut line = Vec::new();
        stream.take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).await.ok()?;
        Some(Self::decode(&String::from_utf8_lossy(line.strip_suffix(b"\n")?)).unwrap_or(Self::Unknown))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_text_and_may_get_more_words() {
        let welcome = Welcome { address: "[::1]:7100".to_owned(), is_ready: false, timing: Timing::wan() };
        for (line, text) in [
            (
                Line::Hello { release: "0.1.2".to_owned(), checksums: [("TTL".to_owned(), 7)].into() },
                "hello 0.1.2 TTL=7",
            ),
            (Line::Welcome(welcome), "welcome [::1]:7100 starting 500 2500 3000 30000 30000 10000"),
            (Line::Bye, "bye"),
        ] {
            assert_eq!(line.encode(), text);
            assert_eq!(Line::decode(&format!("{text} more")), Some(line));
        }
        assert_eq!(Line::log(" WARN two\nlines\n").encode(), "log WARN two lines");
        assert_eq!(Line::decode("welcome a:1 ready 500"), None);
    }
}
