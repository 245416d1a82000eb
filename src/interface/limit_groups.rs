//! The fixed limits that a program or an operator can reach.

// For the `leasehold` program and the tests.
#[doc(hidden)]
pub use crate::types::limits::{FRAME_BYTES_MAX, REQUESTS_IN_FLIGHT_MAX};

/// Names, durations and numbers of leases.
pub mod leases {
    pub use crate::types::limits::{
        ACQUIRES_IN_FLIGHT_MAX, AGENT_NAME_BYTES_MAX, LEASES_MAX, LOCK_DELAY_MAX, MEMORY_BUDGET_DEFAULT,
        METADATA_BYTES_MAX, NAME_BYTES_MAX, PAGE_MAX, PERMITS_MAX, REASON_BYTES_MAX, RUNS_MAX, SET_BYTES_MAX,
        SET_NAMES_MAX, SHARDS_MAX, TTL_MAX, WAITERS_PER_NAME_MAX,
    };
}

/// The size of a cluster, and the links between its members.
pub mod members {
    pub use crate::types::limits::{
        ADDRESS_BYTES_MAX, CAUGHT_UP_LAG_MAX, FOUNDERS_MAX, LINK_BYTES_PER_SECOND_MIN, MEMBERS_MAX,
        VOTERS_MAX,
    };
}

/// The number of watches, and what an agent remembers for them and for the history.
pub mod events {
    pub use crate::types::limits::{
        CLIENT_WATCHES_MAX, HISTORY_BYTES_MAX, HISTORY_EVENTS_PER_NAME, WATCH_BACKLOG_BYTES,
        WATCH_BACKLOG_MAX, WATCH_LEASES_MAX,
    };
}

/// Connections and requests of the HTTP interface.
pub mod http {
    pub use crate::types::limits::{
        HTTP_ANSWER_BYTES, HTTP_BODY_BYTES_MAX, HTTP_CONNECTIONS_MAX, HTTP_HEADER_BYTES_MAX,
        HTTP_HEADERS_MAX, HTTP_READ_TIMEOUT, HTTP_WATCHES_MAX,
    };
}

/// Certificate files, and how often they are checked.
pub mod tls {
    pub use crate::types::limits::{
        TLS_CHAIN_MAX, TLS_EXPIRY_WARNING, TLS_FILE_BYTES_MAX, TLS_RECHECK_EVERY, TLS_RELOAD_EVERY,
    };
}
