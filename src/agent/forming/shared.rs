//! [`SharedBelonging`]: the machine behind its mutex. Other folders reach it only through these calls.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard},
};

use super::belonging::{Belonging, Stance, sampling::MetAgent};
use crate::{runtime::lock, types::ClusterId};

/// Each call is that of [`Belonging`].
pub(crate) struct SharedBelonging(Mutex<Belonging>);

impl SharedBelonging {
    pub(crate) fn new(machine: Belonging) -> Self {
        Self(Mutex::new(machine))
    }

    /// Lock nothing else meanwhile.
    pub(super) fn lock(&self) -> MutexGuard<'_, Belonging> {
        lock(&self.0)
    }

    pub(crate) fn handle_ready(&self) {
        self.lock().handle_ready();
    }

    pub(crate) fn handle_silence(&self, host: &str) {
        self.lock().handle_silence(host);
    }

    pub(crate) fn set_put_off(&self, is_put_off: bool) {
        self.lock().set_put_off(is_put_off);
    }

    pub(crate) fn allows_rollout(&self) -> bool {
        self.lock().allows_rollout()
    }

    pub(crate) fn stance(&self) -> Stance {
        self.lock().stance().clone()
    }

    pub(crate) fn conflict(&self) -> Option<ClusterId> {
        self.lock().conflict()
    }

    /// The contacts at which agents of this fleet have answered.
    pub(crate) fn kin(&self) -> BTreeSet<String> {
        self.lock().contacts().kin()
    }

    /// Whether this host didn't answer when it was last asked.
    pub(crate) fn is_silent(&self, host: &str) -> bool {
        self.lock().sampler().is_silent(host)
    }

    /// The agents whose last answer had this cluster, by host.
    pub(crate) fn met_members(&self, cluster: ClusterId) -> Vec<(String, MetAgent)> {
        self.lock().sampler().members_of(cluster)
    }
}
