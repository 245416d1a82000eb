//! **Danger.** Disaster recovery: what to do after the permanent loss of a majority of the voters, including their
//! disks.
//!
//! Recovery turns the data directory of one stopped agent into a new cluster with this agent as its only member. Other
//! agents then join as new members. [`survey`] shows the content of a directory, and [`recover`] replaces it. If a
//! majority can still be started again, start it instead: recovery is less safe.
//!
//! # Risks
//!
//! The directory may be behind the lost majority. Everything that the majority acknowledged after the last log entry in
//! this directory is lost: grants, releases, positions in queues. The following stays safe:
//!
//! 1. **No lease has two holders.** A process may hold a lease that this directory doesn't contain. Without the
//!    majority it can't renew the lease, but it relies on the lease until its own deadline. So no such lease may be
//!    left when the new cluster starts. Either an operator confirms this ([`Holders::Gone`]), or the recovery waits for
//!    the longest possible lease ([`Holders::WaitOut`]). The wait is long enough: the last renewal of a holder was
//!    before the wait began, and the holder relies on its lease for `ttl × (1 − drift)` of its clock, which is less
//!    than a `ttl` on the clock of this machine. The leases in this directory stay held, and expire one ttl after the
//!    new cluster has a leader. Their holders can't renew them, because the new cluster refuses requests of the old
//!    one.
//! 2. **Tokens never go back.** New tokens start above the wall clock's `milliseconds since 1970 << 20`, like those of
//!    a new cluster. The tokens of the old cluster started in the same way, at its bootstrap or its last recovery. To
//!    get beyond the new start, it would have to grant 4 million leases in each second since then. If the wall
//!    clock is behind the last token in this directory, the clock is or was wrong. Then the recovery needs a start from
//!    the operator ([`Recovery::tokens_above`]).
//! 3. **Old members don't mix with new ones.** The id of the cluster gets the next [generation](ClusterId::generation).
//!    Agents of different generations refuse to talk to each other, and the error names the older one. An old agent
//!    whose settings lead it to the new generation keeps its data aside, and joins as a new member.
//! 4. **Old requests have no effect,** and watchers notice that they missed changes. `state_machine/disaster_recovery.rs`
//!    explains both.
//!
//! **If the majority was not lost after all,** it continues as the old generation if it can't reach the new one at its start. Then there are
//! two clusters, and a name can have a holder in each. Only a protected resource that checks tokens is safe: after a
//! token of the new cluster, it refuses those of the old one. So be sure that the majority can't come back.
//!
//! After a crash at any point, the directory has either its old or its new content (`storage/atomic_replace.rs`). The
//! old content is kept beside the new one.
//!
//! # Copies that an agent can't recognize
//!
//! A starting agent checks whether its data directory was copied, moved or restored. The check misses the clone of a virtual
//! machine in which an agent runs. It can miss a disk snapshot if:
//!
//! - the cluster has one member, or had one member when the snapshot was taken;
//! - no other up-to-date member answers when the agent starts;
//! - the agent stopped within ten minutes of the snapshot, and the leader has changed since.
//!
//! A backup has the same risk if you restore it:
//!
//! - into the existing files, as with `cp` or `rsync --inplace`, after a crash or kill;
//! - over a directory whose agent has warned that it can't write the file `seal`;
//! - over a directory that release 0.1.4 or older used last;
//! - on a file system where `stat` shows no "Birth".
//!
//! # Rehearsing a recovery
//!
//! Leave the real cluster running, and **give the copy its own secret** and address:
//!
//! ```text
//! leasehold secret > rehearsal-secret
//! leasehold disaster-recovery recover --data-dir copy --holders-gone --advertise 127.0.0.1:7201
//! leasehold agent --data-dir copy --discover 127.0.0.1:7201 --expect 1 --secret-file rehearsal-secret
//! ```
//!
//! With the real secret, clients and agents that find the copy can follow it instead of the real cluster. Never use the
//! copy's tokens on real storage: its fence would then refuse the real cluster.
//!
//! Delete the copy afterwards.
//!
//! # If the lost quorum comes back
//!
//! Old agents that reach the recovered cluster set their old data aside, and join it as new members. If a quorum of them runs
//! out of its reach, both clusters grant leases: that is split brain. When the two meet, their agents log "split brain after a
//! disaster recovery", and `leasehold status` fails. From then on, the recovered cluster grants nothing while the old cluster
//! has leases. Neither gives way, so you must act. If the recovery was a rehearsal or a mistake, stop its agents. Otherwise:
//!
//! 1. Stop all agents of the old cluster at once.
//! 2. Start them again. They join the recovered cluster, which grants nothing until their leases have ended.
//!
//! Two recovered directories of one cluster are split brain, too. Restart the first recovery's agents with empty data
//! directories.
//!
//! # When two clusters meet
//!
//! Usually the agents of the older cluster, which has the smaller tokens, join the newer cluster by themselves. With complete
//! lists, a voter follows only a cluster whose list has it. So a *trial*, which an agent has started with a shorter list, never
//! replaces the working cluster. It stops when that cluster calls. But a trial with several voters looks like a successor once
//! its data directories get the full list, so empty them first.
//!
//! In these cases both clusters remain, and you must act:
//!
//! | situation | what to do |
//! | --- | --- |
//! | The newer cluster has no quorum. An old agent that restarts from its data directory waits, and names the newer agents. | Stop the newer agents, unless their cluster is meant to take over. |
//! | Two fleets share a secret and a cluster name, and neither DNS name lists an agent of the other. Their logs warn. | Give each fleet its own secret or cluster name. |
//! | Each cluster's list lacks voters of the other. `leasehold status` warns. | Stop the unwanted cluster. |
//! | One cluster runs only at the IPv6 addresses of a name, and the other at its IPv4 addresses. Nothing warns. | Stop the unwanted cluster, and give every agent an IPv4 record, or none. |
//! | After a disaster recovery, the old cluster has a quorum again. | Stop one cluster, as above. |

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use crate::{
    config,
    error::RecoverError,
    raft::{Member, Seat, StoppedMember},
    rpc::MemberStatus,
    runtime::{
        self, BoxFuture,
        clock::{self, Clock as _, SystemClock},
        paths::absolute_path,
    },
    storage::{self, DataDir, DiskJournal, IdentityStore as _, Journal as _, StorageError, StoredIdentity},
    types::{AgentName, ClusterId, NodeId, Token, limits::RECOVERY_TOKEN_GAP},
};

