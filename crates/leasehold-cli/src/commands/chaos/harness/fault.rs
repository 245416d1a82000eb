//! The faults, and their effects on links.

use std::{fmt, time::Duration};

use super::{hosts::replica_name, network::LinkConditions};

/// The commands of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Program,
    /// An agent in a process of its own, beside a program that is only a client.
    Agent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// SIGSTOP, and SIGCONT at the end.
    Pause,
    /// SIGKILL, and a new start at the end.
    Kill,
    /// SIGTERM, and a new start at the end.
    Stop,
    /// SIGKILL, and a new start at once.
    Restart,
    /// The host and its peers reach only each other.
    Partition,
    CantSend,
    CantReceive,
    /// A partial partition: between the host and its peers only.
    CutLink,
    CutLinkOneWay,
    /// Of the packets from and to the host.
    Delay {
        milliseconds: u64,
    },
    /// Loses this share of the packets from and to the host, and duplicates as many.
    Loss {
        percent: u8,
    },
    /// A partition of the host, while this request of an exchange with the service is held back. It ends after a takeover.
    LateRequest {
        request: u64,
    },
    /// The service has answered this request of an exchange, and the connection is reset instead.
    LostAnswer {
        request: u64,
    },
}

impl Kind {
    pub(crate) fn is_of_process(self) -> bool {
        matches!(self, Self::Pause | Self::Kill | Self::Stop | Self::Restart)
    }

    /// Whether it can cost a holder its lease. The cluster works around the other faults.
    pub(crate) fn is_severe(self) -> bool {
        self.is_of_process()
            || matches!(self, Self::Partition | Self::CantSend | Self::CantReceive | Self::LateRequest { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) host: usize,
    /// The other hosts on its side of a partition, or at the other end of a cut link.
    pub(crate) peers: Vec<usize>,
    /// The command that a fault of processes hits; `None` for all commands of the host.
    pub(crate) role: Option<Role>,
    pub(crate) length: Duration,
}

impl Fault {
    pub(crate) fn of_host(kind: Kind, host: usize, length: Duration) -> Self {
        Self { kind, host, peers: Vec::new(), role: None, length }
    }

    /// Whether it is a severe fault for this command.
    pub(crate) fn hits(&self, host: usize, role: Role) -> bool {
        if self.kind.is_of_process() {
            host == self.host && self.role.is_none_or(|own| own == role)
        } else {
            self.kind.is_severe() && self.is_on_own_side(host)
        }
    }

    fn is_on_own_side(&self, host: usize) -> bool {
        host == self.host || self.peers.contains(&host)
    }

    /// Adds its effect to a link between two replicas.
    pub(super) fn apply(&self, from: usize, to: usize, link: &mut LinkConditions) {
        let is_own = from == self.host || to == self.host;
        match self.kind {
            Kind::Partition | Kind::LateRequest { .. } => {
                link.is_cut |= self.is_on_own_side(from) != self.is_on_own_side(to)
            }
            Kind::CantSend => link.is_cut |= from == self.host,
            Kind::CantReceive => link.is_cut |= to == self.host,
            Kind::CutLink => link.is_cut |= is_own && self.is_on_own_side(from) && self.is_on_own_side(to),
            Kind::CutLinkOneWay => link.is_cut |= from == self.host && self.peers.contains(&to),
            Kind::Delay { milliseconds } if is_own => link.delay += Duration::from_millis(milliseconds),
            Kind::Loss { percent } if is_own => {
                link.loss = link.loss.max(f64::from(percent) / 100.0);
                link.duplication = link.loss;
            }
            _ => {}
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = replica_name(self.host);
        let peers = self.peers.iter().copied().map(replica_name).collect::<Vec<_>>().join(", ");
        let command = match self.role {
            None => host.clone(),
            Some(Role::Program) => format!("the program of {host}"),
            Some(Role::Agent) => format!("the agent of {host}"),
        };
        match self.kind {
            Kind::Pause => write!(f, "pause: {command} is frozen"),
            Kind::Kill => write!(f, "kill: {command} gets SIGKILL, and stays down"),
            Kind::Stop => write!(f, "stop: {command} gets SIGTERM, and stays down"),
            Kind::Restart => return write!(f, "restart: {command} gets SIGKILL, and starts again at once"),
            Kind::Partition if peers.is_empty() => write!(f, "partition: {host} is cut off"),
            Kind::Partition => write!(f, "partition: {host}, {peers} are cut off"),
            Kind::CantSend => write!(f, "one-way partition: {host} can't send"),
            Kind::CantReceive => write!(f, "one-way partition: {host} can't receive"),
            Kind::CutLink => write!(f, "partial partition: {host} and {peers} can't reach each other"),
            Kind::CutLinkOneWay => write!(f, "partial one-way partition: {host} can't send to {peers}"),
            Kind::Delay { milliseconds } => {
                write!(f, "delay: packets of {host} take up to {milliseconds} ms")
            }
            Kind::Loss { percent } => write!(f, "loss: {host} loses {percent} % of its packets"),
            Kind::LateRequest { request } => {
                return write!(
                    f,
                    "late request: {host} is cut off, and request {request} of its exchange with the service is held back"
                );
            }
            Kind::LostAnswer { request } => {
                return write!(
                    f,
                    "lost answer: the service has answered request {request} of an exchange, but {host} doesn't get that"
                );
            }
        }?;
        write!(f, " for {:.1} s", self.length.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cut links among four hosts, each as its sender and its receiver.
    fn cut_links(kind: Kind, peers: &[usize]) -> String {
        let fault = Fault { kind, host: 0, peers: peers.to_vec(), role: None, length: Duration::ZERO };
        let links = (0..4).flat_map(|from| (0..4).map(move |to| (from, to))).filter(|&(from, to)| {
            let mut link = LinkConditions::default();
            fault.apply(from, to, &mut link);
            from != to && link.is_cut
        });
        links.map(|(from, to)| format!("{from}{to}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_partition_cuts_its_links_and_no_others() {
        assert_eq!(cut_links(Kind::Partition, &[]), "01 02 03 10 20 30");
        assert_eq!(cut_links(Kind::Partition, &[1]), "02 03 12 13 20 21 30 31");
        assert_eq!(cut_links(Kind::CantSend, &[]), "01 02 03");
        assert_eq!(cut_links(Kind::CantReceive, &[]), "10 20 30");
        assert_eq!(cut_links(Kind::CutLink, &[2]), "02 20");
        assert_eq!(cut_links(Kind::CutLinkOneWay, &[2]), "02");
        assert_eq!(cut_links(Kind::Pause, &[]), "");
    }
}
