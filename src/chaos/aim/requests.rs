//! [`Requests`]: finds the requests of a program that a fault waits for. `request_faults.rs` has those faults.
//!
//! A fault first chooses a *kind* of request, and then waits for one. So it hits a rare write as often as a frequent heartbeat.

use std::{panic::Location, time::Duration};

use tokio::sync::oneshot;

use super::{LastCheck, LeaseKey, MISSES_MAX, SITE_WAIT, WRITE_TIME};
use crate::{
    chaos::{environment::Undelivered, executor::Rng, failure::one_line},
    runtime,
    types::Name,
};

/// Further kinds are hit only by a fault that takes any request.
const KINDS_MAX: usize = 64;
/// A kind that holders repeat is chosen this many times as often. Another kind may not come again before the next grant.
const LOOP_WEIGHT: usize = 6;
/// How long a fault waits for the handler of a request. Its receiver may be paused.
const HANDLER_TIME: Duration = Duration::from_millis(200);

/// The line of a call and its first word. A program may send all its requests from one line.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct RequestKind(&'static Location<'static>, String);

impl RequestKind {
    fn new(location: &'static Location<'static>, what: &str) -> Self {
        Self(location, what.chars().take_while(|c| c.is_alphabetic() || *c == '_').collect())
    }
}

/// What the faults do to one request.
#[derive(Default)]
pub(in crate::chaos) struct Interception {
    pub(in crate::chaos) hold: Option<Hold>,
    pub(in crate::chaos) lost_answer: Option<Undelivered>,
    /// The caller gets an error at once, and the request arrives this much later.
    pub(in crate::chaos) after_reset: Option<Duration>,
}

/// The request's side of a [`HeldRequest`]. Drop it when the handler has ended.
pub(in crate::chaos) struct Hold {
    release: oneshot::Receiver<()>,
    _handled: oneshot::Sender<()>,
}

impl Hold {
    pub(in crate::chaos) async fn released(&mut self) {
        let _ = (&mut self.release).await;
    }
}

/// A holder's request that a fault holds back. It arrives when this is dropped.
pub(super) struct HeldRequest {
    pub(super) agent: usize,
    pub(super) ttl: Duration,
    pub(super) kind: RequestKind,
    pub(super) description: String,
    /// The leases that it may have been sent under.
    names: Vec<Option<Name>>,
    release: oneshot::Sender<()>,
    handled: oneshot::Receiver<()>,
}

impl HeldRequest {
    /// Lets it arrive, and waits for its handler.
    pub(super) async fn deliver(self) {
        drop(self.release);
        let _ = runtime::timeout(HANDLER_TIME, self.handled).await;
    }
}

/// The agent whose answer is lost, and the description of its request.
type Unanswered = (usize, String);

struct HeldLease {
    agent: usize,
    key: LeaseKey,
    name: Option<Name>,
    ttl: Duration,
    since: Duration,
    has_requests: bool,
}

struct SeenKind {
    kind: RequestKind,
    /// The last lease under which it was sent.
    lease: Option<LeaseKey>,
    is_in_loop: bool,
}

/// The request that a fault waits for: one of this kind or, if that doesn't come, any other.
struct Choice {
    kind: Option<RequestKind>,
    since: Duration,
    misses: u64,
}

impl Choice {
    fn among(kinds: &[&RequestKind], rng: &mut Rng, since: Duration) -> Self {
        Self { kind: kinds.get(rng.below(kinds.len() as u64) as usize).copied().cloned(), since, misses: 0 }
    }

    fn takes(&mut self, kind: &RequestKind, now: Duration) -> bool {
        if self.kind.as_ref().is_none_or(|chosen| chosen == kind) {
            return true;
        }
        self.misses += 1;
        self.misses > MISSES_MAX && now >= self.since + SITE_WAIT
    }
}

/// Whether a late request arrives before or after the successor's request that the fault waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    BeforeSuccessor,
    AfterSuccessor,
}

impl Arrival {
    const ALL: [Self; 2] = [Self::BeforeSuccessor, Self::AfterSuccessor];
}

/// Which request of a successor a fault waits for.
pub(super) enum SuccessorRequest {
    FirstOf(RequestKind),
    AfterOthers(u64),
}

enum Goal {
    Holder(Choice),
    Successor { names: Vec<Option<Name>>, since: Duration, request: SuccessorRequest },
}