/// How often the wait for old leases reads the clock. One long sleep would not count the time in which the machine is
/// suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The content of a stopped agent's data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survey {
    /// The cluster that the agent belongs to.
    pub cluster: ClusterId,
    /// The agent's node id.
    pub node: NodeId,
    /// The agent's name.
    pub agent: AgentName,
    /// The members of the cluster, including this one.
    pub members: Vec<MemberStatus>,
    /// The latest Raft term that the agent has seen. This doesn't show how new its log is; `last_term` does.
    pub term: u64,
    /// The term of the last log entry. To choose between several directories, take the one with the largest
    /// `last_term`, and of those the one with the largest `last_index`.
    pub last_term: u64,
    /// The index of the last log entry. Recovery keeps all entries, because one that is not known to be committed may
    /// be committed.
    pub last_index: u64,
    /// The last index that is known to be committed.
    pub committed_index: u64,
    /// The largest fencing token.
    pub last_token: Token,
    /// The number of leases.
    pub leases: u64,
    /// The number of waiters.
    pub waiters: u64,
    /// The longest time for which a lease, a waiter or a lock delay can block a name: its ttl and its lock delay.
    pub longest_ttl: Duration,
}

/// Why no lease of the old cluster is in use any more when the new one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Holders {
    /// You confirm it: all processes that held leases are stopped, or their longest ttl has passed since the majority
    /// was lost.
    Gone,
    /// The recovery waits for this time before it changes anything. Use the longest ttl, with lock delay, that any
    /// process requests. [`TTL_MAX`](crate::types::limits::TTL_MAX) is enough for every ttl.
    WaitOut(Duration),
}

