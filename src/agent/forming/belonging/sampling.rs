//! [`Sampler`]: in a large fleet, most agents ask only a few hosts in a round. Otherwise the calls would grow with the square of the fleet.
//!
//! Such a *partial* round proves nothing about the other hosts. It lets an agent wait, go on, or join the only cluster that it shows.
//! Every other decision gets a whole round (`whole_round.rs`), and only a few agents make one:
//!
//! | who asks all | why |
//! | --- | --- |
//! | an agent with a stored cluster, before it votes | that cluster may have been replaced |
//! | an agent with an operator's command | it forms the cluster |
//! | the newcomer with the first address | it is the coordinator |
//! | the leader | two clusters meet in its next round, if it lists and reaches an agent of the other |
//! | any agent that has seen a second cluster, or a doubtful one | the rules for those count answers, and rely on what nobody has said |
//!
//! The others ask in turn. So if only one follower reaches a second cluster, it finds that one after at most a round for every two hosts.
//! At a host where its own cluster has answered before, that may take [`ALIAS_MEMORY`] longer.
//!
//! A newcomer doesn't know whether it has the first address. So it doubles its sample until it has a *guide*: another newcomer that
//! comes before it. It then keeps asking the guide, which learns of a cluster before it does.
//!
//! # Slow handshakes
//!
//! Each new host costs a handshake. A host is *late* if it has accepted the connection, and the round has ended before the handshake.
//! If a hundred agents replaced every late host by a new one, their handshakes would make all hosts later still, and the fleet would never
//! start. So the next round asks a late host again, and the next turn waits for [`TURN_INTERVAL`] in two cases:
//!
//! - Several hosts were late in one round. A frozen process also accepts connections, so a host is late for at most [`LATE_MAX`].
//! - A follower has met an agent that is still joining. Otherwise all members would keep calling the last few agents of a fleet.
//!
//! In these cases, a follower that alone reaches a second cluster needs that interval for every two hosts. The leader's rounds are
//! whole, and never wait. With so many hosts, any member also asks later for a relay to a silent one (`relay/search.rs`).
//!
//! # Hints
//!
//! A peer agrees to a new cluster only when each of its hints was asked. The guide names the hosts at which it has just met a peer
//! without a cluster, so that only the remaining hints need a call.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    answers::MeetResult,
    kinship::{Verdict, View},
    round::Round,
    voters::Voters,
};
use crate::{
    config,
    rpc::{Introduction, KnownCluster},
    types::{ClusterId, Moment, NodeId, limits::MEMBERS_MAX},
};

/// An agent always asks all other hosts if there are at most this many.
pub(crate) const SAMPLE_SIZE: usize = LIKELIEST + IN_TURN;
/// The hosts of a sample that probably know most. They seldom change, so their connections are open.
const LIKELIEST: usize = 3;
/// The hosts of a sample that have waited longest. Each usually needs a new connection.
const IN_TURN: usize = 2;
/// A sample that is doubled beyond this size becomes a whole round.
const DOUBLED_MAX: usize = 8 * SAMPLE_SIZE;
/// An agent asks further hosts once in this time if it has a guide or a member to ask, or if handshakes are slow.
const TURN_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a handshake. A host that has not answered since then is merely silent.
const LATE_MAX: Duration = Duration::from_secs(6);
/// A guide that only hints lead to counts for this long after its last answer.
const GUIDE_MEMORY: Duration = Duration::from_secs(10);
/// A follower doesn't ask a host again for this long that has turned out to be a member under another address.
const ALIAS_MEMORY: Duration = Duration::from_secs(300);
/// The most hosts that are remembered.
const HOSTS_MAX: usize = 4 * MEMBERS_MAX;

/// For whom a sample is drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asker {
    Newcomer,
    /// A starting agent that has not found itself at any listed host.
    Unlisted,
    /// A member that hears a leader.
    Follower,
    LeaderlessLearner,
    LeaderlessVoter,
}

/// What an agent said when it last answered.
#[derive(Clone)]
pub(crate) struct MetAgent {
    pub(crate) node: NodeId,
    name: String,
    rank: Rank,
    expect: Option<u64>,
    cluster: Option<KnownCluster>,
    at: Moment,
    /// Whether it counted for the decisions of its round.
    counts: bool,
}