impl Goal {
    fn is_reached(&mut self, leases: &[&mut HeldLease], kind: &RequestKind, now: Duration) -> bool {
        let (names, since, request) = match self {
            Self::Holder(choice) => return choice.takes(kind, now),
            Self::Successor { names, since, request } => (names, since, request),
        };
        if !leases.iter().any(|lease| lease.since > *since && names.contains(&lease.name)) {
            return false;
        }

        match request {
            SuccessorRequest::FirstOf(chosen) => chosen == kind,
            SuccessorRequest::AfterOthers(0) => true,
            SuccessorRequest::AfterOthers(left) => {
                *left -= 1;
                false
            }
        }
    }
}

/// The holders and the kinds of requests of a run, and the faults that wait for a request.
#[derive(Default)]
pub(in crate::chaos) struct Requests {
    /// In the order of their grants.
    leases: Vec<HeldLease>,
    kinds: Vec<SeenKind>,
    to_hold: Option<(Goal, oneshot::Sender<HeldRequest>)>,
    to_lose: Vec<(Choice, Interception, oneshot::Sender<Unanswered>)>,
}

impl Requests {
    /// Chooses the kind of a late request, and when it arrives.
    ///
    /// A bug may show with only one pair of a kind and an arrival, and a run has time for few late requests. Independent choices would
    /// often repeat each other. So successive turns go through a list of all pairs, in which those of a loop stand more often.
    pub(super) fn choose_late_request(&self, turn: u64) -> (Option<RequestKind>, Arrival) {
        let mut pairs = Vec::new();
        for repetition in 0..LOOP_WEIGHT {
            let is_listed = |seen: &&SeenKind| seen.lease.is_some() && (repetition == 0 || seen.is_in_loop);
            for arrival in Arrival::ALL {
                pairs.extend(self.kinds.iter().filter(is_listed).map(|seen| (Some(&seen.kind), arrival)));
            }
        }

        // No holder has sent a request yet, so any kind will do.
        if pairs.is_empty() {
            pairs.extend(Arrival::ALL.map(|arrival| (None, arrival)));
        }

        let (kind, arrival) = pairs[(turn % pairs.len() as u64) as usize];
        (kind.cloned(), arrival)
    }

    /// Without a kind, it waits for any request of a holder.
    pub(super) fn expect_holder(
        &mut self,
        kind: Option<RequestKind>,
        now: Duration,
    ) -> oneshot::Receiver<HeldRequest> {
        self.wait_for(Goal::Holder(Choice { kind, since: now, misses: 0 }))
    }

    pub(super) fn expect_successor(
        &mut self,
        late: &HeldRequest,
        request: SuccessorRequest,
        now: Duration,
    ) -> oneshot::Receiver<HeldRequest> {
        self.wait_for(Goal::Successor { names: late.names.clone(), since: now, request })
    }

    fn wait_for(&mut self, goal: Goal) -> oneshot::Receiver<HeldRequest> {
        let (hit, receiver) = oneshot::channel();
        self.to_hold = Some((goal, hit));
        receiver
    }

    pub(super) fn expect_answer(&mut self, rng: &mut Rng, now: Duration) -> oneshot::Receiver<Unanswered> {
        let kinds: Vec<_> = self.kinds.iter().map(|seen| &seen.kind).collect();
        let mut loss = Interception::default();
        match rng.below(6) {
            0 => loss.lost_answer = Some(Undelivered::Silent),
            // The request still arrives within the fault time.
            1 | 2 => loss.after_reset = Some(WRITE_TIME / (1 << rng.below(4))),
            _ => loss.lost_answer = Some(Undelivered::Reset),
        }

        let (hit, receiver) = oneshot::channel();
        self.to_lose.push((Choice::among(&kinds, rng, now), loss, hit));
        receiver
    }

    /// The agent and the ttl of the newest lease under which a request was sent.
    pub(super) fn holder(&self) -> Option<(usize, Duration)> {
        self.leases.iter().rfind(|lease| lease.has_requests).map(|lease| (lease.agent, lease.ttl))
    }

