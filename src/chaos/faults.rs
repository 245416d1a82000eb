//! The kinds of faults that the nemesis injects. `fault_plan.rs` chooses them for a run.

use std::{fmt, time::Duration};

use super::environment::{CopyMethod, DiskFault, FailpointEffect, FailpointRule, LinkConditions};

/// The agent that a fault affects. It is chosen when the fault starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// The agent with this number.
    Agent(usize),
    /// The leader, or agent 0 if there is none.
    Leader,
    /// The agent that holds the lease that was granted last, or the leader if no lease is held.
    Holder,
}

/// Every running holder notices if its clock for leases jumps back by this much, because it reads the clock more often.
/// It may miss a smaller jump, or a jump while its process is stopped. Then it holds its lease for longer by as much.
pub(crate) const NOTICED_CLOCK_JUMP: Duration = Duration::from_secs(8);

/// Something that goes wrong for a while.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Fault {
    /// The agent is killed, and restarted at the end. The [destructors](super::FaultPlan#destructors) of its clients run in most plans.
    Crash(Target),
    /// The agent's machine loses its power, and gets it back at the end.
    PowerLoss(Target),
    /// All machines lose their power at once, and get it back at the end.
    PowerLossOfAll,
    /// The agent is shut down, and restarted at the end.
    ShutDown(Target),
    /// The agent's process is stopped.
    Pause(Target),
    /// The agent's machine is suspended.
    Suspend(Target),
    /// The agent is cut off from all others.
    Isolate(Target),
    /// Messages to the agent are dropped.
    DropIncoming(Target),
    /// Messages from the agent are dropped.
    DropOutgoing(Target),
    /// These agents are cut off from the others.
    Partition(Vec<usize>),
    /// The agents are split into two halves, which are connected by this agent alone.
    Bridge(usize),
    /// Each agent reaches its neighbours only. With five agents, each is in a majority, and no two majorities are the
    /// same.
    MajoritiesRing,
    /// The agent is cut off and reconnected again and again, with this interval.
    Flap(Target, Duration),
    /// All links have these conditions.
    BadLinks(LinkConditions),
    /// The links from and to the agent have these conditions.
    BadLinksOf(Target, LinkConditions),
    /// The agent's clocks run too fast by this many parts per million.
    ClockRate(Target, i64),
    /// NTP makes the agent's timers faster by this many parts per million. Its clock for leases isn't affected.
    TimerRate(Target, i64),
    /// The agent's clocks jump forward. Not undone at the end.
    ClockForward(Target, Duration),
    /// The agent's clock for leases jumps back. Not undone at the end.
    ClockBack(Target, Duration),
    /// The agent's wall clock is wrong by this many milliseconds. Not undone at the end.
    WallClock(Target, i64),
    /// The agent's disk has a fault.
    Disk(Target, DiskFault),
    /// Agents crash, lose their power or are delayed at failpoints. Crashed agents are restarted a little later.
    #[doc(hidden)]
    Failpoints(FailpointRule),
    /// The spare agent is started for the first time, and joins; as a learner, if true. Not undone at the end.
    Join(usize, bool),
    /// The agent leaves the cluster, and joins again at the end.
    Leave(Target),
    /// The agent's machine loses its power and its disk, and the agent is started on an empty disk at the end. If true,
    /// it is configured to join the others. Otherwise a founder starts with the list of founders.
    LoseDisk(Target, bool),
    /// The agent and the next founder are killed, and restarted at the end. Each has the other's address from then on.
    SwapAddresses(Target),
    /// The agent's disk is copied. At the end, the copy is put back, and the agent is started with it. See *Copied disks*.
    RestoreDisk(Target, CopyMethod),
    /// As [`Join`](Self::Join), with a copy of the files on another agent's disk.
    JoinWithCopy(usize, Target),
    /// The link between the agent and the founder with this number is cut. If that is the agent itself, the next founder counts.
    CutLink(Target, usize),
    /// The same, but only for messages from the agent.
    CutOneWay(Target, usize),
    /// All disks have a fault.
    AllDisks(DiskFault),
    /// Each DNS lookup takes this long.
    SlowDns(Duration),
    /// The agent's process gets a tenth of a processor: it runs for a ninth of this time, and then pauses for this time.
    Throttle(Target, Duration),
    /// Each agent needs this time for each message that it gets, and as much again for each 64 bytes from a member. It takes one at a time.
    SlowProcessors(Duration),
    /// The leader is killed when it has done half of its next change of voters, and restarted two seconds later. Both happen within
    /// the fault's duration: without a change in that time, it does nothing.
    CrashInChangeOfVoters,
    /// Waits until a client has checked its lease, and pauses its process at one of the next awaits: for the ttl, the lock delay and
    /// the fault's duration. It ends a second before the fault time at the latest. It is left out while another fault after a check
    /// waits or lasts.
    PauseAfterCheck,
    /// The same, but the process is killed, and restarted after the fault's duration. No [destructor](super::FaultPlan#destructors) runs.
    CrashAfterCheck,
    /// As [`PauseAfterCheck`](Self::PauseAfterCheck), but the holder wakes up while its successor begins: at the grant, at one of the
    /// successor's first awaits, or when the successor reaches the await at which the holder was paused. The successor is then paused
    /// for up to 100 ms. So the late write can arrive between the successor's first read and its first write.
    ///
    /// Other faults after a check wait for its end. If the fault time has no room for another pause, it is a plain
    /// `PauseAfterCheck` in half of the seeds.
    PauseUntilSuccessor,
    /// Holds back a [request](super::Remote::call) of a holder, and isolates or pauses that holder until its lease has passed on. The
    /// request arrives between the first requests of the successor, or soon after them. Without a successor, it arrives after the
    /// ttl, the lock delay and the fault's duration.
    ///
    /// If the holder sends nothing for 4 s, it is isolated, and the fault takes a request of the next holder. It takes turns with the
    /// faults after a check, as [`PauseUntilSuccessor`](Self::PauseUntilSuccessor) does.
    LateRequest,
    /// One [request](super::Remote::call) of any agent runs, but its answer is lost. In a third of the cases, the caller gets its
    /// error first, and the request runs up to a second later. The fault waits for a request during its duration.
    LostAnswer,
    /// Pauses one holder at an await, for 2.5 times the longest ttl in its process. So the holder wakes up well after the first writes
    /// of its successor, also if that one takes its time. Of several leases, it prefers those that have had a waiter.
    ///
    /// The pause is longer by the lock delay, and outlasts the lease by the fault's duration at least. It ends a second before the fault
    /// time at the latest. Other faults after a check wait for its end.
    LongPause,
}

