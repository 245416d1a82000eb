//! The words for the reasons in `belonging/reasons.rs`: what an agent waits for, why, and what an operator can do. It decides nothing.
//!
//! A remedy that can end leases or form a second cluster needs evidence, which its reason carries. Silence is no evidence.

use std::fmt;

use super::belonging::{
    protocol::{Loss, Notice},
    reasons::{Hindrance, StartRefusal, Stray, Wait, WaitFor},
};
use crate::{
    agent::{membership::address_check::suspect_nat, progress_log::Advice},
    error::StartError,
    transport::{CallError, NotSentReason},
    types::{ClusterId, Diagnose, Diagnostic, map_of, text, user},
};

/// The most stray agents that a remedy names. The details of the wait have all of their hosts.
const NAMED_STRAYS_MAX: usize = 3;
/// The most entries of a list that a message names.
const NAMED_ENTRIES_MAX: usize = 9;

const FOR_A_CLUSTER: &str = "waiting for a cluster to join";
const FOR_A_COMMAND: &str = "waiting for a cluster to join, or for `leasehold init`";
const FOR_A_LEADER: &str = "waiting for a leader of the existing cluster";
const FOR_THE_COORDINATOR: &str = "waiting for the agent that forms the cluster";

const START_FOUNDERS: &str =
    "check that the agents of the new cluster run, and can reach each other's addresses";
const SEE_ITS_LOG: &str = "if this lasts, see its log";
const END_A_RIVAL: &str = "if the recovery was a rehearsal or a mistake, stop its agents; otherwise stop all agents of \
    the earlier generation, and then start them again";
/// The remedy after a newer cluster has replaced a running one.
pub(super) const LIST_EVERY_AGENT: &str = "make sure that discovery lists every agent that runs";

impl Wait {
    pub(crate) fn advice(&self) -> Advice {
        let hosts = map_of(self.hosts.iter().map(|(host, hindrance)| (host.clone(), hindrance.diagnostic())));
        let mut advice = advise(&self.reason);

        // Listed agents may just start later, or a cache of DNS may hide them.
        if self.reason == WaitFor::ListedAgents && hosts.values().all(|why| why.remedy.is_none()) {
            advice = advice.ordinary();
        }
        advice.with_hosts(hosts)
    }
}

