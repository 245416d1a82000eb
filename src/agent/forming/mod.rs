//! Which cluster an agent belongs to: how it finds one, forms one, continues a stored one, and gives one up.
//!
//! | file or folder | contents |
//! | --- | --- |
//! | `belonging/` | the pure state machine, which decides, and chooses whom to ask |
//! | `driver/` | asks its questions, and carries out its actions |
//! | `advice.rs` | the words for its reasons: what an agent waits for, why, and what an operator can do |
//! | `shared.rs` | what the rest of the agent may tell the machine, and read of it |
//! | `meetings.rs` | asks other agents who they are, and answers them |
//! | `bootstrap.rs` | the plan of a new cluster, and the promises to join it |
//! | `init.rs` | an operator's command to form a cluster |
//! | `directory_check.rs` | the evidence that a data directory is an old copy |
//!
//! # The problem
//!
//! Raft keeps one cluster consistent, but doesn't say which cluster an agent is in. The agents that are meant to be in
//! one cluster are a *fleet*. A fleet can have several clusters, one after the other: a cluster in memory ends when
//! most of its voters restart. Two clusters at once could give a name two holders. And an agent can't tell a cluster
//! that has ended from one that it can't reach. So agents ask each other before they form, continue or give up a
//! cluster.
//!
//! For example, a, b and c start in memory behind one DNS name, and expect three agents. Each asks the addresses in DNS
//! who runs there, and hears of no cluster. a has the first address, so it proposes a cluster, and b and c promise to
//! join it (`belonging/newcomer.rs`). Later b and c restart, and have lost their data. a hears no leader, finds their
//! names under new node ids, and forgets the cluster (`belonging/member.rs`). The three form a new one, which grants
//! nothing until the old leases have expired (`bootstrap.rs`).
//!
//! # Terms
//!
//! `docs/guarantees.md` has the terms of the manual, and `ARCHITECTURE.md` has the rules L1 to L14. Many times here are
//! multiples of the longest election timeout, which is 550 ms by default.
//!
//! Where an agent finds others:
//!
//! | term | meaning |
//! | --- | --- |
//! | host | an address at which an agent is asked; the agent may advertise another one |
//! | complete list, listing | a source that has every running agent, such as a DNS name; the hosts of all such sources |
//! | hint | a host from a source that may lack any agent, such as mDNS; hints have *settled* when all were asked, and none is new |
//! | contact | a host beyond the listing: a hint, a former member, or an agent that has called (`belonging/contacts.rs`) |
//! | secondary host | an IPv6 address of a DNS name that also has IPv4 addresses; the listing lacks it |
//! | capped answer | an answer of a name service that has only some of its hosts |
//!
//! How it asks them:
//!
//! | term | meaning |
//! | --- | --- |
//! | meeting, introduction | one request "who are you?", which works between any clusters; its answer |
//! | round | the meetings that an agent begins at once; the state machine judges their answers together |
//! | whole round, partial round | a round that asks all hosts that are due; one that asks a sample, in a large fleet (`belonging/sampling.rs`) |
//! | roll call | a member without a leader asks which agents run at the addresses of its voters |
//!
//! How a cluster begins:
//!
//! | term | meaning |
//! | --- | --- |
//! | newcomer | an agent without a cluster |
//! | candidate, covers | an agent that has a vote, or may get one; a list has its address, or all entries of its list (`belonging/coverage.rs`) |
//! | kept out | an agent in memory that has waited outside of durable voters, and so takes part in no new cluster |
//! | founders | the agents in the plan of a new cluster |
//! | guide | another newcomer with an earlier address, which this one keeps asking instead of all hosts |
//! | survivor | an agent that has forgotten its cluster, because most voters have ended in memory |
//! | plan, coordinator | the id and the members of a new cluster; the agent that creates the plan |
//! | promise | an agent's word to join one plan, and no other |
//! | has commands | the log has an entry for the lease table, so the cluster may have granted; an operator's *command* is `leasehold init` |
//!
//! When there are two clusters (`belonging/kinship.rs`, `belonging/succession.rs`):
//!
//! | term | meaning |
//! | --- | --- |
//! | kinship, verdict | whether another agent is of this fleet; whether another cluster is |
//! | twin | another fleet with the same secret and the same discovery names, such as staging beside production |
//! | newer, older | the cluster with the larger tokens, and the other one |
//! | trial | a newer cluster whose list lacks the working one, or whose only voter is one data directory |
//! | report | tells a newer cluster how long the leases of an older one may last, so that it grants nothing until then |
//! | generation | a cluster between two disaster recoveries; two generations that both have a leader are *rivals* |
//!
//! Three more terms are fields. `Stance` has the decisions so far that an agent's answers depend on. `Standing` is the
//! part of an introduction that says whether the agent runs, or is about to form a cluster.
//! `Round::witnesses` are further members of another cluster, because one member's word must not decide the verdict.

mod advice;
pub(super) mod belonging;
pub(super) mod bootstrap;
pub(super) mod directory_check;
pub(super) mod driver;
pub(super) mod init;
pub(super) mod meetings;
pub(super) mod shared;
