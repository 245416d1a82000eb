//! The modules in which the documentation shows the types that are not on its front page.

/// Asking for a lease, and reports on who holds one.
pub mod leases {
    #[cfg(feature = "cron")]
    #[doc(hidden)]
    pub use crate::lease::Schedule;
    pub use crate::{
        lease::{LeaseRequest, Released, Transferred, Waiters},
        state_machine::{
            HolderInfo, JobInfo, LockDelayInfo, NameReport, NewHolder, Revocation, RunInfo, Slot, TransferTo,
            WaiterInfo,
        },
        types::{LeaseId, Mode, Name, SetInfo, look_alike},
    };
}

/// What an [`Election`](crate::Election) gives to its candidates and observers.
pub mod elections {
    pub use crate::lease::{Leader, Leadership, Observer, WorkResult};
}

/// The loop of a singleton, for the CLI and the Python package.
#[doc(hidden)]
pub mod loops {
    pub use crate::lease::{TermEnd, Terms};
}

/// Waits for the first of several futures, for the CLI and the Python package.
#[doc(hidden)]
pub mod select {
    pub use crate::runtime::{Either, race, select2};
}

/// Workers that divide the shards of a group among themselves. See [`ClusterHandle::shards`](crate::ClusterHandle::shards).
pub mod shards {
    pub use crate::lease::{Shard, ShardRequest, ShardWorker, WorkerInfo, shard_of};
}

/// Changes of leases as they happen, and their history.
pub mod events {
    pub use crate::{
        client::PastEvents,
        lease::Watch,
        rpc::{Change, ChangeKind, LeaveReason, PastEvent, PastEventKind},
        state_machine::{EndReason, ExpiryCause},
    };
}

/// The members of a cluster: their names, ids and states.
pub mod members {
    pub use crate::{
        rpc::{ClusterHealth, MemberReport, MemberRole, MemberStatus, Slowdown, StatusReport},
        types::{AgentName, ClusterId, NodeId},
    };
}

/// The builders of agents and clients, and their settings.
pub mod settings {
    #[doc(no_inline)]
    pub use crate::{AgentBuilder, ClientBuilder};
    pub use crate::{
        config::{Quotas, Timing},
        transport::InProcessNetwork,
    };
}

/// For peer-to-peer programs: their own list of peers, and their own network. See [the manual](crate::guide::peer_to_peer).
pub mod peers {
    pub use crate::{config::Peers, transport::StreamNetwork};
}

/// Secrets, tickets, certificates, roles, and permissions for the names of leases.
pub mod security {
    #[cfg(feature = "tls")]
    pub use crate::transport::{Certificate, Secret, Ticket, Tls};
    pub use crate::types::{LeasePermissions, NamePattern, Permissions, Role};
}

/// The clocks by which leases expire.
pub mod time {
    pub use crate::{
        runtime::clock::{Clock, ManualClock, SystemClock},
        types::{Drift, Moment},
    };
}

/// Converts old data directories. See [the manual](crate::operations::upgrades).
pub mod upgrades {
    pub use crate::migration::{Migration, migrate};
}

/// One writer and many readers, with a lease from a cluster, this process, a file or another system.
pub mod write_leases {
    pub use crate::write_lease::{
        LeaseGuard, LocalLease, RaftLease, StoreLease, WriteLease, WriteLeaseProvider,
        access::{Access, WriteGuard},
    };
}

/// The error of each kind of call. `?` converts each to [`Error`](crate::Error), and each has `is_retryable`.
///
/// After `Unknown`, the library cancels the acquire in the background, and the name is free within the ttl. While there is no quorum,
/// calls with a time limit return `Unavailable` or `Unknown`.
///
/// To tell an overload from a missing majority, match `detail.cause()` of these two errors against `Cause`. Don't search messages,
/// because any release may reword them.
pub mod errors {
    #[cfg(feature = "object_store-0_14")]
    pub use crate::lease::ObjectError;
    pub use crate::{
        codec::CodecError,
        config::{ConfigError, ConfigFault, TlsError, TlsFault, TtlError},
        error::{
            AccessError, AcquireError, ConnectError, InitError, MemberError, ReadError, RecoverError,
            ReleaseError, RenewError, RevokeError, ScheduleError, StartError, StoreError, WriteLost,
        },
        expiry::holder::{LeaseLost, LossReason},
        lease::{FenceError, ShardError, TransferError},
        rpc::{Cause, Detail},
        state_machine::MissReason,
        storage::StorageError,
        transport::BindError,
        types::{DriftError, IdError, NameError, RoleError, SetError},
    };
}

/// A [fenced object](crate::guide::fencing#an-object-store), on version 0.14 of the crate `object_store`.
#[cfg(feature = "object_store-0_14")]
pub mod object_store_0_14 {
    pub use crate::lease::FencedObject;
}
