//! [`Keepalive`]: when the calling side pings its peer, and when it closes an unused connection.
//!
//! While a peer owes an answer, a keepalive interval without a frame causes a ping, and a longer silence ends the connection.
//! Otherwise the two roles differ:
//!
//! - **A member** may have called hundreds of others. When all calls are answered, it *parks* the connection: there is no tick and no
//!   ping until the next call, and after a few seconds the connection is closed. Answers postpone the tick, so a connection with
//!   heartbeats has no ticks either. `src/agent/relay/ready_connections.rs` uses the few that must stay open.
//! - **A client** keeps its connection for minutes, and pings only when the agent's own ping is overdue. The pings of thousands would
//!   cost an agent more than their renewals, and a busy agent would lose its connections by answering late.
//!
//! Both answer every ping. Only the caller closes an unused
//! connection, because only the caller knows that no request is on its way.

use std::time::Duration;

use super::{
    super::framed::{FrameReader, ReadError, ReadEvent},
    TcpSettings,
    pending_calls::PendingCalls,
    stream::Reader,
};
use crate::{
    runtime::{Either, Stopwatch, select2},
    types::Role,
};

/// See the module's documentation.
pub(super) enum Keepalive {
    Member(MemberKeepalive),
    Client(ClientKeepalive),
}

/// What a keepalive tick has found.
pub(super) enum Usage {
    /// A silent peer gets a ping.
    AwaitsAnswer,
    Unused,
    /// The connection was unused for too long, and accepts no more calls.
    Closed,
}

pub(super) struct MemberKeepalive {
    interval: Duration,
    idle_timeout: Duration,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    /// The next tick may park the connection. Parking it after each of many calls would wake the reader twice as often.
    FrequentCalls,
    /// The first call after a pause. Its answer parks the connection.
    RareCall,
    Parked {
        since: Stopwatch,
    },
}

pub(super) struct ClientKeepalive {
    /// A connection without calls is closed after this many ticks.
    idle_ticks_max: u32,
    /// The peer may be silent for this many, before it gets a ping.
    ticks_without_ping: u32,
    excused_ticks: u32,
}

impl Keepalive {
    /// For a connection that has taken `connect_time` to make.
    pub(super) fn new(role: Role, settings: &TcpSettings, connect_time: Duration) -> Self {
        let interval = settings.callee_keepalive_interval;
        if role == Role::Member {
            let idle_timeout = settings.idle_timeout_of_member(connect_time);
            return Self::Member(MemberKeepalive { interval, idle_timeout, phase: Phase::RareCall });
        }

        let idle_ticks = settings.idle_timeout.as_nanos().div_ceil(interval.as_nanos().max(1));
        let ping_overdue = 3 * settings.client_keepalive_interval;
        Self::Client(ClientKeepalive {
            idle_ticks_max: u32::try_from(idle_ticks).unwrap_or(u32::MAX),
            ticks_without_ping: ping_overdue.div_duration_f64(interval) as u32,
            excused_ticks: 0,
        })
    }

    /// Waits for the reader's next event. A call on a parked connection starts the ticks again.
    pub(super) async fn next_event(
        &mut self,
        calls: &PendingCalls,
        reader: &mut FrameReader<Reader>,
    ) -> Result<ReadEvent, ReadError> {
        if let Self::Member(member) = self
            && let Phase::Parked { since } = member.phase
        {
            if let Either::Second(event) = select2(calls.unparked(), reader.next()).await {
                return event;
            }
            member.phase =
                if since.elapsed() < member.interval { Phase::FrequentCalls } else { Phase::RareCall };
            reader.restart_ticks();
        }
        reader.next().await
    }

    pub(super) fn handle_tick(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) -> Usage {
        match self {
            Self::Member(member) => member.handle_tick(calls, reader),
            Self::Client(client) => client.handle_tick(calls, reader),
        }
    }

    /// A ping of the peer is no use of the connection.
    pub(super) fn handle_ping(&mut self) {
        if let Self::Client(client) = self {
            client.excused_ticks = 0;
        }
    }

    /// The peer has answered a ping, or a call that is now complete.
    pub(super) fn handle_answer(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) {
        match self {
            Self::Member(member) => member.handle_answer(calls, reader),
            Self::Client(client) => client.excused_ticks = 0,
        }
    }
}

impl MemberKeepalive {
    fn handle_tick(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) -> Usage {
        // The only tick of a parked connection is its idle timeout.
        if matches!(self.phase, Phase::Parked { .. }) {
            return if calls.close_if_parked() { Usage::Closed } else { Usage::Unused };
        }

        // The idle timeout counts from here, and not from the last call. Otherwise a leader would close its connections after a
        // stall, and its followers would take it for dead.
        if self.try_park(calls, reader) { Usage::Unused } else { Usage::AwaitsAnswer }
    }

    fn handle_answer(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) {
        calls.note_answer();
        match self.phase {
            Phase::FrequentCalls => reader.postpone_tick(),
            Phase::RareCall => {
                if !self.try_park(calls, reader) {
                    self.phase = Phase::FrequentCalls;
                }
            }
            Phase::Parked { .. } => {}
        }
    }

    fn try_park(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) -> bool {
        let is_parked = calls.park();
        if is_parked {
            self.phase = Phase::Parked { since: Stopwatch::start() };
            reader.pause_ticks(self.idle_timeout);
        }
        is_parked
    }
}

impl ClientKeepalive {
    fn handle_tick(&mut self, calls: &PendingCalls, reader: &mut FrameReader<Reader>) -> Usage {
        if calls.close_if_idle(self.idle_ticks_max) {
            return Usage::Closed;
        }

        if self.excused_ticks < self.ticks_without_ping && calls.is_unused() {
            self.excused_ticks += 1;
            reader.excuse_silence();
            return Usage::Unused;
        }
        Usage::AwaitsAnswer
    }
}
