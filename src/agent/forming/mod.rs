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
//! # Words
//!
//! | word | meaning |
//! | --- | --- |
//! | fleet | the agents that are meant to be in one cluster; it can have several clusters, one after the other |
//! | host | an address at which an agent is asked; the agent may advertise another one |
//! | listing | the hosts of the complete lists, such as DNS names |
//! | secondary host | an IPv6 address of a name that also has IPv4 addresses; the listing lacks it |
//! | capped answer | an answer of a name service that has only some of its hosts |
//! | hint | a host from a list that may lack any agent |
//! | contact | a host beyond the listing: a hint, a former member, or an agent that has called |
//! | meeting | one agent asks another who it is, whichever clusters they have; the answer is an *introduction* |
//! | round | the meetings that an agent begins at once; the machine judges their answers together |
//! | partial round | a round that asks only a *sample* of the hosts; any other one is *whole* |
//! | guide | another newcomer with an earlier address, which saves this one its whole rounds |
//! | stance | what the machine has decided so far, as far as the answers to other agents depend on it |
//! | standing | the part of an introduction that says whether the agent runs, is about to form a cluster, or has a provisional one |
//! | kinship | whether another agent is of this fleet; for a whole cluster, that is its *verdict* |
//! | twin | another fleet with the same secret and the same names |
//! | witness | a voter of another cluster that is asked too, because one member's word must not decide the verdict |
//! | roll call | a member without a leader asks which agents run at the addresses of its voters |
//! | survivor | an agent that has forgotten its cluster, because most voters have ended in memory |
//! | newcomer | an agent with discovery and without a cluster |
//! | plan, coordinator | the id and the members of a new cluster; the agent that creates the plan |
//! | promise | an agent's word to join one plan, and no other |
//! | provisional | a new cluster of founders in memory that has no token yet, and would still give way to an older one |
//! | generation | a cluster between two disaster recoveries; two generations that both have a leader are *rivals* |

mod advice;
pub(super) mod belonging;
pub(super) mod bootstrap;
pub(super) mod directory_check;
pub(super) mod driver;
pub(super) mod init;
pub(super) mod meetings;
pub(super) mod shared;
