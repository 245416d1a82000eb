//! The link between a replica and the service: counts its requests, and can hold one back or lose its answer. Pure: time is a parameter.
//!
//! It knows no protocol. A *request* is the data that the replica sends until the service sends data back. An *exchange* is a series of
//! requests without a break, such as a transaction. A fault at a random time would nearly always hit the first request of an exchange.
//! So a *trap* waits for a request at a chosen position, and then holds back all of the replica's packets to the service.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::frame::Segment;

/// A request after this much silence begins an exchange.
const BREAK: Duration = Duration::from_millis(150);
/// So does one after this many answers, because some programs never take a break.
const REQUESTS_MAX: u64 = 16;
/// A trap expects an exchange as long as the longest one of its kind, among those of this time.
const RECENT: Duration = Duration::from_secs(3);
/// The least and the most exchanges that count for that.
const EXCHANGES_KEPT: (usize, usize) = (3, 32);
/// Further packets are lost, and TCP repeats them.
const HELD_PACKETS_MAX: usize = 10_000;

/// The request that a trap waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trap {
    /// The number of exchanges that pass first. A slow job consists of several.
    pub(crate) skip: u64,
    /// 0 is the first request, 1 the last one, 2 the one before the last, and so on in a circle. Most writes are near the end.
    pub(crate) from_end: u64,
}

/// A request in a trap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeldRequest {
    pub(crate) since: Duration,
    /// In its exchange, from 1.
    pub(crate) number: u64,
    /// The replica's port.
    port: u16,
}

#[derive(Default, Clone, Copy)]
enum State {
    #[default]
    Open,
    /// With the number of the first exchange in which it may catch a request.
    Armed(Trap, u64),
    Holding(HeldRequest),
    LosingAnswer(HeldRequest),
}

#[derive(Default, Clone, Copy)]
struct Exchange {
    from: Duration,
    answers: u64,
    /// Whether it begins on a new connection. Then a login makes it longer than others.
    connects: bool,
}

#[derive(Default)]
pub(crate) struct ServiceLink {
    state: State,
    held: Vec<Vec<u8>>,
    /// The service's ports that the replica has called. Other traffic is that of the service host's own clients.
    ports: BTreeSet<u16>,
    /// The last exchanges before the present one.
    earlier: VecDeque<Exchange>,
    present: Exchange,
    /// Whether a connection was opened since the last request.
    has_connected: bool,
    awaits_answer: bool,
    last_data: Option<Duration>,
    /// The number of exchanges that have begun.
    pub(crate) exchanges: u64,
    pub(crate) lost_answers: u64,
}

impl ServiceLink {
    /// Sets a trap, unless there is one.
    pub(crate) fn arm(&mut self, trap: Trap) {
        if matches!(self.state, State::Open) {
            self.state = State::Armed(trap, self.exchanges + 1 + trap.skip);
        }
    }

    pub(crate) fn held_request(&self) -> Option<HeldRequest> {
        if let State::Holding(request) = self.state { Some(request) } else { None }
    }

    pub(crate) fn is_silent_for(&self, span: Duration, now: Duration) -> bool {
        self.last_data.is_none_or(|last| now >= last + span)
    }

    /// Removes the trap, and lets its packets go on.
    pub(crate) fn open(&mut self) {
        self.state = State::Open;
    }

    /// Lets the held request go on, and loses its answer.
    pub(crate) fn lose_answer(&mut self) {
        self.state = self.held_request().map_or(State::Open, State::LosingAnswer);
    }

    /// The frames that are no longer held back, in their order.
    pub(super) fn take_released(&mut self) -> Vec<Vec<u8>> {
        if self.held_request().is_some() { Vec::new() } else { std::mem::take(&mut self.held) }
    }

    /// The replica sends a frame. Returns whether it passes now.
    pub(super) fn handle_outgoing(&mut self, segment: Segment, frame: &[u8], now: Duration) -> bool {
        if segment.is_opening {
            self.ports.insert(segment.to_port);
            self.has_connected = true;
        } else if !self.ports.contains(&segment.to_port) {
            return true;
        }
        if segment.has_data && self.held_request().is_none() {
            self.handle_request(segment.from_port, now);
        }
        let is_held = self.held_request().is_some();
        if is_held && self.held.len() < HELD_PACKETS_MAX {
            self.held.push(frame.to_vec());
        }
        !is_held
    }

    /// The service sends a frame. Returns whether it passes.
    pub(super) fn handle_incoming(&mut self, segment: Segment, now: Duration) -> bool {
        if !segment.has_data || !self.ports.contains(&segment.from_port) {
            return true;
        }
        self.last_data = Some(now);
        self.present.answers += u64::from(std::mem::take(&mut self.awaits_answer));
        let is_lost = matches!(self.state, State::LosingAnswer(request) if request.port == segment.to_port);
        if is_lost {
            self.lost_answers += 1;
            self.open();
        }
        !is_lost
    }

