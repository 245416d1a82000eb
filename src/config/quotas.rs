//! Quotas limit the resources of an agent that one peer can use, and all peers together.
//!
//! They protect other peers: if a peer sends too much, the agent refuses only that one. The agent identifies
//! a peer by the name that it gives in the handshake. Without TLS, a peer can use any number of names. Then
//! the quotas for all peers still protect the agent, and the quotas for each peer only protect it from faulty
//! programs.
//!
//! Quotas are settings, unlike the [limits](crate::types::limits), which belong to the format or to the code.
//!
//! Rejected: limits for the rate of requests, because no rate fits all clients.

use crate::{
    config::ConfigFault,
    types::limits::{
        FRAME_BYTES_MAX, LEASES_MAX, METADATA_BYTES_MAX, REQUEST_BYTES_MAX, WAITERS_PER_NAME_MAX,
    },
};

/// Limits the resources of an agent that one peer can use, and all peers together.
/// [`AgentBuilder::quotas`](crate::AgentBuilder::quotas) sets them.
///
/// | setting | default | if it is exceeded |
/// | --- | --- | --- |
/// | `connections` | 100,000, as far as the open files allow | the agent refuses the connection, and gives the reason |
/// | `connections_per_peer` | 128 | the same |
/// | `handshakes` | 4,096, as far as the open files allow | the agent closes the connection, or one of the host with the most handshakes |
/// | `handshakes_per_host` | 2,048, likewise | the agent closes the connection |
/// | `requests` | 65,536 | the agent responds that it is busy, and the client's library tries again |
/// | `requests_per_peer` | 1,024 | the same |
/// | `large_request_bytes` | 256 MiB | the same |
/// | `request_bytes` | 256 KiB | the agent closes the connection |
/// | `response_bytes` | 256 MiB | the agent sends no response, because the client doesn't read |
/// | `response_bytes_per_peer` | 32 MiB | the same |
/// | `leases` | 1,000,000 | the request is refused |
/// | `leases_per_agent` | 250,000 | the same |
/// | `waiters_per_name` | 100,000 | the same |
/// | `metadata_bytes` | 4 KiB | the same |
///
/// The quotas for requests and responses apply to clients. Members of the cluster are trusted, and only
/// limited per connection. The leader enforces the last four, so all agents should have the same values. A peer is
/// a member, or all clients with one name. Each name and subtree of a request counts as one lease. For a value out of
/// range, the agent's start fails, and the error gives the range.
///
/// # Overload
///
/// An agent works on 512 acquires at a time; [`requests`](Self::requests) changes that number. Each client name gets an
/// equal share, and so does the program that embeds the agent. So a client that asks for little doesn't wait behind the
/// backlog of others. Renewals, releases and reads never wait behind acquires.
///
/// An acquire that gets no turn within 1.5 s is refused without an effect, and `leasehold_overload_total` counts the refused
/// message. The client retries, and sends fewer acquires at a time. Two callers wait on instead:
///
/// - A [`Client`](crate::Client) whose open acquires are no more than its share, while the agent has a quorum. The share is
///   512, divided by the number of callers that have an open acquire at this agent.
/// - The embedding program.
///
/// If an acquire reaches its time limit, the error depends on how far it has come:
///
/// | the acquire | error |
/// | --- | --- |
/// | got no turn at the agent | [`Unavailable`](crate::errors::AcquireError::Unavailable) |
/// | got its turn, but no answer | [`Unknown`](crate::errors::AcquireError::Unknown) |
/// | has only waited behind other acquires of its own process | [`TimedOut`](crate::errors::AcquireError::TimedOut), or `Unavailable` if an agent has refused this client in the last 30 s |
///
/// One client can have any number of waiters. The oldest 768 learn of their grant at once. The client polls for the
/// others: every 50 ms with 1,000 waiters, and every half second with 10,000.
///
/// # Open files
///
/// Each connection is an open file. An agent reserves the last quarter of the files that its process may open (at least 32,
/// at most 8,192) for storage, for members and for the rest of the program. All files of the process count. When only the
/// reserve is left:
///
/// | caller | what happens |
/// | --- | --- |
/// | a new client | it is refused, and the message names the limit; connected clients go on |
/// | a member | it connects |
/// | a [short-lived](crate::ClientBuilder::short_lived) client | it gets a spare connection, which is closed after 10 s |
/// | an HTTP request | it gets a spare connection, which is closed after the answer |
/// | a watch over HTTP | it gets the error `too-many` |
/// | an acquire over HTTP with `wait_ms` | unless it is granted, it gets its place in the queue, and the error `too-many` |
///
/// There are 4 to 32 spare connections, depending on the limit of open files. The CLI's commands that end after a few
/// requests use them, such as `status` and `members`; `run`, `watch` and `mcp` don't.
///
/// The library never raises the limit of an agent's process, because `select` fails on descriptors from 1,024 on. If you raise
/// the limit, a running agent follows the change. Windows has no such limit.
///
/// A connection to an agent that a client has left stays open for five minutes, and counts against that agent's quotas and
/// open files. An agent closes the connection of a client that has vanished within 15 s, which has no effect on when the
/// client's leases expire.
///
/// # Many clients
///
/// | limit of open files | clients of one agent |
/// | --- | --- |
/// | 1,024 | about 740 |
/// | 16,384 | about 12,000 |
/// | 65,536 | about 57,000 |
/// | 84,000 and more | 75,000, the clients' share of `connections` |
///
/// A client uses the first agent in its list that answers, and moves to the next agent if that agent fails, is slow or is full.
///
/// - **Give each agent room for all clients,** because all of them may move to one agent.
/// - **Give each client its own name,** or raise `connections_per_peer`. All clients with one ticket or certificate have one name.
/// - **Spread the clients,** with one DNS name for all agents, or with lists in different orders. Then fewer clients must reconnect
///   when an agent dies. They have two thirds of their ttl for that, and each needs a full TLS handshake.
/// - **Allow a long listen backlog.** Before Linux 5.4, `net.core.somaxconn` is 128, which is too low. Set it to 4,096.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quotas {
    /// All incoming connections. Each other member needs three. Default 100,000, so that usually the limit of open files decides.
    ///
    /// Clients get three quarters of them, and never the last quarter of the files that the process may open (at least 32,
    /// at most 8,192). [Short-lived](crate::ClientBuilder::short_lived) clients get a few more.
    pub connections: usize,
    /// The connections of one peer. Default 128.
    pub connections_per_peer: usize,
    /// All handshakes in progress. Default 4,096. If all are in use, a new one replaces one of the host with
    /// the most handshakes. Beyond 256, the default gives them at most a quarter of the files that the process may open,
    /// because anybody can begin a handshake without credentials. Each takes an open file and 16 KiB, besides the buffers of TLS.
    pub handshakes: usize,
    /// The handshakes in progress from one host. Default 2,048. IPv6 addresses with the same first 64 bits
    /// count as one host. Beyond 128, the default gives them at most an eighth of the files that the process may open.
    ///
    /// Hazard: all connections through a proxy come from the same host.
    pub handshakes_per_host: usize,
    /// All client requests that the agent is working on, or that wait for their turn. Default 65,536. Each acquire that waits is such a
    /// request. Renewals, releases and watches each count separately, so they never take each other's room.
    ///
    /// The agent works on a 128th of this number of acquires at a time, but on at least 64.
    pub requests: usize,
    /// The same for the clients with one name. Default 1,024, which one client can use up.
    pub requests_per_peer: usize,
    /// All client requests of more than 2 KiB that are arriving, or that the agent is working on, in bytes. Default 256 MiB.
    pub large_request_bytes: usize,
    /// The largest frame that a client can send, in bytes. Default 256 KiB. The largest request has 96 KiB.
    pub request_bytes: usize,
    /// All responses to clients that are not sent yet, in bytes. Default 256 MiB.
    pub response_bytes: usize,
    /// The same for the clients with one name. Default 32 MiB, about eight of the largest pages of a listing.
    pub response_bytes_per_peer: usize,
    /// All leases and waiters. The default is the maximum, 1,000,000.
    pub leases: usize,
    /// The leases and waiters of the agents and clients with one name. Default 250,000.
    pub leases_per_agent: usize,
    /// The waiters for one name. The default is the maximum, 100,000. Acquires that the leader gets at the same time can
    /// exceed a lower value.
    pub waiters_per_name: usize,
    /// The metadata of one lease, in bytes. The default is the maximum, 4 KiB. With 0, leases can't have
    /// metadata.
    pub metadata_bytes: usize,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            connections: 100_000,
            connections_per_peer: 128,
            handshakes: 4_096,
            handshakes_per_host: 2_048,
            requests: 65_536,
            requests_per_peer: 1_024,
            large_request_bytes: 256 * 1024 * 1024,
            request_bytes: 256 * 1024,
            response_bytes: 256 * 1024 * 1024,
            response_bytes_per_peer: 32 * 1024 * 1024,
            leases: LEASES_MAX,
            leases_per_agent: LEASES_MAX / 4,
            waiters_per_name: WAITERS_PER_NAME_MAX,
            metadata_bytes: METADATA_BYTES_MAX,
        }
    }
}

