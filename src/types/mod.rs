//! Value types that the whole library uses, and its limits.

pub(crate) mod block_map;
mod cluster_name;
mod delays;
mod diagnostic;
pub(crate) mod fifo_map;
pub(crate) mod generational_map;
mod id;
pub(crate) mod limits;
pub mod look_alike;
pub(crate) mod mistakes;
mod mode;
mod name;
mod name_set;
mod permissions;
pub(crate) mod record_queue;
mod role;
mod sorting;
#[cfg(feature = "tls")]
pub mod text;
mod time;
mod token;

#[cfg(feature = "http")]
pub(crate) use self::permissions::is_same_secret;
pub(crate) use self::{
    cluster_name::ClusterName,
    delays::{Deadline, DelayEstimate, backoff},
    diagnostic::text,
    name_set::{NameSet, SetMember, is_below, roots_above},
    permissions::{LeaseScope, LeaseUse, Rights},
    sorting::{map_of, sort_by_key},
    time::{ceil_ms, floor_ms, round_to_ms},
};
pub use self::{
    diagnostic::{Diagnose, Diagnostic, user},
    id::{ClusterId, IdError, LeaseId, NodeId},
    mode::Mode,
    name::{AgentName, Name, NameError},
    name_set::{SetError, SetInfo},
    permissions::{LeasePermissions, NamePattern, Permissions},
    role::{Role, RoleError},
    time::{Drift, DriftError, Moment},
    token::Token,
};
