//! All fixed limits. Assertions at compile time check how they depend on each other.

use std::time::Duration;

/// The maximum length of a lease's name, in bytes of UTF-8.
pub const NAME_BYTES_MAX: usize = 512;
/// The maximum length of an agent's name, in bytes of UTF-8.
pub const AGENT_NAME_BYTES_MAX: usize = 128;
/// The maximum length of an address, in bytes. A DNS name has at most 253.
pub const ADDRESS_BYTES_MAX: usize = 253 + ":65535".len();
/// The maximum length of a lease's metadata, in bytes.
pub const METADATA_BYTES_MAX: usize = 4 * 1024;
/// The maximum number of names and subtrees in one request.
pub const SET_NAMES_MAX: usize = 1_024;
/// The maximum length of all names and subtrees of one request, in bytes of UTF-8.
pub const SET_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of shards in a group.
pub const SHARDS_MAX: u32 = 16_384;
/// The longest ttl.
pub const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The longest lock delay.
pub const LOCK_DELAY_MAX: Duration = TTL_MAX;
/// The longest period of a tick (`src/state_machine/runs.rs`).
pub(crate) const PERIOD_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The maximum number of jobs whose last run is remembered.
pub const RUNS_MAX: usize = 10_000;
/// The run of a tick is forgotten after this number of periods.
pub(crate) const RUN_PERIODS_KEPT: u64 = 10;
/// The maximum length of the reason for a revocation, in bytes of UTF-8.
pub const REASON_BYTES_MAX: usize = 512;

/// The maximum number of leases and waiters in a cluster.
pub const LEASES_MAX: usize = 1_000_000;
/// The memory budget of a new cluster, in bytes: the limit for all leases and waiters together.
pub const MEMORY_BUDGET_DEFAULT: u64 = 256 * 1024 * 1024;
/// The maximum number of waiters in a queue.
pub const WAITERS_PER_NAME_MAX: usize = 100_000;
/// The maximum number of permits for a name.
pub const PERMITS_MAX: u32 = 100_000;
/// The maximum number of ended lease ids that the lease table remembers, in each of its two lists. An acquire that is older
/// than these is refused.
pub(crate) const ENDED_IDS_MAX: usize = 65_536;
/// The maximum number of lease ids in an `Expire` entry.
pub(crate) const EXPIRE_MAX: usize = 512;
/// The maximum number of leases, waiters or ended lease ids in a record of a snapshot.
pub(crate) const SNAPSHOT_RECORDS_MAX: usize = 1_024;
/// The same for leases and waiters with a set of names.
pub(crate) const SNAPSHOT_SETS_MAX: usize = 16;

/// The maximum number of members in a cluster, including learners.
pub const MEMBERS_MAX: usize = 500;
/// The longest label of a zone. Any host name fits.
pub(crate) const ZONE_BYTES_MAX: usize = 255;
/// The maximum number of voters. Each entry waits for a majority of them.
pub const VOTERS_MAX: usize = 9;
/// The maximum number of log entries that a member may lack and still counts as caught up. An entry with many commands counts as several.
pub const CAUGHT_UP_LAG_MAX: u64 = 1_000;
/// The maximum number of addresses in `AgentBuilder::founders`, and of agents in a test cluster.
pub const FOUNDERS_MAX: usize = 9;

/// Disaster recovery skips this number of log indexes after the last one of the surviving copy. The lost
/// majority can't have written more entries than that: a million per second would take 12 days.
pub(crate) const RECOVERY_INDEX_GAP: u64 = 1 << 40;
/// Disaster recovery skips at least this number of tokens after the last one of the surviving copy, if the
/// operator chooses where tokens continue. That covers 16 million grants of the lost majority. Tokens also start
/// above the wall clock, which passes this number in 4 s. A larger gap would put them ahead of the next new cluster.
pub(crate) const RECOVERY_TOKEN_GAP: u64 = 1 << 32;

