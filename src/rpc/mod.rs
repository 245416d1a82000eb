//! The requests that agents and clients send to agents, the responses, and the changes that watchers receive.

mod call;
mod cause;
mod change_list;
mod cluster_history;
mod error;
mod fleet;
mod health;
mod member_calls;
mod message;
mod past_event;
mod permission;
mod query;
mod response;
mod slowdown;
mod status;
#[cfg(test)]
mod tests;
mod watch_event;

pub(crate) use self::{
    call::{Call, JoinReply, Page, Responses, first_page},
    change_list::ChangeList,
    cluster_history::ClusterHistory,
    error::RequestError,
    fleet::{
        CHECK_DIRECTORY, InitReply, Introduction, KnownCluster, LeasesSince, MEET, OlderLeases, Standing,
        StartId,
    },
    member_calls::{MEMBER_REQUEST, MEMBER_SLOWDOWNS},
    message::{
        BOOTSTRAP, BatchedRequest, DISCOVERY_NAMES, LEADER_REQUEST, REQUEST, Request, TimedRequest, code,
    },
    query::{MemberProfile, QUERY, Query, QueryReply, call_method},
    response::{DirectoryEvidence, DirectoryState, QueueStatus, RenewRejection, RenewResult, Response},
    watch_event::{Changes, Filter},
};
pub use self::{
    cause::{Cause, Detail},
    health::ClusterHealth,
    past_event::{LeaveReason, PastEvent, PastEventKind},
    slowdown::Slowdown,
    status::{MemberReport, MemberRole, MemberStatus, StatusReport},
    watch_event::{Change, ChangeKind},
};