/// A table, in the order of the reasons.
fn advise(reason: &WaitFor) -> Advice {
    match reason {
        WaitFor::SettledHints => Advice::passing("waiting until the hints have had no new address for some seconds"),
        WaitFor::Network => Advice::passing("waiting some seconds for a network, on which there may be a cluster"),
        WaitFor::RouteToPeer { listen } => Advice::new(
            text!["waiting for a route to a peer, which shows the address of this agent; it listens on {listen}"],
            text!["connect this machine to a network, or give the agent its address (`advertise`, --advertise)"],
        ),
        WaitFor::OwnAddressInList { list, listen, may_be_cached, has_vote } => {
            list_this_agent(list, listen, *may_be_cached, *has_vote)
        }
        WaitFor::CoveringLists { list, has_vote } => list_all_candidates(list, *has_vote),
        WaitFor::SameStorage { in_memory } => choose_one_storage(*in_memory),

        WaitFor::DirectoryCheck => Advice::new(
            "waiting for other members, to check that the data directory is not an old copy",
            "start them with their data directories",
        ),
        WaitFor::ElectionOfEarlierGeneration => {
            Advice::passing("waiting whether the generation from before the disaster recovery elects a leader")
        }
        WaitFor::LeaderOfEarlierGeneration => Advice::passing(
            "a disaster recovery has made a later generation of this cluster: waiting whether the earlier one \
             still has a leader",
        ),
        WaitFor::LeaderOfLaterGeneration => Advice::new(
            "waiting for a leader of the generation that a disaster recovery has made of this cluster",
            "start a majority of its voters; if the recovery was a rehearsal or a mistake, stop its agents",
        ),
        WaitFor::LeaderOfNewerCluster(strays) => Advice::new(
            "waiting for a leader of a cluster that is newer than the one in this data directory",
            stop_strays(strays),
        ),
        WaitFor::VerdictOnTwin => Advice::passing("waiting whether a newer cluster is that of another fleet"),
        WaitFor::SilentSuccessor => Advice::passing(
            "waiting for another answer of a cluster that may have replaced the one in this data directory",
        ),
        WaitFor::EndOfUnrelatedCluster => Advice::new(
            "waiting, because the list has agents of another cluster than the one in this data directory",
            "choose one cluster; stop the agents of the other and the holders of its leases, and start those agents with \
             empty data directories",
        ),
        WaitFor::AnswersForOnlyVoter => Advice::new(
            "this agent is the only voter of its cluster, and waits for the agents in its list, which may have another one",
            text![
                "start them, or let this agent reach them; if its cluster has rightly shrunk to this agent, \
                 shorten the list (`discover`, --discover)"
            ],
        ),

        WaitFor::EndOfRivals => {
            Advice::new("waiting until only one of the rival generations of a disaster recovery is left", END_A_RIVAL)
        }
        WaitFor::SilentRival => Advice::passing("waiting whether another cluster, which had a leader a moment ago, has ended"),
        WaitFor::EndOfOlderLeases => Advice::passing("a new cluster waits until the leases of an earlier one have ended").timed(),
        WaitFor::Witnesses => Advice::new(
            "waiting for more agents to show which cluster is that of this fleet",
            text![
                "start the silent agents, or take them out of the name; with the same \
                 `cluster_name` (--cluster-name), agents need no witnesses"
            ],
        ),
        WaitFor::LeaderOfOneOfSeveral(strays) => Advice::new("waiting for a leader of one of several clusters", stop_strays(strays)),
        WaitFor::LeaderAmongHints => Advice::new(
            FOR_A_LEADER,
            "start or connect a majority of its voters, which `leasehold status` names; if they have ended for \
             good, see \"Without a quorum\" in the manual's page \"Peer-to-peer\"",
        ),
        WaitFor::LeaderInMemory => Advice::new(
            FOR_A_LEADER,
            "start a majority of its voters; only if they and any data directories of theirs are gone for good, \
             restart the remaining members, so that they forget the cluster",
        ),
        WaitFor::LeaderWithData { may_be_lost } => start_voters_with_data(*may_be_lost),

        WaitFor::ClusterOfCaller { beside } => Advice::new(
            beside.as_ref().map_or_else(|| FOR_A_CLUSTER.diagnostic(), |reason| advise(reason).what),
            text![
                "a member of an existing cluster calls this agent, so form no new one; if that is this fleet's \
                 cluster, let this agent reach its members, list them, and give all the same \
                 `cluster_name` (--cluster-name)"
            ],
        ),
        WaitFor::ReturnOfDurableVoters => Advice::new(
            "this agent is in memory, and forms no new cluster, because the voters with data directories that it has met may return",
            text!["start it with `learner_only` (--learner-only), or restart it once those directories are gone"],
        ),
        WaitFor::WholeRound => Advice::passing("asking the remaining agents for a cluster"),
        WaitFor::WholeAnswer => Advice::new(
            "waiting for an answer of the name service about both IPv4 and IPv6, because a cluster may run at either",
            text![
                "repair the name server, which must also answer when a name has no such record; or list addresses \
                 (`discover`, --discover)"
            ],
        ),
        WaitFor::ListedAgents => Advice::new(
            "waiting for the agents that discovery lists",
            text![
                "start them, or take them out of the list (`discover`, --discover): a cluster forms only with all \
                 of them; a listed pod or host may have no agent, such as a job with the same label"
            ],
        ),
        WaitFor::ExpectedAgents { found, expect } => Advice::new(
            text!["waiting for more agents: discovery lists {found} of the {expect} that are expected"],
            text!["start more of them, or expect fewer (`expect`, --expect)"],
        )
        .ordinary(),
        WaitFor::SteadyListing(time) => Advice::passing(text!["waiting until discovery has listed no new agent for {time:?}"]),
        WaitFor::Coordinator { own_address, has_asked_all } => see_coordinator(own_address, *has_asked_all),
        WaitFor::OtherCoordinator => Advice::new("waiting for another agent that forms the cluster", SEE_ITS_LOG).ordinary(),
        WaitFor::Command => Advice::new(
            FOR_A_COMMAND,
            text!["if there is no cluster yet, run that command once, or start the agents with `expect` (--expect)"],
        )
        .ordinary(),
        WaitFor::CommandWithHints => Advice::new(
            FOR_A_COMMAND,
            "at the very first start, run that command once, or call the agent's `init`; don't if there is a \
             cluster that this peer can't reach",
        )
        .ordinary(),
        WaitFor::CommandAtOtherAgent => Advice::new(
            "this agent can't form a cluster",
            "give the command to an agent that may vote, and that discovery lists",
        ),
        WaitFor::ReadyPeers => Advice::new("waiting for other peers", "if this lasts, see their logs"),

        WaitFor::ClocksOfFounders => Advice::new(
            "waiting for other agents to tell their time",
            START_FOUNDERS,
        ),
        WaitFor::Promises => Advice::new("waiting for other agents to promise to join the cluster", START_FOUNDERS),

        WaitFor::FirstLogEntry { uncalled_address } => Advice::new(FOR_THE_COORDINATOR, START_FOUNDERS)
            .with_suspicion(uncalled_address.as_deref().and_then(suspect_nat)),
        WaitFor::MessageOfLeader { uncalled_address } => Advice::new(
            "waiting for a message of the leader",
            "check that a majority of the voters runs, and that they can reach the address of this agent",
        )
        .with_suspicion(uncalled_address.as_deref().and_then(suspect_nat)),
        WaitFor::Registration => {
            Advice::new("waiting to become a member of the cluster", "check that a majority of the voters runs")
        }
        WaitFor::MissingEntries(count) => Advice::new(
            text!["catching up with the leader"].detail(text!["it is {count} log entries ahead"]),
            "a snapshot lowers that number only at its end; if this takes too long, check this agent's link and disk",
        )
        .with_leader(),
        WaitFor::Readmission { refusal } => {
            Advice::new("this agent is not a member any more, and the leader refuses to register it", refusal)
        }
        WaitFor::VoteOfFormerSelf => Advice::new(
            "waiting for the vote of this agent's former self",
            "check that a majority of the voters runs, and that no other agent has the same name",
        ),
    }
}

