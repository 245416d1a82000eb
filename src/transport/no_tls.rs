//! Replaces the module `tls` in a build without the feature `tls`. [`Tls`] has no values, so none of this code runs.

use crate::{
    config::TlsFault,
    types::{AgentName, Role},
};

#[derive(Debug, Clone)]
pub(crate) enum Tls {}

#[derive(Debug, Clone)]
pub(crate) enum Secret {}

impl Tls {
    pub(super) fn from_secret(secret: Secret, _: Option<Self>, _: AgentName) -> Self {
        match secret {}
    }

    pub(super) fn rename(&self, _: &AgentName) {
        match *self {}
    }

    pub(super) fn is_only_secret(&self) -> bool {
        match *self {}
    }

    pub(super) fn describe_expiry(&self) -> Option<String> {
        match *self {}
    }

    pub(super) fn covers(&self, _: Role) -> bool {
        match *self {}
    }

    pub(super) fn faults(&self, _: Role, _: Option<&AgentName>) -> Vec<TlsFault> {
        match *self {}
    }
}
