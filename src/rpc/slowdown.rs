//! [`Slowdown`]: a part of a cluster that is slow. It is public, and part of the wire format.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::{round_to_ms, user};

/// A disk, a link or a name lookup that is slow. The cluster goes on with it, as far as a majority works. Its text names the part,
/// the delay, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Slowdown {
    /// The writes to a disk take long.
    #[non_exhaustive]
    Disk {
        /// The agent that has the disk.
        agent: String,
        /// The time of a write, or the time for which none has ended.
        delay: Duration,
        /// Whether no write has ended for several seconds.
        hangs: bool,
    },
    /// The round trips between two agents take long.
    #[non_exhaustive]
    Link {
        /// The agent that has measured it.
        agent: String,
        /// The other agent.
        peer: String,
        /// The time of a round trip.
        delay: Duration,
    },
    /// An agent reaches another one only through a third.
    #[non_exhaustive]
    CutLink {
        /// The agent that has noticed it.
        agent: String,
        /// The other agent.
        peer: String,
        /// The agent that passes the messages on.
        relay: String,
    },
    /// The lookups of a DNS name take long.
    #[non_exhaustive]
    Lookup {
        /// The agent that looks it up.
        agent: String,
        /// The name, with its port.
        name: String,
        /// The time of a lookup.
        delay: Duration,
    },
}

impl Slowdown {
    /// The kind of part, as metrics and JSON name it: `disk`, `link`, `cut_link` or `lookup`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Disk { .. } => "disk",
            Self::Link { .. } => "link",
            Self::CutLink { .. } => "cut_link",
            Self::Lookup { .. } => "lookup",
        }
    }

    /// The agent that has the part.
    #[must_use]
    pub fn agent(&self) -> &str {
        let (Self::Disk { agent, .. }
        | Self::Link { agent, .. }
        | Self::CutLink { agent, .. }
        | Self::Lookup { agent, .. }) = self;
        agent
    }

    /// The other end of a link, or the name of a lookup.
    #[must_use]
    pub fn target(&self) -> Option<&str> {
        match self {
            Self::Disk { .. } => None,
            Self::Link { peer, .. } | Self::CutLink { peer, .. } => Some(peer),
            Self::Lookup { name, .. } => Some(name),
        }
    }

    /// How long the part takes. `None` for a link that is cut.
    #[must_use]
    pub fn delay(&self) -> Option<Duration> {
        match self {
            Self::Disk { delay, .. } | Self::Link { delay, .. } | Self::Lookup { delay, .. } => Some(*delay),
            Self::CutLink { .. } => None,
        }
    }

    /// Whether both are about the same part, whichever agent has reported it, and whatever its delay.
    #[must_use]
    pub fn is_same_part(&self, other: &Self) -> bool {
        let (ends, other_ends) = ((Some(self.agent()), self.target()), (Some(other.agent()), other.target()));
        let is_link = matches!(self, Self::Link { .. } | Self::CutLink { .. });
        self.kind() == other.kind() && (ends == other_ends || is_link && ends == (other_ends.1, other_ends.0))
    }
}

impl fmt::Display for Slowdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let delay = round_to_ms(self.delay().unwrap_or_default());
        match self {
            Self::Disk { agent, hangs: true, .. } => {
                write!(
                    f,
                    "the disk of {} hangs: no write has ended for {delay:?}; check or replace it",
                    user(agent)
                )
            }
            Self::Disk { agent, .. } => {
                write!(
                    f,
                    "the disk of {} is slow: a write takes {delay:?}; check what else uses it",
                    user(agent)
                )
            }
            Self::Link { agent, peer, .. } => {
                write!(
                    f,
                    "the link between {} and {} is slow: a round trip takes {delay:?}; check the network, and the load of both",
                    user(agent),
                    user(peer)
                )
            }
            Self::CutLink { agent, peer, relay } => {
                write!(
                    f,
                    "the link between {} and {} is cut or much too slow, so {} relays; check routes and firewalls",
                    user(agent),
                    user(peer),
                    user(relay)
                )
            }
            Self::Lookup { agent, name, .. } => {
                write!(
                    f,
                    "the DNS lookup of {name} takes {delay:?} at {}; check its name servers",
                    user(agent)
                )
            }
        }
    }
}