impl MetAgent {
    pub(crate) fn has_leader(&self) -> bool {
        self.cluster.is_some_and(|cluster| cluster.has_leader)
    }
}

/// The order of newcomers. The first one is the coordinator.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    never_votes: bool,
    address: String,
}

impl Rank {
    fn of(agent: &Introduction) -> Self {
        Self { never_votes: agent.member.learner_only, address: agent.member.addr.clone() }
    }
}

/// What the next answer of a host probably says, the most useful first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Outlook {
    HasLeader,
    HasCluster,
    Open,
    Useless,
}

#[derive(Default)]
struct AskedHost {
    last_round: u64,
    is_silent: bool,
    /// A late host is silent, too.
    is_late: bool,
    /// When it was first late after its last answer.
    late_since: Option<Moment>,
    agent: Option<MetAgent>,
}

/// The last answers of the hosts that the present node has asked.
#[derive(Default)]
pub(crate) struct Sampler {
    hosts: BTreeMap<String, AskedHost>,
    rounds: u64,
    /// Where the agent has last met itself.
    pub(super) own_hosts: Vec<String>,
    guide: Option<String>,
    /// The size of a newcomer's sample, if it has grown.
    doubled: Option<usize>,
    last_turn: Option<Moment>,
    /// Whether a round since that turn has had several late hosts.
    are_handshakes_slow: bool,
    /// Whether an agent has answered since that turn that has a cluster and no leader.
    has_met_joiner: bool,
}

