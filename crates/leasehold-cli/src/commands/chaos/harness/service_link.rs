//! The link between a replica and the service: counts its requests, and can hold one back or lose its answer. Pure: time is a parameter.
//!
//! It knows no protocol. A *request* is the data that the replica sends until the service sends data back. An *exchange* is a series of
//! requests without a break, such as a transaction. A fault at a random time would nearly always hit the first request of an exchange.
//! So a *trap* waits for a request with a token or at a chosen position, and then holds back all of the replica's packets to the service.
//!
//! The position counts from the end, so it follows from the length of earlier exchanges. But a driver adds requests now and then:
//! psycopg prepares a statement at its sixth execution. A trap would catch the wrong request in that exchange, and in those that are
//! expected to be as long. The rounds begin at a fixed time after a grant, so that miss would repeat in run after run. Therefore a trap
//! lets an exchange pass unless its requests so far have the sizes of an earlier exchange with the expected length. A program whose
//! sizes don't repeat is exempt, because no trap would ever catch it.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{frame::Segment, token_requests::TokenRequests};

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
pub(crate) enum Trap {
    Position {
        /// The number of exchanges that pass first. A slow job consists of several.
        skip: u64,
        /// 0 is the first request, 1 the last one, 2 the one before the last, and so on in a circle. Most writes are near the end.
        from_end: u64,
    },
    /// A request with a token, after this many have passed.
    Token { skip: u64 },
    /// The holder's next request after a request with a token: on the same connection, or with a token again.
    AfterToken,
    /// A frame of this size.
    Size(usize),
    /// The opening of a connection, and so its first request.
    Connection,
}

/// What the service has got on open connections, since a trap last caught a request.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delivered {
    #[default]
    Nothing,
    /// The caught request.
    Request,
    /// A request with a token: the caught request, a later one, or a retry on another connection.
    Token,
}

/// A request in a trap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeldRequest {
    pub(crate) since: Duration,
    /// In its exchange, from 1.
    pub(crate) number: u64,
    /// Of the caught frame.
    pub(crate) size: usize,
}

#[derive(Default, Clone, Copy)]
enum State {
    #[default]
    Open,
    /// With the link's counts at the time when the trap was set.
    Armed {
        trap: Trap,
        exchanges: u64,
        token_requests: u64,
    },
    Holding(HeldRequest),
}

#[derive(Default)]
struct Exchange {
    from: Duration,
    answers: u64,
    /// Whether it begins on a new connection. Then a login makes it longer than others.
    connects: bool,
    /// The size of the first frame of each request.
    sizes: Vec<usize>,
}

impl Exchange {
    /// The number of its requests, once it has ended.
    fn length(&self) -> u64 {
        self.answers.max(1)
    }
}

#[derive(Default)]
pub(crate) struct ServiceLink {
    state: State,
    held: Vec<(Segment, Vec<u8>)>,
    /// The replica's port of the last caught request.
    caught_port: Option<u16>,
    /// The replica's port whose next answer is lost.
    losing_port: Option<u16>,
    /// The connections that the service has closed, by the replica's port and the service's port.
    closed: BTreeSet<(u16, u16)>,
    /// The service's ports that the replica has called. Other traffic is that of the service host's own clients.
    ports: BTreeSet<u16>,
    /// The last exchanges before the present one.
    earlier: VecDeque<Exchange>,
    present: Exchange,
    /// Whether the last exchange that had the expected length also had the sizes of an earlier one.
    sizes_repeat: bool,
    /// Whether a connection was opened since the last request.
    has_connected: bool,
    awaits_answer: bool,
    last_data: Option<Duration>,
    /// The number of exchanges that have begun.
    pub(crate) exchanges: u64,
    pub(crate) lost_answers: u64,
    pub(crate) token_requests: TokenRequests,
    pub(crate) delivered: Delivered,
}

impl ServiceLink {
    /// Sets a trap, unless there is one.
    pub(crate) fn arm(&mut self, trap: Trap) {
        if matches!(self.state, State::Open) {
            self.state =
                State::Armed { trap, exchanges: self.exchanges, token_requests: self.token_requests.count };
        }
    }

    pub(crate) fn held_request(&self) -> Option<HeldRequest> {
        if let State::Holding(request) = self.state { Some(request) } else { None }
    }

    pub(crate) fn is_silent_for(&self, span: Duration, now: Duration) -> bool {
        self.last_data.is_none_or(|last| now >= last + span)
    }

