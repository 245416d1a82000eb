//! Tests of the agent's parts, and entry points for tests outside of the library. `tests/integration/cluster/` and
//! `tests/chaos/` test whole agents.

#[cfg(test)]
mod answers;
#[cfg(feature = "test-support")]
mod artificial_version;
#[cfg(test)]
mod belonging;
#[cfg(test)]
mod belonging_scripts;
#[cfg(test)]
mod disaster_recovery;
#[cfg(test)]
mod discovery;
#[cfg(feature = "test-support")]
pub(crate) mod every_cluster;
#[cfg(feature = "test-support")]
pub(crate) mod fuzz;
#[cfg(test)]
mod goldens;
#[cfg(test)]
mod lifecycle;
#[cfg(test)]
pub(super) mod planner;
#[cfg(test)]
mod rollout;
#[cfg(test)]
mod whom_to_ask;