/// The maximum of all quotas without a limit of their own. On 32-bit machines, tokio's semaphores count up to
/// this number.
const QUOTA_MAX: usize = (1 << 29) - 1;

/// A quota with its range.
struct QuotaEntry<'a> {
    name: &'static str,
    value: &'a mut usize,
    min: usize,
    max: usize,
}

impl Quotas {
    /// Sets the quota with this name. False if there is none. Starting an agent checks the values.
    pub fn set(&mut self, name: &str, value: usize) -> bool {
        let found = self.entries().into_iter().find(|quota| quota.name == name);
        found.map(|quota| *quota.value = value).is_some()
    }

    /// The names of all quotas.
    #[must_use]
    pub fn names() -> Vec<&'static str> {
        Self::default().entries().into_iter().map(|quota| quota.name).collect()
    }

    /// The default of the quota with this name.
    pub(crate) fn default_of(name: &str) -> Option<usize> {
        Self::default().entries().into_iter().find(|quota| quota.name == name).map(|quota| *quota.value)
    }

    fn entries(&mut self) -> [QuotaEntry<'_>; 14] {
        let quota = |name, value, min, max| QuotaEntry { name, value, min, max };
        [
            quota("connections", &mut self.connections, 1, QUOTA_MAX),
            quota("connections_per_peer", &mut self.connections_per_peer, 1, QUOTA_MAX),
            quota("handshakes", &mut self.handshakes, 1, QUOTA_MAX),
            quota("handshakes_per_host", &mut self.handshakes_per_host, 1, QUOTA_MAX),
            quota("requests", &mut self.requests, 1, QUOTA_MAX),
            quota("requests_per_peer", &mut self.requests_per_peer, 1, QUOTA_MAX),
            quota("large_request_bytes", &mut self.large_request_bytes, FRAME_BYTES_MAX, QUOTA_MAX),
            // The largest request and the rest of its frame must fit.
            quota("request_bytes", &mut self.request_bytes, REQUEST_BYTES_MAX + 1_024, QUOTA_MAX),
            quota("response_bytes", &mut self.response_bytes, FRAME_BYTES_MAX, QUOTA_MAX),
            quota("response_bytes_per_peer", &mut self.response_bytes_per_peer, FRAME_BYTES_MAX, QUOTA_MAX),
            quota("leases", &mut self.leases, 1, LEASES_MAX),
            quota("leases_per_agent", &mut self.leases_per_agent, 1, LEASES_MAX),
            quota("waiters_per_name", &mut self.waiters_per_name, 1, WAITERS_PER_NAME_MAX),
            quota("metadata_bytes", &mut self.metadata_bytes, 0, METADATA_BYTES_MAX),
        ]
    }

    /// Appends a fault for each quota that is out of range.
    pub(crate) fn faults(mut self, faults: &mut Vec<ConfigFault>) {
        for QuotaEntry { name: quota, value, min, max } in self.entries() {
            if !(min..=max).contains(value) {
                faults.push(ConfigFault::Quota { quota, value: *value, min, max });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_out_of_range_are_reported() {
        let mut faults = Vec::new();
        Quotas::default().faults(&mut faults);
        assert_eq!(faults, []);
        let quotas = Quotas { connections: 0, leases: LEASES_MAX + 1, ..Quotas::default() };
        quotas.faults(&mut faults);
        let texts: Vec<String> = faults.iter().map(ToString::to_string).collect();
        assert_eq!(texts.len(), 2, "{texts:?}");
        assert!(texts[0].contains("connections is 0") && texts[1].contains("1000001"), "{texts:?}");
    }

    #[test]
    fn quota_is_set_by_its_name() {
        let mut quotas = Quotas::default();
        for (at, name) in Quotas::names().into_iter().enumerate() {
            assert!(quotas.set(name, at), "{name}");
        }
        assert!(!quotas.set("lease", 1));
        assert_eq!((quotas.connections, quotas.requests, quotas.metadata_bytes), (0, 4, 13));
        assert_eq!(quotas.entries().map(|quota| *quota.value), std::array::from_fn(|at| at));
    }
}