/// The longest time that an agent works on a client's request.
pub(crate) const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// The maximum number of lease ids in a renewal.
pub(crate) const RENEW_MAX: usize = 4_096;
/// The maximum number of acquires and releases that share one request to the leader.
pub(crate) const BATCHED_REQUESTS_MAX: usize = 64;
/// An acquire with more metadata than this, in bytes, has a request of its own.
pub(crate) const BATCHED_METADATA_BYTES_MAX: usize = 512;
/// The maximum size of a request, in bytes: a full renewal fits. It is far below the limit of a frame,
/// because a decoded request can take dozens of times its encoded size in memory.
pub(crate) const REQUEST_BYTES_MAX: usize = 96 * 1024;
/// The maximum number of acquires that an agent or client sends at the same time. Later ones wait until one
/// is answered. An acquire that waits in the queue of a name doesn't count.
pub const ACQUIRES_IN_FLIGHT_MAX: usize = 512;
/// The work that the clients with one name can cause at the same time with reads, and with renewals.
pub(crate) const CALLER_WORK_UNITS: u32 = 64;
/// The maximum number of client requests that a leader proposes at the same time. Later ones wait until those
/// are committed. So the log grows by a bounded number of commands while commits are slow.
pub(crate) const PROPOSALS_IN_FLIGHT_MAX: usize = 4_096;

/// The maximum size of a decoded value, in bytes. Each record of a snapshot is decoded by itself.
pub(crate) const DECODED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum size of a frame on the wire, in bytes.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum size of a frame during the handshake, in bytes.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;
/// The least and the greatest size of a message with log entries or a part of a snapshot, in bytes. It depends on the
/// speed of the link. An entry that is larger has a message of its own.
pub(crate) const MESSAGE_BYTES_MIN: usize = 16 * 1024;
/// See [`MESSAGE_BYTES_MIN`].
pub(crate) const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// The slowest link between agents over which such messages are not given up, in bytes per second.
pub const LINK_BYTES_PER_SECOND_MIN: u32 = 64 * 1024;
/// The maximum size of an encoded log entry, in bytes, besides its set of names.
pub(crate) const ENTRY_BYTES_MAX: usize = 15 * 1024;
/// The maximum number of entries in an append request.
pub(crate) const ENTRIES_PER_APPEND_MAX: u64 = 512;
/// The maximum size of the memberships, sets of names and further commands that are read from the log for an append request, in bytes.
/// The entry that exceeds it is the last one.
pub(crate) const MEMBERSHIP_BYTES_PER_APPEND: usize = 128 * 1024;
/// The maximum number of append requests in flight to a follower: one with entries, the others only with the
/// commit index.
pub(crate) const APPENDS_IN_FLIGHT_MAX: usize = 8;

/// The maximum number of requests in flight on a connection.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 1_024;
/// The maximum number of watches that a program has open on one client. One watch can have all names with a prefix. An agent has no
/// such limit.
pub const CLIENT_WATCHES_MAX: usize = 928;
/// A request counts once for each of these units that it has, in bytes. So [`REQUESTS_IN_FLIGHT_MAX`] limits
/// the bytes in flight as well.
pub(crate) const IN_FLIGHT_UNIT_BYTES: usize = 32 * 1024;
/// The maximum number of addresses whose connection state is remembered. If there are more, addresses that
/// are not in use are forgotten.
pub(crate) const PEER_ADDRESSES_MAX: usize = 1_024;
/// The maximum size of one read from a socket, and of one write to it, in bytes.
pub(crate) const SOCKET_BATCH_BYTES: usize = 64 * 1024;
/// The maximum length of the text of a refusal, in bytes of UTF-8.
pub(crate) const REFUSAL_TEXT_BYTES_MAX: usize = 1_024;