/// The settings of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "pass it to recover() to recover the cluster"]
pub struct Recovery {
    cluster: ClusterId,
    holders: Holders,
    advertise: Option<String>,
    tokens_above: Option<Token>,
}

impl Recovery {
    /// Recovers this cluster. The data directory must belong to it; [`survey`] shows the id.
    pub fn new(cluster: ClusterId, holders: Holders) -> Self {
        Self { cluster, holders, advertise: None, tokens_above: None }
    }

    /// The address at which others reach the agent. The default is its address in the old cluster.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Makes all new tokens larger than this one. **Danger:** if the wall clock is wrong, only this setting keeps
    /// tokens from going back. Then it must be larger than every token that a protected resource has seen.
    pub fn tokens_above(mut self, token: Token) -> Self {
        self.tokens_above = Some(token);
        self
    }
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The new id of the cluster.
    pub cluster: ClusterId,
    /// All new tokens are larger than this one.
    pub tokens_above: Token,
    /// The address of the agent in the new cluster.
    pub address: String,
    /// The directory with the old content. The agent doesn't need it.
    pub old_content: PathBuf,
}

/// Called before each step that changes the disk, with the name of the step. An error interrupts the recovery there.
pub(super) type StepHook = Box<dyn FnMut(&str) -> io::Result<()> + Send>;

/// The locked data directory of a stopped agent, and its content.
struct StoppedAgent {
    directory: DataDir,
    identity: StoredIdentity,
    cluster: ClusterId,
    last_token: Token,
    member: StoppedMember,
}

/// Reads the data directory of a stopped agent, and changes nothing. It only finishes or discards an interrupted recovery, as the
/// agent would.
///
/// Needs a tokio runtime. Cancel-safe.
///
/// # Errors
/// [`RecoverError`] if the directory is in use, or contains nothing to recover.
pub async fn survey(data_dir: impl Into<PathBuf>) -> Result<Survey, RecoverError> {
    survey_boxed(absolute_path(data_dir.into())).await
}

fn survey_boxed(path: PathBuf) -> BoxFuture<'static, Result<Survey, RecoverError>> {
    Box::pin(survey_in(path))
}

async fn survey_in(path: PathBuf) -> Result<Survey, RecoverError> {
    run_blocking(&path.clone(), move || survey_blocking(&path)).await
}

fn survey_blocking(path: &Path) -> Result<Survey, RecoverError> {
    let StoppedAgent { identity, cluster, last_token, member, .. } = open_stopped(path)?;
    let counts = member.table.counts();
    let status = |(node, Seat { member, is_voter: voter }): (NodeId, Seat)| MemberStatus {
        node,
        agent: member.agent,
        address: member.addr,
        voter,
    };
    Ok(Survey {
        cluster,
        node: identity.node_id,
        agent: identity.agent,
        term: member.term,
        last_term: member.last_term,
        last_index: member.last_index,
        committed_index: member.committed_index,
        last_token,
        leases: counts.leases as u64,
        waiters: counts.waiters as u64,
        longest_ttl: Duration::from_millis(member.table.longest_block_ms()),
        members: member.members.into_iter().map(status).collect(),
    })
}

/// **Danger.** Makes a copied or moved data directory the one that its agent continues with. An agent needs this if its
/// directory was copied or moved to another disk, and no majority of the other members runs: then it refuses to start
/// with [`StartError::CopiedDirectory`](crate::errors::StartError::CopiedDirectory).
///
/// The directory must have the newest state of the agent, and no agent may use the original any more. With an older
/// state, a held lease can be granted again with the same token. For an older state, use [`recover`] instead.
///
/// Needs a tokio runtime. Cancel-safe.
///
/// # Errors
/// [`RecoverError::Storage`] if the directory is in use, or belongs to no member.
pub async fn accept_copy(data_dir: impl Into<PathBuf>) -> Result<(), RecoverError> {
    accept_copy_boxed(absolute_path(data_dir.into())).await
}