impl Sampler {
    /// Whether this host didn't answer when it was last asked.
    pub(crate) fn is_silent(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|asked| asked.is_silent)
    }

    fn is_late(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|asked| asked.is_late)
    }

    /// The agents whose last answer had this cluster, by host.
    pub(crate) fn members_of(&self, cluster: ClusterId) -> Vec<(String, MetAgent)> {
        let answering = self.agents().filter(|(host, _)| !self.is_silent(host));
        let members = answering.filter(|(_, agent)| agent.cluster.is_some_and(|known| known.id == cluster));
        members.map(|(host, agent)| (host.clone(), agent.clone())).collect()
    }

    pub(super) fn name_at(&self, host: &str) -> Option<&str> {
        Some(&self.agent_at(host)?.name)
    }

    pub(super) fn guide(&self) -> Option<&String> {
        self.guide.as_ref()
    }

    fn agent_at(&self, host: &str) -> Option<&MetAgent> {
        self.hosts.get(host)?.agent.as_ref()
    }

    fn agents(&self) -> impl Iterator<Item = (&String, &MetAgent)> {
        self.hosts.iter().filter_map(|(host, asked)| Some((host, asked.agent.as_ref()?)))
    }

    /// Chooses among these hosts.
    pub(super) fn draw(
        &mut self,
        now: Moment,
        asker: Asker,
        mut hosts: BTreeSet<String>,
        own_host: &str,
    ) -> BTreeSet<String> {
        if hosts.len() <= SAMPLE_SIZE {
            return hosts;
        }

        let mut sample = BTreeSet::new();
        let in_turn = match asker {
            Asker::Newcomer => {
                sample = self.likeliest(&hosts);
                sample.extend(self.guide.iter().filter(|guide| hosts.contains(*guide)).cloned());
                self.take_turn(now, self.doubled.unwrap_or(SAMPLE_SIZE) - LIKELIEST, self.guide.is_some())
            }
            Asker::Follower => {
                let is_alias = |agent: &MetAgent| {
                    agent.counts && agent.has_leader() && now.since(agent.at) < ALIAS_MEMORY
                };
                hosts.retain(|host| !self.agent_at(host).is_some_and(is_alias));
                self.take_turn(now, IN_TURN, self.has_met_joiner)
            }
            Asker::Unlisted => self.take_turn(now, SAMPLE_SIZE, false),
            // Nearly all agents may be such learners at once, as during the wait of a new cluster.
            Asker::LeaderlessLearner => {
                sample.extend(hosts.iter().min_by_key(|host| self.outlook(host)).cloned());
                let has_informant = sample.iter().any(|host| self.outlook(host) <= Outlook::HasCluster);
                self.take_turn(now, IN_TURN, has_informant)
            }
            // Only voters can elect a leader, and they may have to find each other at new addresses.
            Asker::LeaderlessVoter => SAMPLE_SIZE,
        };

        sample.extend(hosts.iter().filter(|host| self.is_late(host)).cloned());

        // The turns go backwards from the own host. That spreads the calls of a fleet, and soon leads a newcomer to a guide.
        let mut waiting: Vec<String> = hosts.difference(&sample).cloned().collect();
        waiting.reverse();
        waiting.sort_by_cached_key(|host| {
            let last_round = self.hosts.get(host).map_or(0, |asked| asked.last_round);
            (last_round, host.as_str() > own_host)
        });
        sample.extend(waiting.into_iter().take(in_turn));
        sample
    }

    /// How many hosts this round asks in turn: `size`, or none. Turns are rare if the agent can wait, or if handshakes are slow.
    fn take_turn(&mut self, now: Moment, size: usize, can_wait: bool) -> usize {
        let is_due = self.last_turn.is_none_or(|at| at > now || now.since(at) >= TURN_INTERVAL);
        if (can_wait || self.are_handshakes_slow) && !is_due {
            return 0;
        }

        self.last_turn = Some(now);
        self.are_handshakes_slow = false;
        self.has_met_joiner = false;
        size
    }

    /// Among equals these are the first hosts, where the coordinator usually is.
    pub(super) fn likeliest(&self, hosts: &BTreeSet<String>) -> BTreeSet<String> {
        let mut hosts: Vec<&String> = hosts.iter().collect();
        hosts.sort_by_cached_key(|host| self.outlook(host));
        hosts.into_iter().take(LIKELIEST).cloned().collect()
    }

    fn outlook(&self, host: &str) -> Outlook {
        match self.agent_at(host) {
            Some(agent) if !agent.counts => Outlook::Useless,
            _ if self.is_silent(host) && !self.is_late(host) => Outlook::Useless,
            Some(agent) if agent.has_leader() => Outlook::HasLeader,
            Some(agent) if agent.cluster.is_some() => Outlook::HasCluster,
            _ => Outlook::Open,
        }
    }

    /// Notes the answers of these hosts, in their order.
    pub(super) fn note_answers(
        &mut self,
        now: Moment,
        hosts: &BTreeSet<String>,
        answers: &[MeetResult],
        late: &BTreeSet<String>,
    ) {
        // Most of so many hosts are those of agents that have ended.
        if self.hosts.len() > HOSTS_MAX {
            self.hosts.clear();
        }

        self.rounds += 1;
        for (host, answer) in hosts.iter().zip(answers) {
            let asked = self.hosts.entry(host.clone()).or_default();
            asked.last_round = self.rounds;
            asked.is_silent = answer.is_err();
            asked.is_late = late.contains(host) && now.since(*asked.late_since.get_or_insert(now)) < LATE_MAX;
            if let Ok(agent) = answer {
                asked.late_since = None;
                asked.agent = Some(MetAgent {
                    node: agent.node,
                    name: agent.member.agent.clone(),
                    rank: Rank::of(agent),
                    expect: agent.expect,
                    cluster: agent.cluster,
                    at: now,
                    counts: false,
                });
            }
        }

        self.are_handshakes_slow |= late.iter().filter(|host| self.is_late(host)).count() > 1;
    }

    /// Notes which of those answers count, and which are the agent's own.
    pub(super) fn note_round(&mut self, round: &Round) {
        if round.has_met_itself() {
            self.own_hosts.clone_from(&round.own_hosts);
        }
        for host in round.agents.keys() {
            if let Some(AskedHost { agent: Some(agent), .. }) = self.hosts.get_mut(host) {
                agent.counts = true;
            }
        }

        let mut clusters = round.agents.values().filter_map(|agent| agent.cluster);
        self.has_met_joiner |= clusters.any(|cluster| !cluster.has_leader);
    }

    /// Notes what another call from or to this host has shown.
    pub(super) fn set_silent(&mut self, host: &str, is_silent: bool) {
        if let Some(asked) = self.hosts.get_mut(host) {
            asked.is_silent = is_silent;
            asked.is_late &= is_silent;
        }
    }

    /// Whether a newcomer's sample has grown into a whole round.
    pub(super) fn is_whole(&self) -> bool {
        self.doubled.is_some_and(|size| size > DOUBLED_MAX)
    }

    /// The next round of a newcomer is whole.
    pub(super) fn make_whole(&mut self) {
        self.doubled = Some(2 * DOUBLED_MAX);
    }

    /// Sets the size of a newcomer's next sample. Returns whether it has grown.
    pub(super) fn resize(&mut self, now: Moment, view: View<'_>, survived: Option<&Voters>) -> bool {
        // With fewer agents than expected, any survivor may be the coordinator.
        let own = (&view.own.member.agent, &view.own.member.addr, view.own.node);
        let running = self.agents().map(|(_, agent)| (&agent.name, &agent.rank.address, agent.node));
        let may_coordinate = survived.is_some_and(|voters| voters.are_replaced_by(running.chain([own])))
            && !self.may_have_expected_agents(view);
        self.guide = if may_coordinate { None } else { self.find_guide(now, view) };
        if self.guide.is_some() {
            self.doubled = None;
            return false;
        }

        // No cluster forms beside a listed host that is silent, and the cause may be a slow machine.
        let round = view.round;
        let is_mostly_silent = round.listing.is_complete() && round.silent.len() > round.agents.len();
        if !round.is_partial() || is_mostly_silent || self.are_handshakes_slow {
            return false;
        }
        self.doubled = Some(2 * self.doubled.unwrap_or(SAMPLE_SIZE).min(DOUBLED_MAX));
        true
    }

    fn find_guide(&self, now: Moment, View { own, round }: View<'_>) -> Option<String> {
        // While a complete list has the guide, this agent forms no cluster, whether the guide answers or not.
        let is_present = |host: &String, agent: &MetAgent| match round.listing.is_complete() {
            true => round.hosts.contains(host),
            false => now.since(agent.at) < GUIDE_MEMORY,
        };
        let newcomers = self
            .agents()
            .filter(|(host, agent)| agent.counts && agent.cluster.is_none() && is_present(host, agent));
        // An agent that still looks for its own address has no place in the order.
        let newcomers = newcomers.filter(|(_, agent)| !config::is_unspecified(&agent.rank.address));
        let (host, first) = newcomers.min_by(|(_, one), (_, other)| one.rank.cmp(&other.rank))?;
        if first.rank < Rank::of(own) { Some(host.clone()) } else { None }
    }

    /// Each host counts as one that may vote, until its answer says otherwise.
    fn may_have_expected_agents(&self, View { own, round }: View<'_>) -> bool {
        let mut voting = BTreeSet::from([own.node]);
        let mut unknown = 0;
        for host in round.hosts.iter().filter(|host| !round.own_hosts.contains(host)) {
            match self.agent_at(host) {
                Some(agent) if agent.rank.never_votes => {}
                Some(agent) => drop(voting.insert(agent.node)),
                None => unknown += 1,
            }
        }
        let expect = self.agents().map(|(_, agent)| agent.expect).fold(own.expect, Ord::max);
        expect.is_none_or(|expect| (voting.len() + unknown) as u64 >= expect)
    }
}

/// The hosts of the clusters that only a whole round can judge. Usually there are none.
pub(super) fn doubtful_hosts(view: View<'_>) -> Vec<String> {
    let own = view.own.cluster.map(|known| known.id);
    let mut others = view.clusters();
    others.retain(|seen| Some(seen.known.id) != own);

    // A list may have the address of a stranger for a long time. No agent joins its cluster, or gives way to it.
    others.retain(|seen| seen.verdict != Verdict::Strangers || !seen.is_in_source);

    // A newcomer finds the cluster of its fleet.
    if own.is_none() && matches!(&others[..], [only] if only.verdict == Verdict::Ours && only.is_in_source) {
        return Vec::new();
    }

    others.iter().flat_map(|seen| seen.addresses()).collect()
}
