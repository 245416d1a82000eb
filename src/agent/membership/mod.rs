//! The membership: how an agent becomes a member and stays one, and how the leader changes the members.

pub(super) mod bootstrap;
pub(super) mod directory_check;
pub(super) mod lost_cluster;
pub(super) mod manager;
pub(super) mod planner;
pub(super) mod registration;