fn accept_copy_boxed(path: PathBuf) -> BoxFuture<'static, Result<(), RecoverError>> {
    Box::pin(async move {
        run_blocking(&path.clone(), move || {
            let directory = DataDir::open_existing(&path)?;
            directory.load_identity()?;
            Ok(directory.accept_copy()?)
        })
        .await
    })
}

/// **Danger.** Makes the stopped agent of this data directory the only member of a new cluster, which continues the old
/// one. Read the [module documentation](self) first: it describes the risks.
///
/// After that, start the agent as before, and then the others, which join it. If root calls this, the new files belong to the
/// owner of the old ones.
///
/// Needs a tokio runtime with time enabled. The directory is locked during the recovery. Dropping the future while it
/// waits for old leases changes nothing. After the wait, the directory then has either its old or its new content.
///
/// # Errors
/// [`RecoverError`].
pub async fn recover(data_dir: impl Into<PathBuf>, recovery: Recovery) -> Result<Recovered, RecoverError> {
    recover_with_hook(absolute_path(data_dir.into()), recovery, Box::new(|_| Ok(()))).await
}

pub(super) fn recover_with_hook(
    path: PathBuf,
    recovery: Recovery,
    before_step: StepHook,
) -> BoxFuture<'static, Result<Recovered, RecoverError>> {
    Box::pin(recover_in(path, recovery, before_step))
}

async fn recover_in(
    path: PathBuf,
    recovery: Recovery,
    mut before_step: StepHook,
) -> Result<Recovered, RecoverError> {
    let directory = path.clone();
    let agent = run_blocking(&path, move || open_stopped(&directory)).await?;
    // The directory is locked, so its agent can't run and renew leases any more.
    let start = SystemClock.now();
    let Recovery { cluster: named, holders, advertise, tokens_above } = recovery;
    let (node, cluster) = (agent.identity.node_id, agent.cluster);
    if cluster != named {
        return Err(RecoverError::OtherCluster { path, found: cluster, named });
    }
    let next_cluster = cluster
        .next_generation(runtime::random_u128() as u32)
        .ok_or(RecoverError::LastGeneration { cluster })?;
    let listed = agent.member.members.get(&node).map(|seat| seat.member.addr.clone());
    // The stored address may be one of the program's own network.
    let address = match (advertise, listed) {
        (None, Some(listed)) => listed,
        (address, _) => {
            let address = address.unwrap_or_default();
            config::normalize_address(&address, false).ok_or(RecoverError::Address { address })?
        }
    };
    // Checked before the wait, so that an error appears at once. The wall clock may change during the wait.
    let _ = token_floor(tokens_above, agent.last_token)?;
    if let Holders::WaitOut(span) = holders {
        let known = Duration::from_millis(agent.member.table.longest_block_ms());
        if span < known {
            return Err(RecoverError::WaitTooShort { span, known });
        }
        loop {
            let waited = SystemClock.now().since(start);
            if waited >= span {
                break;
            }
            runtime::sleep((span - waited).min(CLOCK_CHECK_INTERVAL)).await;
        }
    }
    let tokens_above = token_floor(tokens_above, agent.last_token)?;
    let StoppedAgent { directory, identity, member: state, .. } = agent;
    let identity =
        StoredIdentity { cluster_id: Some(next_cluster), bootstrap_plan: Bytes::new(), ..identity };
    let member =
        Member { agent: identity.agent.as_str().to_owned(), addr: address.clone(), ..Member::default() };
    let written =
        write_new_content(&path, &directory, state, identity, member, tokens_above, &mut before_step).await;
    if let Err(error) = written {
        // If this fails, the next opening removes the unfinished content.
        let _ = run_blocking(&path, move || Ok(directory.remove_staging_dir()?)).await;
        return Err(error);
    }

    let replace = move || {
        directory.give_new_content_to_owner()?;
        Ok(directory.replace_content(&mut *before_step)?)
    };
    let old_content = run_blocking(&path, replace).await?;
    Ok(Recovered { cluster: next_cluster, tokens_above, address, old_content })
}