/// The number of spare agents in the cluster of a swarm, in addition to its founders.
pub const SPARE_AGENTS: usize = 2;

impl Fault {
    /// The agent that it affects, if it affects one.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        match self {
            Self::Crash(target)
            | Self::PowerLoss(target)
            | Self::ShutDown(target)
            | Self::Pause(target)
            | Self::Suspend(target)
            | Self::Isolate(target)
            | Self::DropIncoming(target)
            | Self::DropOutgoing(target)
            | Self::Flap(target, _)
            | Self::BadLinksOf(target, _)
            | Self::ClockRate(target, _)
            | Self::TimerRate(target, _)
            | Self::ClockForward(target, _)
            | Self::ClockBack(target, _)
            | Self::WallClock(target, _)
            | Self::Disk(target, _)
            | Self::Leave(target)
            | Self::CutLink(target, _)
            | Self::CutOneWay(target, _)
            | Self::Throttle(target, _)
            | Self::SwapAddresses(target)
            | Self::LoseDisk(target, _)
            | Self::RestoreDisk(target, _) => Some(*target),
            Self::Join(agent, _) | Self::JoinWithCopy(agent, _) => Some(Target::Agent(*agent)),
            Self::PowerLossOfAll
            | Self::Partition(_)
            | Self::Bridge(_)
            | Self::MajoritiesRing
            | Self::BadLinks(_)
            | Self::AllDisks(_)
            | Self::SlowDns(_)
            | Self::SlowProcessors(_)
            | Self::CrashInChangeOfVoters
            | Self::PauseAfterCheck
            | Self::CrashAfterCheck
            | Self::PauseUntilSuccessor
            | Self::LateRequest
            | Self::LostAnswer
            | Self::LongPause
            | Self::Failpoints(_) => None,
        }
    }

    /// Its kind, in words.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Crash(_) => "crash",
            Self::CrashInChangeOfVoters => "crash in a change of voters",
            Self::CrashAfterCheck => "crash after a check",
            Self::PauseAfterCheck => "pause after a check",
            Self::PauseUntilSuccessor => "pause until the successor begins",
            Self::LongPause => "long pause of a holder",
            Self::LateRequest => "late request",
            Self::LostAnswer => "lost answer",
            Self::PowerLoss(_) => "power loss",
            Self::PowerLossOfAll => "power loss of all",
            Self::ShutDown(_) => "shutdown",
            Self::Pause(_) => "pause",
            Self::Suspend(_) => "suspend",
            Self::Isolate(_) => "isolation",
            Self::DropIncoming(_) => "no incoming messages",
            Self::DropOutgoing(_) => "no outgoing messages",
            Self::Partition(_) => "partition",
            Self::Bridge(_) => "bridge",
            Self::MajoritiesRing => "majorities ring",
            Self::Flap(..) => "flapping links",
            Self::BadLinks(_) => "bad links",
            Self::BadLinksOf(..) => "bad links of an agent",
            Self::ClockRate(..) => "clock rate",
            Self::TimerRate(..) => "timer rate",
            Self::ClockForward(..) => "clock forward",
            Self::ClockBack(_, by) if *by < NOTICED_CLOCK_JUMP => "clock back a little",
            Self::ClockBack(..) => "clock back",
            Self::WallClock(..) => "wall clock",
            Self::CutLink(..) => "cut link",
            Self::CutOneWay(..) => "link that works one way",
            Self::SlowDns(_) => "slow DNS",
            Self::SlowProcessors(_) => "slow processors",
            Self::Throttle(..) => "throttled processor",
            Self::Disk(_, fault) | Self::AllDisks(fault) => match fault {
                DiskFault::Slow(_) | DiskFault::SyncTime(_) => "slow disk",
                DiskFault::Stall(_) => "stalled disk",
                DiskFault::Full(_) => "full disk",
                DiskFault::FailSome(_) => "failing disk",
                DiskFault::IgnoreSyncs(_) => "disk without syncs",
                DiskFault::CorruptUnsynced(_) => "corrupt disk cache",
                DiskFault::Corrupt(_) => "corrupt disk",
                DiskFault::Repair => "repaired disk",
            },
            Self::Failpoints(rule) => match rule.effect {
                FailpointEffect::Crash => "crash at a failpoint",
                FailpointEffect::PowerLoss => "power loss at a failpoint",
                FailpointEffect::Delay(_) => "delay at a failpoint",
            },
            Self::Join(..) => "join",
            Self::Leave(_) => "leave",
            Self::LoseDisk(..) => "lost disk",
            Self::SwapAddresses(_) => "swapped addresses",
            Self::RestoreDisk(_, CopyMethod::Files) => "restored backup",
            Self::RestoreDisk(_, CopyMethod::Volume) => "restored volume",
            Self::JoinWithCopy(..) => "join with a copy",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())?;
        match self {
            Self::Partition(side) => write!(f, " of {side:?}"),
            Self::Bridge(agent) => write!(f, " over agent {agent}"),
            Self::Flap(_, period) => write!(f, " every {period:?}"),
            Self::ClockRate(_, ppm) | Self::TimerRate(_, ppm) => write!(f, " {ppm:+} ppm"),
            Self::ClockForward(_, by) | Self::ClockBack(_, by) => write!(f, " by {by:?}"),
            Self::WallClock(_, ms) => write!(f, " {ms:+} ms"),
            Self::Disk(_, fault) => write!(f, " {fault:?}"),
            Self::AllDisks(fault) => write!(f, " {fault:?}, all agents"),
            Self::CutLink(_, other) | Self::CutOneWay(_, other) => write!(f, " to agent {other}"),
            Self::SlowDns(time) | Self::SlowProcessors(time) => write!(f, ", {time:?}"),
            Self::Failpoints(rule) => write!(f, ": {rule}"),
            Self::Join(_, true) => f.write_str(" as a learner"),
            Self::LoseDisk(_, true) => f.write_str(" and join"),
            _ => Ok(()),
        }?;
        match self.target() {
            Some(Target::Agent(agent)) => write!(f, ", agent {agent}"),
            Some(Target::Leader) => f.write_str(", the leader"),
            Some(Target::Holder) => f.write_str(", the holder"),
            None => Ok(()),
        }
    }
}

/// A fault with its times.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ScheduledFault {
    /// When it starts, after the start of the workload.
    pub start: Duration,
    /// Its duration.
    pub duration: Duration,
    /// The fault.
    pub fault: Fault,
}

impl ScheduledFault {
    /// A fault that starts and ends at these times.
    #[must_use]
    pub fn new(start: Duration, duration: Duration, fault: Fault) -> Self {
        Self { start, duration, fault }
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, duration) = (self.start.as_secs_f64(), self.duration.as_secs_f64());
        write!(f, "{start:8.3} s, for {duration:6.3} s: {}", self.fault)
    }
}

/// The default of [`clock_drift_max`](crate::settings::Timing::clock_drift_max). It is enough that each clock keeps this bound
/// against the true time (ARCHITECTURE.md, "Clocks and drift").
pub(super) const DRIFT_BOUND_PPM: i64 = 10_000;
