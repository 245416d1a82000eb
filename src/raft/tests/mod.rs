//! Tests, golden files and fuzz targets of the adapter to openraft.

#[cfg(test)]
mod consensus;
#[cfg(feature = "test-support")]
pub(crate) mod fuzz;
#[cfg(test)]
mod goldens;
#[cfg(test)]
mod many_leases;
#[cfg(test)]
mod network;
#[cfg(test)]
mod pipeline;
#[cfg(test)]
mod runtime_adapter;
#[cfg(test)]
mod single_node;
#[cfg(test)]
mod snapshot_conflicts;