/// The token above which the new cluster starts. `last` is the last token in the data directory.
fn token_floor(given: Option<Token>, last: Token) -> Result<Token, RecoverError> {
    let wall_unix_ms = clock::wall_unix_ms();
    let floor = Token::floor_at(wall_unix_ms);
    match given {
        Some(given) if given < last => Err(RecoverError::TokensBelow { given, last }),
        Some(given) => {
            // An operator may give the last token of this directory, but the lost majority may have granted more. The
            // wall clock covers all of those grants, unless it is behind.
            let beyond_last = Token::new(last.get().saturating_add(RECOVERY_TOKEN_GAP));
            Ok(given.max(floor).max(beyond_last))
        }
        None if floor <= last => Err(RecoverError::ClockBehind { wall_unix_ms, floor, last }),
        None => Ok(floor),
    }
}

/// Locks and reads a data directory. Blocks.
fn open_stopped(path: &Path) -> Result<StoppedAgent, RecoverError> {
    let directory = DataDir::open_existing(path)?;
    let identity = directory.load_identity()?;
    let recovered = storage::read_journal(&directory)?;
    let member = StoppedMember::read(&recovered)
        .map_err(|error| RecoverError::Unreadable { path: path.to_owned(), detail: error.to_string() })?;
    let never_bootstrapped = || RecoverError::NeverBootstrapped { path: path.to_owned() };
    let last_token = member.table.last_token().ok_or_else(never_bootstrapped)?;
    let cluster = identity.cluster_id.ok_or_else(never_bootstrapped)?;
    Ok(StoppedAgent { directory, identity, cluster, last_token, member })
}

/// Writes the complete new content beside the old one, and reads it back.
async fn write_new_content(
    path: &Path,
    directory: &DataDir,
    state: StoppedMember,
    identity: StoredIdentity,
    member: Member,
    tokens_above: Token,
    before_step: &mut StepHook,
) -> Result<(), RecoverError> {
    let failed = |error: io::Error| RecoverError::Write { path: path.to_owned(), detail: error.to_string() };
    let staging = directory.staging_dir();
    let old_counts = state.table.counts();
    before_step("create the new content").map_err(failed)?;
    let (new_identity, new_path) = (identity.clone(), staging.clone());
    let (new_directory, journal) = run_blocking(path, move || {
        let directory = Arc::new(DataDir::open(&new_path)?);
        directory.load_or_create_identity(new_identity.node_id, &new_identity.agent)?;
        let (journal, _) = DiskJournal::open(&directory)?;
        Ok((directory, journal))
    })
    .await?;
    before_step("write the new log and snapshot").map_err(failed)?;
    state.write_single_member(&journal, identity.node_id, member, tokens_above).await.map_err(failed)?;
    before_step("write the new identity").map_err(failed)?;
    let new_identity = identity.clone();
    run_blocking(path, move || Ok(new_directory.save_identity(&new_identity)?)).await?;
    journal.close().await.map_err(failed)?;
    before_step("read the new content").map_err(failed)?;
    let new = run_blocking(path, move || open_stopped(&staging)).await?;
    let new_counts = new.member.table.counts();
    let is_complete = new.identity == identity
        && new.last_token >= tokens_above
        && (new_counts.leases, new_counts.waiters) == (old_counts.leases, old_counts.waiters);
    if !is_complete {
        return Err(failed(io::Error::other("the new content differs from what was written")));
    }
    Ok(())
}

/// Runs blocking work on a thread for it.
async fn run_blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, RecoverError> + Send + 'static,
) -> Result<T, RecoverError> {
    match runtime::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(RecoverError::Storage(StorageError::Io {
            path: path.to_owned(),
            operation: "read or write",
            source: Arc::new(io::Error::other(error.to_string())),
        })),
    }
}
