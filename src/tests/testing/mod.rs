//! Support for the tests, benchmarks and fuzz targets of this repository. It is not part of the public
//! interface.

#[cfg(feature = "test-support")]
pub(crate) mod fuzz;
#[cfg(test)]
pub(crate) mod golden;
#[cfg(feature = "test-support")]
mod support;

#[cfg(feature = "test-support")]
pub use self::support::*;

/// Certificates for the tests inside `src/`.
#[cfg(test)]
#[path = "../../../tests/common/certificates.rs"]
pub(crate) mod certificates;

#[cfg(test)]
#[path = "../../../tests/common/archive.rs"]
pub(crate) mod archive;
#[cfg(test)]
#[path = "../../../tests/common/effort.rs"]
pub(crate) mod effort;