fn list_this_agent(list: &str, listen: &str, may_be_cached: bool, has_vote: bool) -> Advice {
    let what = text!["waiting until {list} lists this agent, which listens on {listen}"];
    let mut remedy = text![
        "add its address to the list (`discover`, --discover); a name must list agents that aren't ready yet, \
         each with its own address (in Kubernetes: a headless service with publishNotReadyAddresses)"
    ];
    // A voter would keep its vote.
    if !has_vote {
        remedy = text![
            remedy,
            "; an agent that is never listed needs `learner_only` (--learner-only) and `advertise` (--advertise)"
        ];
    }
    if !may_be_cached {
        return Advice::new(what, remedy);
    }

    let remedy = text!["a cache may repeat an old list, often for 30 s; if this lasts longer, ", remedy];
    Advice::new(what, remedy).ordinary()
}

fn list_all_candidates(list: &[String], has_vote: bool) -> Advice {
    let own = if list.is_empty() { text!["only hints"] } else { name_entries(list) };
    let what = text!["waiting until every list has every agent that may vote; this agent has ", own];
    let remedy = text![
        "an unlisted voter could go on beside a new cluster, so give every agent the same list with all of them \
         (`discover`, --discover), and restart them in turn; stop an agent before you take it off the lists"
    ];
    if has_vote {
        return Advice::new(what, remedy);
    }
    Advice::new(what, text![remedy, "; an agent that is never listed needs `learner_only` (--learner-only)"])
}

fn name_entries(list: &[String]) -> Diagnostic {
    let named = list[..list.len().min(NAMED_ENTRIES_MAX)].join(",");
    text![user(named), if list.len() > NAMED_ENTRIES_MAX { " and more" } else { "" }]
}

fn choose_one_storage(in_memory: bool) -> Advice {
    let own = if in_memory { "is in memory" } else { "has a data directory" };
    Advice::new(
        text!["waiting until all agents that may vote have data directories, or none has; this agent {own}"],
        text![
            "give all of them one (`data_dir`, --data-dir) or none, or start those of the other kind with \
             `learner_only` (--learner-only)"
        ],
    )
}

