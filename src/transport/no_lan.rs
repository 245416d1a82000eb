//! Replaces the module `lan` in a build without the feature `lan`. [`Lan`] has no values. A variable or a ticket can ask for one.

use std::net::SocketAddr;

use super::Security;
use crate::{
    config::{ConfigFault, Peers},
    runtime::Tasks,
};

pub(crate) enum Lan {}

impl Lan {
    pub(crate) fn open(_: &Security, _: &str, _: Peers) -> Result<Self, ConfigFault> {
        let detail = "this program was built without the feature `lan` of leasehold".to_owned();
        Err(ConfigFault::LanUnavailable { detail })
    }

    pub(crate) fn start(&self, _: Option<SocketAddr>) {
        match *self {}
    }

    pub(crate) fn end_with(&self, _: &Tasks) {
        match *self {}
    }

    pub(crate) fn search_again(&self) {
        match *self {}
    }

    pub(crate) fn is_offline(&self) -> bool {
        match *self {}
    }

    pub(crate) fn trouble(&self, _: bool) -> Option<crate::types::Diagnostic> {
        match *self {}
    }
}