/// The maximum number of events that an agent remembers for watchers. A watcher that asks for older ones learns that it
/// missed some.
pub const WATCH_BACKLOG_MAX: usize = 16_384;
/// The approximate maximum size of the remembered changes, in bytes.
pub const WATCH_BACKLOG_BYTES: usize = 16 * 1024 * 1024;
/// The maximum size of the changes of one log entry, in bytes. Larger ones are not remembered, and all
/// changes before them are forgotten.
pub(crate) const WATCH_ENTRY_BYTES: usize = 4 * 1024 * 1024;
/// The approximate maximum size of the changes in a response to a watcher, in bytes. The changes of one log
/// entry stay together.
pub(crate) const WATCH_ANSWER_BYTES: usize = 1024 * 1024;
/// The approximate maximum size of the events that an agent keeps for `leasehold history`, in bytes.
pub const HISTORY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// If there are more, at most this number of events of each name stays.
pub const HISTORY_EVENTS_PER_NAME: usize = 32;
/// The approximate maximum size of the past events in a response, in bytes.
pub(crate) const HISTORY_ANSWER_BYTES: usize = 1024 * 1024;
/// The maximum number of leases in a page of a listing, and of holders and waiters in the report on a name.
pub const PAGE_MAX: usize = 1_000;
/// The maximum number of leases that a watcher gets when it starts, or after it missed changes.
pub const WATCH_LEASES_MAX: usize = PAGE_MAX;

/// The maximum number of connections to the HTTP interface. A later one replaces the one that has waited longest for a request.
/// Connections with a waiting acquire don't count.
pub const HTTP_CONNECTIONS_MAX: usize = 256;
/// The maximum number of watches over HTTP. Other connections remain for short requests.
pub const HTTP_WATCHES_MAX: usize = 128;
/// The work that reads over HTTP can cause at the same time, and so can renewals. A list costs half of this number of units, and any
/// other request one.
#[cfg(feature = "http")]
pub(crate) const HTTP_WORK_UNITS: u32 = CALLER_WORK_UNITS;
/// The maximum size of the header of an HTTP request, in bytes. hyper needs at least 8 KiB.
pub const HTTP_HEADER_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of lines in the header of an HTTP request.
pub const HTTP_HEADERS_MAX: usize = 64;
/// The maximum size of the body of an HTTP request, in bytes. JSON can need six bytes for one byte of a name or of metadata.
pub const HTTP_BODY_BYTES_MAX: usize = 512 * 1024;
/// The approximate maximum size of the leases in an answer over HTTP, in bytes. A thousand leases with short metadata fit.
pub const HTTP_ANSWER_BYTES: usize = 2 * 1024 * 1024;
/// How long the header of an HTTP request may take, and then its body. An idle connection is closed after this time.
pub const HTTP_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of writes that wait for the storage thread.
pub(crate) const STORAGE_QUEUE_MAX: usize = 4_096;
/// The log continues in another file when its last one has this size. Old entries are removed by whole files.
pub(crate) const LOG_FILE_BYTES: usize = 8 * 1024 * 1024;
/// sled writes its file in parts of this size. Its default.
pub(crate) const SLED_SEGMENT_BYTES: usize = 512 * 1024;
/// The maximum number of log files that are kept to be used again.
pub(crate) const SPARE_LOG_FILES_MAX: usize = 8;

/// The maximum number of certificates between the certificate of a peer and its authority.
pub const TLS_CHAIN_MAX: usize = 4;
/// The maximum size of a file with certificates or a key, in bytes.
pub const TLS_FILE_BYTES_MAX: usize = 1024 * 1024;
/// The interval at which an agent checks whether its certificate files have changed.
pub const TLS_RELOAD_EVERY: Duration = Duration::from_secs(10);
/// A failed handshake causes this check immediately, but at most once in this time.
#[cfg(feature = "tls")]
pub(crate) const TLS_RELOAD_PAUSE: Duration = Duration::from_secs(1);
/// The interval at which an agent checks the certificates of open connections. It closes a connection if the
/// peer's certificate has expired, or if its authority is not trusted any more.
pub const TLS_RECHECK_EVERY: Duration = Duration::from_secs(5);
/// An agent warns when its own certificate expires within this time.
pub const TLS_EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The interval between these warnings.
#[cfg(feature = "tls")]
pub(crate) const TLS_EXPIRY_REMINDER: Duration = Duration::from_secs(24 * 60 * 60);

