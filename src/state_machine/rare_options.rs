//! The options that few leases have. Without them, they take only one word of memory.

use std::{
    ops::Deref,
    sync::{Arc, LazyLock},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{DIAGNOSIS_VERSION, SETS_VERSION, SLOTS_VERSION, Slot, runs::TICKS_VERSION};
use crate::{codec::Since, types::AgentName};

/// See the fields of [`AcquireParams`](super::AcquireParams) with the same names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RareOptions {
    pub lock_delay_ms: u64,
    pub period_ms: u64,
    pub retry_failed: bool,
    /// The tick of a run, by the leader's wall clock: see `runs.rs`. 0 for other leases, and in an older format version.
    #[serde(with = "Since::<TICKS_VERSION>")]
    pub tick_unix_ms: u64,
    #[serde(with = "Since::<SETS_VERSION>")]
    pub program: Option<AgentName>,
    /// Whether it has asked for any one of several names. Then its answers say which one it has.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub is_any: bool,
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub watchdog: Option<bool>,
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub slot: Option<Slot>,
}

impl RareOptions {
    /// The length of its texts.
    pub(super) fn text_len(&self) -> usize {
        self.program.as_ref().map_or(0, |program| program.as_str().len())
    }
}

/// Dereferences to the options, and is encoded like them. `None` stands for [`USUAL`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BoxedOptions(Option<Arc<RareOptions>>);

/// The options of most leases.
const USUAL: &RareOptions = &RareOptions {
    lock_delay_ms: 0,
    period_ms: 0,
    retry_failed: false,
    tick_unix_ms: 0,
    program: None,
    is_any: false,
    watchdog: Some(false),
    slot: None,
};

/// All leases of a cluster can differ from the usual ones in their watchdog, as during an upgrade. So they share these values.
static SHARED: LazyLock<[Arc<RareOptions>; 2]> =
    LazyLock::new(|| [None, Some(true)].map(|watchdog| Arc::new(RareOptions { watchdog, ..USUAL.clone() })));

impl Deref for BoxedOptions {
    type Target = RareOptions;

    fn deref(&self) -> &RareOptions {
        self.0.as_deref().unwrap_or(USUAL)
    }
}

impl From<RareOptions> for BoxedOptions {
    fn from(options: RareOptions) -> Self {
        if options == *USUAL {
            return Self(None);
        }
        let shared = SHARED.iter().find(|shared| ***shared == options).cloned();
        Self(Some(shared.unwrap_or_else(|| Arc::new(options))))
    }
}

impl Serialize for BoxedOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RareOptions::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for BoxedOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        RareOptions::deserialize(deserializer).map(Self::from)
    }
}