fn start_voters_with_data(may_be_lost: bool) -> Advice {
    let advice = Advice::new(FOR_A_LEADER, "start a majority of its voters with their data directories");
    if !may_be_lost {
        return advice;
    }
    advice.with_suspicion(Some(
        "all listed agents run, and too few of them have the cluster's data; start a majority of its voters with \
         their data directories; if those are lost, see `leasehold disaster-recovery --help`",
    ))
}

fn see_coordinator(own_address: &str, has_asked_all: bool) -> Advice {
    let advice = Advice::new(FOR_THE_COORDINATOR, SEE_ITS_LOG).ordinary();
    if has_asked_all {
        return advice.with_suspicion(suspect_nat(own_address));
    }
    advice.with_suspicion(Some(
        "it probably waits for a listed agent that it can't reach; its log and `leasehold status` name that one",
    ))
}

/// Starting the voters of the strays would end the older cluster, which may be the real one.
fn stop_strays(strays: &[Stray]) -> Diagnostic {
    let named =
        strays.iter().take(NAMED_STRAYS_MAX).map(|Stray { name, host }| format!("{name:?} at {host:?}"));
    let mut named = named.collect::<Vec<_>>().join(", ");
    if strays.len() > NAMED_STRAYS_MAX {
        named.push_str(" and its other agents");
    }
    text![
        "if the newer cluster is left over from a trial, stop {named}; only if it is meant to replace the older \
         cluster with all of its leases, start a majority of its voters"
    ]
}

impl Hindrance {
    pub(crate) fn of_call(error: &CallError) -> Self {
        let failure = Diagnostic::of(error.reason());
        let has_answered = match error {
            CallError::NotSent { reason: NotSentReason::Handshake { .. }, .. } => true,
            CallError::NotSent { .. } => error.is_refusal(),
            _ => false,
        };

        // The reason says what to do. The remedy of the wait is meant for silent agents, and would mislead.
        Self::Failed(if has_answered { failure.help("correct that first") } else { failure })
    }
}

impl Diagnose for Hindrance {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Failed(failure) => failure.clone(),

            Self::Running => text!["running"],
            Self::OtherAgent { name } => text!["it is ", user(name)],
            Self::MemberOf(cluster) => text!["it belongs to cluster {cluster}"],
            Self::CallingMember { name, cluster } => {
                text![user(name), ", a member of cluster {cluster}, calls from there"]
            }
            Self::Voter => text!["it has a vote"],
            Self::FormerSelf(node) => text!["it was node {node}"],
            Self::LaterGeneration => {
                let remedy = text![
                    "if that was a rehearsal or a mistake, stop it, and start a majority of the real voters; \
                     otherwise add its address to this agent's `discover` (--discover)"
                ];
                text!["it belongs to a later generation of this cluster, which a disaster recovery has made"]
                    .help(remedy)
            }
            Self::OtherFleet => text!["it is of another fleet, whose discovery doesn't list this agent"]
                .help(
                    "if it is the same fleet, give all agents the same `discover` (--discover) or \
                     `cluster_name` (--cluster-name)",
                ),
            Self::OtherClusterName => text!["it doesn't have the cluster name of this agent"],

            Self::ThisAgentIsUnlisted => text!["discovery doesn't list this agent"],
            Self::SecondaryHost => {
                text!["its name also has IPv4 addresses, so none of its IPv6 addresses counts"]
                    .help(text!["give every agent an IPv4 record, or give none of them one"])
            }
            Self::NotInOwnList { name } => {
                text![user(name), " may vote, and the list of this agent lacks it"]
            }
            Self::ListLacks { list, address } => {
                text!["its list (", name_entries(list), ") lacks ", user(address)]
            }
            Self::OtherListing => text!["discovery lists other agents for it than for this one"],

            Self::OtherStorage { in_memory: true } => text!["it is in memory"],
            Self::OtherStorage { in_memory: false } => text!["it has a data directory"],
            Self::NoExpectedNumber => {
                text!["it expects no number of agents"].help("start it with `expect` (--expect), too")
            }
            Self::LoopbackAddress(address) => {
                text!["it has the address {address}, which only its own machine can reach"]
                    .help("give it `advertise` (--advertise)")
            }
            Self::DuplicateName(name) => {
                text!["another agent has its name ", user(name), ", too"].help("give each one its own")
            }
            Self::OtherTiming { difference } => text!["it has another timing ({difference})"]
                .help("give all agents the same (`profile`, --profile)"),