    /// This agent sends a request. `checked` is the lease that the sending task has checked last, if that is known.
    pub(in crate::chaos) fn intercept(
        &mut self,
        agent: usize,
        checked: Option<LeaseKey>,
        what: &str,
        location: &'static Location<'static>,
        now: Duration,
    ) -> Interception {
        let kind = RequestKind::new(location, what);
        let describe = || format!("`{}` at {}:{}", one_line(what), location.file(), location.line());

        let may_cover =
            |lease: &HeldLease| lease.agent == agent && checked.is_none_or(|key| key == lease.key);
        self.count(&kind, self.leases.iter().rfind(|lease| may_cover(lease)).map(|lease| lease.key));
        let mut leases: Vec<_> = self.leases.iter_mut().filter(|lease| may_cover(lease)).collect();
        leases.iter_mut().for_each(|lease| lease.has_requests = true);

        if let Some(ttl) = leases.iter().map(|lease| lease.ttl).max()
            && let Some((_, hit)) =
                self.to_hold.take_if(|(goal, hit)| !hit.is_closed() && goal.is_reached(&leases, &kind, now))
        {
            let (release_tx, release) = oneshot::channel();
            let (handled_tx, handled) = oneshot::channel();
            let names = leases.iter().map(|lease| lease.name.clone()).collect();
            let _ = hit.send(HeldRequest {
                agent,
                ttl,
                kind,
                description: describe(),
                names,
                release: release_tx,
                handled,
            });
            return Interception {
                hold: Some(Hold { release, _handled: handled_tx }),
                ..Interception::default()
            };
        }

        self.to_lose.retain(|(_, _, hit)| !hit.is_closed());
        let chosen = self.to_lose.extract_if(.., |(choice, ..)| choice.takes(&kind, now)).next();
        let Some((_, loss, hit)) = chosen else { return Interception::default() };
        let _ = hit.send((agent, describe()));
        loss
    }

    fn count(&mut self, kind: &RequestKind, lease: Option<LeaseKey>) {
        if let Some(seen) = self.kinds.iter_mut().find(|seen| seen.kind == *kind) {
            seen.is_in_loop |= lease.is_some() && seen.lease == lease;
            seen.lease = lease.or(seen.lease);
        } else if self.kinds.len() < KINDS_MAX {
            self.kinds.push(SeenKind { kind: kind.clone(), lease, is_in_loop: false });
        }
    }

    pub(super) fn handle_grant(&mut self, agent: usize, name: Option<Name>, check: &LastCheck) {
        let lease =
            HeldLease { agent, key: check.lease, name, ttl: check.ttl, since: check.at, has_requests: false };
        self.leases.push(lease);
    }

    pub(in crate::chaos) fn handle_lease_end(&mut self, key: LeaseKey) {
        self.leases.retain(|lease| lease.key != key);
    }

    pub(in crate::chaos) fn handle_process_end(&mut self, agent: usize) {
        self.leases.retain(|lease| lease.agent != agent);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// A holder has sent each of these requests, and has repeated those that it names twice.
    fn after_requests(sent: &[&str]) -> Requests {
        let mut requests = Requests::default();
        for what in sent {
            requests.count(&RequestKind::new(Location::caller(), what), Some(LeaseKey(1)));
        }
        requests
    }

    /// How many of these turns choose this kind with each arrival.
    fn count_choices(requests: &Requests, turns: Range<u64>, word: &str) -> [usize; 2] {
        let choices: Vec<_> = turns.map(|turn| requests.choose_late_request(turn)).collect();
        Arrival::ALL.map(|arrival| {
            let with_arrival = choices.iter().filter(|(_, chosen)| *chosen == arrival);
            with_arrival.filter(|(kind, _)| kind.as_ref().map_or("", |kind| &kind.1) == word).count()
        })
    }

    #[test]
    fn any_four_turns_in_a_row_try_both_kinds_of_a_loop_with_both_arrivals() {
        let requests = after_requests(&["read", "write", "read", "write"]);
        for first in 0..100 {
            for word in ["read", "write"] {
                assert_eq!(count_choices(&requests, first..first + 4, word), [1, 1], "{word} from {first}");
            }
        }
    }

    #[test]
    fn kind_outside_of_the_loop_gets_both_arrivals_but_less_often() {
        let requests = after_requests(&["open", "write", "write"]);
        assert_eq!(count_choices(&requests, 0..14, "open"), [1, 1]);
        assert_eq!(count_choices(&requests, 0..14, "write"), [6, 6]);
    }

    #[test]
    fn late_request_before_the_first_request_takes_any_kind_with_both_arrivals() {
        assert_eq!(count_choices(&Requests::default(), 0..2, ""), [1, 1]);
    }
}