/// The longest time between two checks of the leader's deadlines. So a leader that was stalled notices this
/// before it expires the leases whose renewals it could not read.
pub(crate) const STALL_TICK: Duration = Duration::from_millis(250);
/// If the leader's timer is late by more than this, the leader was stalled, and extends every deadline by the
/// delay.
pub(crate) const STALL_TOLERANCE: Duration = Duration::from_millis(50);
/// The pause before the leader proposes a failed expiry again.
pub(crate) const EXPIRE_RETRY_PAUSE: Duration = Duration::from_millis(50);

const _: () = {
    // An answer has at least one lease, so a list makes progress.
    assert!(6 * METADATA_BYTES_MAX + 1_024 < HTTP_ANSWER_BYTES);
    assert!(HTTP_WATCHES_MAX < HTTP_CONNECTIONS_MAX);
    // The largest acquire fits, even if each name is indented on a line of its own.
    let texts = METADATA_BYTES_MAX + SET_BYTES_MAX + 2 * AGENT_NAME_BYTES_MAX;
    assert!(6 * texts + 32 * SET_NAMES_MAX + 1_024 < HTTP_BODY_BYTES_MAX);
    assert!(HANDSHAKE_BYTES_MAX < FRAME_BYTES_MAX);
    // A lease id takes at most 17 bytes.
    assert!(RENEW_MAX * 17 + 64 < REQUEST_BYTES_MAX && ENTRY_BYTES_MAX < REQUEST_BYTES_MAX);
    // Besides its text, a name in a set takes at most four bytes.
    assert!(ENTRY_BYTES_MAX + SET_BYTES_MAX + 4 * SET_NAMES_MAX < REQUEST_BYTES_MAX);
    assert!(SNAPSHOT_SETS_MAX * REQUEST_BYTES_MAX < DECODED_BYTES_MAX);
    assert!(REQUEST_BYTES_MAX < FRAME_BYTES_MAX);
    assert!(
        BATCHED_REQUESTS_MAX * (NAME_BYTES_MAX + 2 * AGENT_NAME_BYTES_MAX + BATCHED_METADATA_BYTES_MAX + 128)
            < REQUEST_BYTES_MAX
    );
    assert!(MESSAGE_BYTES_MAX < FRAME_BYTES_MAX);
    // The largest log entry is a membership.
    assert!(MEMBERS_MAX * (AGENT_NAME_BYTES_MAX + ADDRESS_BYTES_MAX + 32) + 1_024 < FRAME_BYTES_MAX);
    assert!(FOUNDERS_MAX <= MEMBERS_MAX && VOTERS_MAX <= MEMBERS_MAX);
    assert!(NAME_BYTES_MAX + METADATA_BYTES_MAX + AGENT_NAME_BYTES_MAX + 1_024 < ENTRY_BYTES_MAX);
    // A lease id takes at most 17 bytes, an optional token 10.
    assert!(EXPIRE_MAX * 27 + 64 < ENTRY_BYTES_MAX);
    assert!(FRAME_BYTES_MAX < DECODED_BYTES_MAX);
    // The largest lease has a name, metadata and the name of its agent, and a revocation with two names and a
    // reason.
    assert!(
        SNAPSHOT_RECORDS_MAX
            * (NAME_BYTES_MAX + METADATA_BYTES_MAX + 3 * AGENT_NAME_BYTES_MAX + REASON_BYTES_MAX + 256)
            < DECODED_BYTES_MAX
    );
    // A run has a name and the name of its agent.
    assert!(NAME_BYTES_MAX + AGENT_NAME_BYTES_MAX < METADATA_BYTES_MAX);
    assert!(WAITERS_PER_NAME_MAX <= LEASES_MAX);
    // Even the largest frame can be in flight, so no request waits for ever.
    assert!(FRAME_BYTES_MAX / IN_FLIGHT_UNIT_BYTES < REQUESTS_IN_FLIGHT_MAX);
    // The other half is for all other requests.
    assert!(ACQUIRES_IN_FLIGHT_MAX <= REQUESTS_IN_FLIGHT_MAX / 2);
    assert!(REFUSAL_TEXT_BYTES_MAX + AGENT_NAME_BYTES_MAX + 256 < HANDSHAKE_BYTES_MAX);
    assert!(STALL_TOLERANCE.as_millis() < STALL_TICK.as_millis());
};
