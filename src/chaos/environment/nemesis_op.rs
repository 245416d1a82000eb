//! The operations of the nemesis.

use std::{fmt, time::Duration};

use super::{
    disk::{CopyMethod, DiskFault},
    dns::DnsConditions,
    failpoints::FailpointRule,
    link_conditions::LinkConditions,
};

/// An operation of the nemesis. Agents are identified by their numbers, from 0.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum NemesisOp {
    /// Ends the agent's process, as `kill -9` does. The disk keeps what was written, and connections are reset. But with most
    /// plans, the [destructors](crate::chaos::FaultPlan#destructors) of its clients run.
    Crash(usize),
    /// Cuts the power of the agent's machine. The disk loses what was not synced, and connections stay silent.
    PowerLoss(usize),
    /// Starts the agent on its disk. A running agent is crashed first.
    Restart(usize),
    /// Stops the agent's process, as `SIGSTOP` does. Its clocks continue.
    Pause(usize),
    /// Suspends the agent's machine. Its timers stand still, and the clock for leases continues.
    Suspend(usize),
    /// Continues an agent that was paused or suspended.
    Resume(usize),
    /// Drops the messages from one agent to another.
    Cut {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// Ends a [`Cut`](Self::Cut).
    Heal {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// Cuts the agent off from all others, in both directions.
    Isolate(usize),
    /// Ends an [`Isolate`](Self::Isolate).
    Rejoin(usize),
    /// Ends every cut and isolation.
    HealAll,
    /// Changes the conditions on all links.
    LinkConditions(LinkConditions),
    /// Changes the conditions on one link.
    LinkConditionsBetween {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The new conditions.
        conditions: LinkConditions,
    },
    /// Changes the rate of the agent's clocks.
    ClockRate {
        /// The agent.
        agent: usize,
        /// In parts per million too fast, between -900 000 and 1 000 000.
        ppm: i64,
    },
    /// Changes the rate of the agent's timers, as NTP does. Its clock for leases isn't affected.
    TimerRate {
        /// The agent.
        agent: usize,
        /// In parts per million faster than the clock for leases, between -900 000 and 1 000 000.
        ppm: i64,
    },
    /// Makes the agent's clocks jump forward.
    ClockForward {
        /// The agent.
        agent: usize,
        /// The distance.
        by: Duration,
    },
    /// Makes the agent's clock for leases jump back. Its timers are not affected.
    ClockBack {
        /// The agent.
        agent: usize,
        /// The distance.
        by: Duration,
    },
    /// Makes the agent's wall clock wrong.
    WallClock {
        /// The agent.
        agent: usize,
        /// The error in milliseconds. If it is positive, the clock is ahead.
        wrong_ms: i64,
    },
    /// Starts or ends a fault of the agent's disk.
    Disk {
        /// The agent.
        agent: usize,
        /// The fault.
        fault: DiskFault,
    },
    /// Replaces the rule for faults at [failpoints](crate::chaos::Failpoint).
    #[doc(hidden)]
    ArmFailpoints(FailpointRule),
    /// Ends faults at failpoints.
    #[doc(hidden)]
    DisarmFailpoints,
    /// Ends the agent's process, and empties its disk: the next agent on this machine is a new member.
    Wipe {
        /// The agent.
        agent: usize,
        /// Whether the agent is configured to join the others from then on. Otherwise a founder starts with the list of
        /// founders.
        joins: bool,
    },
    /// Ends the processes of two agents. Each has the other's address from then on.
    SwapAddresses(usize, usize),
    /// Copies what is on the agent's disk. An earlier copy of it is forgotten.
    CopyDisk(usize),
    /// Ends the agent's process, and replaces the content of its disk by the [copy](Self::CopyDisk) of a disk: its own, or
    /// that of another agent. Nothing happens if there is no copy.
    RestoreDisk {
        /// The agent.
        agent: usize,
        /// The agent whose disk was copied.
        from: usize,
        /// How it was copied.
        method: CopyMethod,
    },
    /// Starts a spare agent for the first time. It joins the others.
    Join {
        /// The agent.
        agent: usize,
        /// Whether it never votes.
        learner_only: bool,
    },
    /// Shuts the agent down, as `SIGTERM` does, also while it starts. Its [process](crate::chaos::Sim::has_process) ends
    /// when that is done.
    Stop(usize),
    /// Changes the answers of the DNS name by which agents [discover](crate::chaos::SimBuilder::discover) each other.
    Dns(DnsConditions),
    /// Makes each lookup of that name take this much longer.
    DnsDelay(Duration),
    /// Lets each agent take this time for each message, as in [`Fault::SlowProcessors`](crate::chaos::Fault::SlowProcessors).
    MessageTime(Duration),
    /// Cuts each answer of that name off after this many random addresses, or after none.
    DnsAnswerMax(Option<usize>),
    /// Gives these agents another DNS name from their next start on, so they are a second fleet. The first name goes on listing the
    /// present addresses of those that are `stale`.
    SecondFleet {
        /// The agents of the second fleet.
        agents: Vec<usize>,
        /// Some of them.
        stale: Vec<usize>,
    },
    /// Lets the load balancer at [`Sim::BALANCER`](crate::chaos::Sim::BALANCER) pass new connections to these agents in turn. Open
    /// connections stay.
    Balancer(Vec<usize>),
    /// Drops the new connections from a machine to the address of an agent, which may be its own, as a NAT does. Those through the load
    /// balancer arrive. [`HealAll`](Self::HealAll) ends it.
    Unroutable {
        /// The agent on that machine.
        from: usize,
        /// The agent with the address.
        to: usize,
    },
}

impl NemesisOp {
    /// The affected agents. Empty if it affects all.
    pub(super) fn agents(&self) -> Vec<usize> {
        match self {
            Self::Crash(agent)
            | Self::PowerLoss(agent)
            | Self::Restart(agent)
            | Self::Stop(agent)
            | Self::Pause(agent)
            | Self::Suspend(agent)
            | Self::Resume(agent)
            | Self::Isolate(agent)
            | Self::Rejoin(agent)
            | Self::ClockRate { agent, .. }
            | Self::TimerRate { agent, .. }
            | Self::ClockForward { agent, .. }
            | Self::ClockBack { agent, .. }
            | Self::WallClock { agent, .. }
            | Self::Disk { agent, .. }
            | Self::Wipe { agent, .. }
            | Self::CopyDisk(agent)
            | Self::Join { agent, .. } => vec![*agent],
            Self::SwapAddresses(one, other) => vec![*one, *other],
            Self::RestoreDisk { agent, from, .. } => vec![*agent, *from],
            Self::Cut { from, to }
            | Self::Heal { from, to }
            | Self::Unroutable { from, to }
            | Self::LinkConditionsBetween { from, to, .. } => {
                vec![*from, *to]
            }
            Self::SecondFleet { agents, stale } => [&agents[..], stale].concat(),
            Self::Balancer(agents) => agents.clone(),
            Self::HealAll
            | Self::DnsAnswerMax(_)
            | Self::Dns(_)
            | Self::DnsDelay(_)
            | Self::MessageTime(_)
            | Self::LinkConditions(_)
            | Self::ArmFailpoints(_)
            | Self::DisarmFailpoints => Vec::new(),
        }
    }
}

/// As in a trace.
impl fmt::Display for NemesisOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