    fn handle_request(&mut self, port: u16, now: Duration) {
        // A stream of writes without answers has no break either.
        let is_unanswered = self.awaits_answer
            && self.earlier.iter().chain([&self.present]).all(|exchange| exchange.answers == 0);
        if self.is_silent_for(BREAK, now) || self.present.answers >= REQUESTS_MAX || is_unanswered {
            if self.exchanges > 0 {
                self.earlier.push_front(self.present);
            }
            let recent = self.earlier.iter().take_while(|exchange| now < exchange.from + RECENT).count();
            self.earlier.truncate(recent.clamp(EXCHANGES_KEPT.0, EXCHANGES_KEPT.1));
            self.present = Exchange { from: now, answers: 0, connects: self.has_connected };
            self.exchanges += 1;
        }
        self.has_connected = false;
        self.last_data = Some(now);
        self.awaits_answer = true;
        if let State::Armed(trap, first_exchange) = self.state
            && self.exchanges >= first_exchange
            && (trap.from_end == 0
                || self
                    .expected_length()
                    .is_some_and(|length| (self.present.answers + trap.from_end).is_multiple_of(length)))
        {
            self.state = State::Holding(HeldRequest { since: now, number: self.present.answers + 1, port });
        }
    }

    /// The number of requests in the present exchange, if there was one of its kind before. A single request between longer exchanges,
    /// such as a health check, has none: it would spring most traps.
    fn expected_length(&self) -> Option<u64> {
        let alike = self.earlier.iter().filter(|exchange| exchange.connects == self.present.connects);
        alike
            .map(|exchange| exchange.answers.max(1))
            .max()
            .filter(|length| *length > 1 || self.earlier.iter().all(|exchange| exchange.answers <= 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Segment = Segment { from_port: 40_000, to_port: 5432, has_data: true, is_opening: false };
    const ANSWER: Segment = Segment { from_port: 5432, to_port: 40_000, ..REQUEST };
    const SECOND: Duration = Duration::from_secs(1);

    /// Runs exchanges of three requests, and sets the trap after the first. Each frame has the numbers of its exchange and request.
    fn run_into(trap: Trap, interval: Duration) -> ServiceLink {
        let mut link = ServiceLink::default();
        link.handle_outgoing(Segment { is_opening: true, has_data: false, ..REQUEST }, &[], Duration::ZERO);
        for exchange in 0..20 {
            let now = interval * exchange.into();
            for request in 1..=3 {
                if !link.handle_outgoing(REQUEST, &[exchange, request], now) {
                    return link;
                }
                // An answer in two packets counts once.
                assert!(link.handle_incoming(ANSWER, now) && link.handle_incoming(ANSWER, now));
            }
            link.arm(trap);
        }
        link
    }

    #[test]
    fn traps_reach_every_request_of_an_exchange() {
        let caught = |skip, from_end, interval| run_into(Trap { skip, from_end }, interval).held.concat();
        assert_eq!(
            [0, 1, 2, 3].map(|from_end| caught(0, from_end, SECOND)),
            [[1, 1], [2, 3], [2, 2], [2, 1]],
            "the exchange that connects doesn't show the length of the others"
        );
        assert_eq!(caught(1, 0, SECOND), [2, 1]);
        assert_eq!(caught(0, 0, Duration::ZERO), [5, 2], "without any break");
    }

    #[test]
    fn held_packets_keep_their_order_and_other_traffic_passes() {
        let mut link = run_into(Trap { skip: 0, from_end: 0 }, SECOND);
        assert!(!link.handle_outgoing(Segment { has_data: false, ..REQUEST }, &[9, 9], SECOND));
        assert!(link.handle_outgoing(Segment { from_port: 7100, to_port: 50_000, ..REQUEST }, &[], SECOND));
        assert!(link.take_released().is_empty());
        link.open();
        assert_eq!(link.take_released(), [[1, 1], [9, 9]]);
    }

    #[test]
    fn only_the_answer_to_the_held_request_is_lost() {
        let mut link = run_into(Trap { skip: 0, from_end: 1 }, SECOND);
        link.lose_answer();
        assert_eq!(link.take_released(), [[2, 3]]);
        let segments =
            [Segment { has_data: false, ..ANSWER }, Segment { to_port: 1, ..ANSWER }, ANSWER, ANSWER];
        assert_eq!(segments.map(|segment| link.handle_incoming(segment, SECOND)), [true, true, false, true]);
    }
}
