//! The command line.

use std::time::Duration;

use harness::Result;

use crate::peers::{PEERS, Peer};

/// What to measure, and how exactly.
pub(crate) struct Options {
    pub(crate) peers: Vec<&'static Peer>,
    /// How often each figure is measured.
    pub(crate) rounds: usize,
    /// How long one rate is measured. The other times are multiples of it.
    pub(crate) duration: Duration,
}

impl Options {
    pub(crate) fn parse(args: &[String]) -> Result<Self> {
        let (mut is_quick, mut rounds, mut names) = (false, None, Vec::new());
        let mut args = args.iter().map(String::as_str);
        while let Some(arg) = args.next() {
            match arg {
                "--quick" => is_quick = true,
                "--rounds" => {
                    let number = args.next().and_then(|number| number.parse().ok());
                    rounds =
                        Some(number.filter(|number| *number > 0).ok_or("--rounds needs a number above 0")?);
                }
                name if PEERS.iter().any(|peer| peer.name == name) => names.push(name),
                other => return Err(format!("{other} is neither an option nor a peer\n\n{}", usage()).into()),
            }
        }
        let (default_rounds, seconds) = if is_quick { (3, 1) } else { (5, 3) };
        Ok(Self {
            peers: PEERS.iter().filter(|peer| names.is_empty() || names.contains(&peer.name)).collect(),
            rounds: rounds.unwrap_or(default_rounds),
            duration: Duration::from_secs(seconds),
        })
    }
}

/// The text of `--help`.
pub(crate) fn usage() -> String {
    let names: Vec<&str> = PEERS.iter().map(|peer| peer.name).collect();
    format!(
        "usage: compare [--quick] [--rounds NUMBER] [PEER…]\n\n\
         --quick   three rounds with rates of 1 s, instead of five rounds with rates of 3 s\n\
         --rounds  another number of rounds\n\
         PEER      measures only these: {}",
        names.join(", ")
    )
}