            Self::Starting => {
                text![
                    "it is starting, discovery doesn't show it its own address yet, or its log has another reason"
                ]
            }
            Self::NotReadyToForm => {
                text!["it has new hints, or knows of a cluster that this agent doesn't reach"]
            }
            Self::Forming => text!["it is about to form a cluster"],
            Self::NoPlanYet => text!["it has not asked for a promise yet"],
            Self::PromiseNotStored(detail) => {
                text!["it can't store its promise ({detail})"].help("check its storage")
            }
        }
    }
}

impl StartRefusal {
    pub(super) fn into_error(self, cluster: ClusterId) -> StartError {
        let detail = match self {
            Self::Rehearsal { hosts } => {
                let remedy = "rehearse a recovery only with another secret; if the recovery is meant, stop all \
                    agents of the earlier generation and the holders of its leases, and then start this agent again";
                text!["its data directory is a disaster recovery of that cluster, which still has a leader"]
                    .detail(text!["that cluster answers at {hosts:?}"])
                    .help(remedy)
            }
            Self::OnlyVoter { own, hosts } => {
                let remedy = text![
                    "to join, stop the holders of this agent's leases, and start it with an empty data directory; \
                     to keep its own cluster, take each cluster out of the list of the other \
                     (`discover`, --discover)"
                ];
                text!["its data directory belongs to another cluster ({own}), of which it is the only voter"]
                    .detail(text![
                        "the cluster to join answers at {hosts:?}, and both would grant the same names"
                    ])
                    .help(remedy)
            }
            Self::Trial { own, hosts } => {
                let remedy = text![
                    "to join, stop the holders of this agent's leases, and start it without its data, and with \
                     the list of that cluster (`discover`, --discover); to keep its own cluster, take it out of \
                     that list"
                ];
                text!["that cluster works and lists this agent, which has formed another one ({own}) from a shorter list"]
                    .detail(text!["it answers at {hosts:?}, and both would grant the same names"])
                    .help(remedy)
            }
        };
        StartError::MembershipRefused { cluster, detail: detail.to_string() }
    }
}

impl Notice {
    /// The log has the ids and hosts as fields.
    pub(super) fn message(&self) -> Diagnostic {
        match self {
            Self::OldCopy(_) => text!["the data directory is not the newest state of this member"]
                .help("the agent comes back as a new member"),
            Self::Conflict { own, other, .. } if own.has_same_origin(*other) => {
                let own = own.generation();
                let rival = other.generation();
                let cause = text![
                    "this agent's generation {own} and the rival generation {rival} both have a quorum, so a name \
                     can have two holders"
                ];
                text!["split brain after a disaster recovery"].because(cause).help(END_A_RIVAL)
            }
            Self::Conflict { .. } => text!["a second cluster shares an address with this one"].help(
                "a list lacks agents of the other cluster, so a name can have two holders: stop the agents of one cluster, and start \
                 them without their data, and with the list of the other",
            ),
            Self::Twin { .. } => text![
                "a second cluster has the secret and the name of this fleet, and neither lists an agent of the \
                 other, so both go on"
            ]
            .detail("one stale address in a list would end the older one")
            .help("give each fleet its own secret or `cluster_name` (--cluster-name)"),
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MajorityEnded => {
                f.write_str("a majority of the voters has ended, and they had no data directories")
            }
            Self::NeverFormed => f.write_str("its founders have changed before its first grant"),
            Self::NoMemberFound => f.write_str("none of its members answers and hears a leader"),
            Self::NoLog => f.write_str("it has stopped before it received the log"),
            Self::OldCopy => f.write_str("the data directory is an old copy"),
            Self::Replaced(newer) => {
                write!(f, "other agents have formed a newer cluster, whose tokens are larger ({newer})")
            }
            Self::Recovered { cluster: later, .. } => {
                write!(
                    f,
                    "a disaster recovery has replaced the cluster by generation {} ({later})",
                    later.generation()
                )
            }
        }
    }
}