    /// Whether the last request has its answer, and the link has been silent since for this span.
    pub(crate) fn is_idle_for(&self, span: Duration, now: Duration) -> bool {
        !self.awaits_answer && self.is_silent_for(span, now)
    }

    /// Removes the trap, and lets its packets go on.
    pub(crate) fn open(&mut self) {
        self.state = State::Open;
    }

    /// Lets the held request go on, and loses its answer.
    pub(crate) fn lose_answer(&mut self) {
        self.losing_port = self.caught_port;
        self.open();
    }

    /// Ends the wait for an answer to lose.
    pub(crate) fn keep_answers(&mut self) {
        self.losing_port = None;
    }

    /// The frames that are no longer held back, in their order.
    pub(super) fn take_released(&mut self, now: Duration) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        if self.held_request().is_none() {
            for (segment, frame) in std::mem::take(&mut self.held) {
                self.last_data = Some(now);
                self.handle_delivery(segment, &frame, now);
                frames.push(frame);
            }
        }
        frames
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
            self.handle_request(frame.len(), now);
        }
        if self.springs_trap(segment, frame, now) {
            let number = if segment.has_data { self.present.answers + 1 } else { 1 };
            self.state = State::Holding(HeldRequest { since: now, number, size: frame.len() });
            self.caught_port = Some(segment.from_port);
            self.delivered = Delivered::Nothing;
        }

        if self.held_request().is_none() {
            self.handle_delivery(segment, frame, now);
            return true;
        }
        if self.held.len() < HELD_PACKETS_MAX {
            self.held.push((segment, frame.to_vec()));
        }
        false
    }

    /// The service sends a frame. Returns whether it passes.
    pub(super) fn handle_incoming(&mut self, segment: Segment, now: Duration) -> bool {
        if !self.ports.contains(&segment.from_port) {
            return true;
        }
        if segment.is_closing {
            self.closed.insert((segment.to_port, segment.from_port));
        }
        if !segment.has_data {
            return true;
        }

        self.last_data = Some(now);
        self.present.answers += u64::from(std::mem::take(&mut self.awaits_answer));
        self.token_requests.handle_answer(segment.to_port);

        let is_lost = self.losing_port == Some(segment.to_port);
        if is_lost {
            self.lost_answers += 1;
            self.keep_answers();
        }
        !is_lost
    }

    /// A frame reaches the service's host.
    fn handle_delivery(&mut self, segment: Segment, frame: &[u8], now: Duration) {
        let connection = (segment.from_port, segment.to_port);
        if segment.is_opening {
            self.closed.remove(&connection);
        }
        // The host may still acknowledge data on a closed connection, but the service doesn't execute it.
        if !segment.has_data || self.closed.contains(&connection) {
            return;
        }

        if self.token_requests.has_token(frame) {
            self.token_requests.handle_token(segment.from_port, now);
            self.delivered = Delivered::Token;
        } else if self.caught_port == Some(segment.from_port) {
            self.delivered = self.delivered.max(Delivered::Request);
        }
    }

    fn springs_trap(&self, segment: Segment, frame: &[u8], now: Duration) -> bool {
        let State::Armed { trap, exchanges, token_requests } = self.state else { return false };
        let tokens = &self.token_requests;
        let tokens_passed = tokens.count - token_requests;
        let is_token_request = || tokens.has_token(frame) && !tokens.continues_last(segment.from_port, now);

        match trap {
            Trap::Connection => segment.is_opening,
            // A request on a closed connection fails with or without a fault.
            _ if !segment.has_data || self.closed.contains(&(segment.from_port, segment.to_port)) => false,
            Trap::Position { skip, from_end } => {
                self.exchanges > exchanges + skip && (from_end == 0 || self.is_at_position(from_end))
            }
            Trap::Token { skip } => tokens_passed >= skip && is_token_request(),
            Trap::AfterToken => {
                tokens_passed > 0 && (tokens.follows_last(segment.from_port) || is_token_request())
            }
            Trap::Size(size) => frame.len() == size,
        }
    }

    fn handle_request(&mut self, size: usize, now: Duration) {
        // A stream of writes without answers has no break either.
        let is_unanswered = self.awaits_answer
            && self.earlier.iter().chain([&self.present]).all(|exchange| exchange.answers == 0);
        if self.is_silent_for(BREAK, now) || self.present.answers >= REQUESTS_MAX || is_unanswered {
            if self.expected_length() == Some(self.present.length()) {
                self.sizes_repeat = self.has_earlier_sizes(self.present.length());
            }
            let next = Exchange { from: now, connects: self.has_connected, ..Exchange::default() };
            let ended = std::mem::replace(&mut self.present, next);
            if self.exchanges > 0 {
                self.earlier.push_front(ended);
            }
            let recent = self.earlier.iter().take_while(|exchange| now < exchange.from + RECENT).count();
            self.earlier.truncate(recent.clamp(EXCHANGES_KEPT.0, EXCHANGES_KEPT.1));
            self.exchanges += 1;
        }
        self.has_connected = false;
        self.last_data = Some(now);
        self.awaits_answer = true;
        if self.present.sizes.len() as u64 == self.present.answers {
            self.present.sizes.push(size);
        }
    }

    /// Whether the present request is probably this far from the end of its exchange.
    fn is_at_position(&self, from_end: u64) -> bool {
        self.expected_length().is_some_and(|length| {
            (self.present.answers + from_end).is_multiple_of(length)
                && (!self.sizes_repeat || self.has_earlier_sizes(length))
        })
    }

    /// Whether an earlier exchange with this length began with requests of the same sizes as the present exchange.
    fn has_earlier_sizes(&self, length: u64) -> bool {
        let sizes = &self.present.sizes;
        self.earlier.iter().any(|exchange| exchange.length() == length && exchange.sizes.starts_with(sizes))
    }

    /// The number of requests in the present exchange, if there was one of its kind before. A single request between longer exchanges,
    /// such as a health check, has none: it would spring most traps.
    fn expected_length(&self) -> Option<u64> {
        let alike = self.earlier.iter().filter(|exchange| exchange.connects == self.present.connects);
        alike
            .map(Exchange::length)
            .max()
            .filter(|length| *length > 1 || self.earlier.iter().all(|exchange| exchange.answers <= 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Segment =
        Segment { from_port: 40_000, to_port: 5432, has_data: true, is_opening: false, is_closing: false };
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
        let caught =
            |skip, from_end, interval| run_into(Trap::Position { skip, from_end }, interval).held.remove(0).1;
        assert_eq!(
            [0, 1, 2, 3].map(|from_end| caught(0, from_end, SECOND)),
            [[1, 1], [2, 3], [2, 2], [2, 1]],
            "the exchange that connects doesn't show the length of the others"
        );
        assert_eq!(caught(1, 0, SECOND), [2, 1]);
        assert_eq!(caught(0, 0, Duration::ZERO), [5, 2], "without any break");
    }

    /// Runs an exchange each second, with requests of these sizes, and sets the trap before the exchange `first`. Returns the numbers
    /// of the exchange and of the request that it catches, from 1.
    fn catch(first: u8, from_end: u64, sizes: impl Fn(u8) -> Vec<usize>) -> Option<(u8, u64)> {
        let mut link = ServiceLink::default();
        link.handle_outgoing(Segment { is_opening: true, has_data: false, ..REQUEST }, &[], Duration::ZERO);
        for exchange in 1..20 {
            if exchange == first {
                link.arm(Trap::Position { skip: 0, from_end });
            }
            let now = SECOND * u32::from(exchange);
            for size in sizes(exchange) {
                if !link.handle_outgoing(REQUEST, &vec![0; size], now) {
                    return link.held_request().map(|request| (exchange, request.number));
                }
                assert!(link.handle_incoming(ANSWER, now));
            }
        }
        None
    }

    #[test]
    fn exchange_that_prepares_statements_does_not_shift_a_trap() {
        // BEGIN, SELECT, INSERT and COMMIT, as psycopg sends them.
        let sizes = |exchange: u8| match exchange {
            0..=5 => vec![11, 48, 175, 12],
            6 => vec![11, 62, 43, 97, 95, 12],
            _ => vec![11, 43, 95, 12],
        };
        for from_end in 1..=4 {
            let request = 5 - from_end;
            assert_eq!(catch(5, from_end, sizes), Some((5, request)));
            for first in 7..=10 {
                assert_eq!(catch(first, from_end, sizes), Some((10, request)), "from exchange {first}");
            }
        }
        let caught = [1, 2, 3, 4].map(|from_end| catch(6, from_end, sizes));
        assert_eq!(caught, [(10, 4), (10, 3), (10, 2), (6, 1)].map(Some), "only BEGIN is in its usual place");
    }

    #[test]
    fn trap_does_not_wait_for_sizes_that_never_repeat() {
        let growing = |exchange: u8| vec![11, 40 + usize::from(exchange), 12];
        assert_eq!(catch(6, 1, growing), Some((6, 3)));
        assert_eq!(catch(6, 1, |exchange| growing(exchange.max(5))), Some((7, 3)), "they repeated until now");
    }

    #[test]
    fn held_packets_keep_their_order_and_other_traffic_passes() {
        let mut link = run_into(Trap::Position { skip: 0, from_end: 0 }, SECOND);
        assert!(!link.handle_outgoing(Segment { has_data: false, ..REQUEST }, &[9, 9], SECOND));
        assert!(link.handle_outgoing(Segment { from_port: 7100, to_port: 50_000, ..REQUEST }, &[], SECOND));
        assert!(link.take_released(SECOND).is_empty());
        link.open();
        assert_eq!(link.take_released(SECOND), [[1, 1], [9, 9]]);
    }

    #[test]
    fn only_the_answer_to_the_held_request_is_lost() {
        let mut link = run_into(Trap::Position { skip: 0, from_end: 1 }, SECOND);
        link.lose_answer();
        assert_eq!(link.take_released(SECOND), [[2, 3]]);
        let segments =
            [Segment { has_data: false, ..ANSWER }, Segment { to_port: 1, ..ANSWER }, ANSWER, ANSWER];
        assert_eq!(segments.map(|segment| link.handle_incoming(segment, SECOND)), [true, true, false, true]);
    }

    const OPENING: Segment = Segment { is_opening: true, has_data: false, ..REQUEST };
    const CLOSING: Segment = Segment { is_closing: true, has_data: false, ..ANSWER };
    const READ: Segment = Segment { from_port: 40_001, ..REQUEST };

    fn armed(trap: Trap) -> ServiceLink {
        let mut link = ServiceLink::default();
        link.token_requests.search_from(700);
        link.handle_outgoing(OPENING, &[], SECOND);
        link.arm(trap);
        link
    }

    fn release(link: &mut ServiceLink) -> Delivered {
        link.open();
        link.take_released(SECOND);
        link.delivered
    }

    #[test]
    fn traps_find_the_holders_requests_between_reads() {
        let caught = |trap| {
            let mut link = armed(trap);
            ["begin", "a 700", "commit", "b 699", "c 700"].into_iter().find(|request| {
                assert!(link.handle_outgoing(READ, b"read", SECOND));
                link.handle_incoming(Segment { to_port: READ.from_port, ..ANSWER }, SECOND);
                let passes = link.handle_outgoing(REQUEST, request.as_bytes(), SECOND);
                link.handle_incoming(ANSWER, SECOND);
                !passes
            })
        };
        assert_eq!(caught(Trap::Token { skip: 0 }), Some("a 700"));
        assert_eq!(caught(Trap::Token { skip: 1 }), Some("c 700"));
        assert_eq!(caught(Trap::AfterToken), Some("commit"));
        assert_eq!(caught(Trap::Size(6)), Some("commit"));
        assert_eq!(caught(Trap::Connection), None);
    }

    #[test]
    fn request_on_a_closed_connection_is_not_delivered_but_its_retry_is() {
        let mut link = armed(Trap::Token { skip: 0 });
        assert!(!link.handle_outgoing(REQUEST, b"700", SECOND));
        assert!(!link.handle_outgoing(READ, b"read", SECOND));
        link.handle_incoming(CLOSING, SECOND);
        assert_eq!(release(&mut link), Delivered::Nothing);

        link.handle_outgoing(OPENING, &[], SECOND);
        link.handle_outgoing(REQUEST, b"700", SECOND);
        assert_eq!(link.delivered, Delivered::Token);
    }

    #[test]
    fn held_connection_counts_only_when_a_request_follows() {
        let mut link = armed(Trap::Connection);
        assert!(link.handle_outgoing(REQUEST, b"700", SECOND));
        assert!(!link.handle_outgoing(OPENING, &[], SECOND));
        assert_eq!(release(&mut link), Delivered::Nothing);

        link.handle_outgoing(REQUEST, b"login", SECOND);
        link.handle_incoming(CLOSING, SECOND);
        assert_eq!(link.delivered, Delivered::Request);
    }
}
