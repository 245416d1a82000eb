//! Replaces the module `default_secret` in a build without the feature `tls`, and on other systems than Linux and macOS.

use super::tls::Secret;
use crate::types::{Diagnostic, text};

pub(super) fn read_or_create() -> Result<Secret, Diagnostic> {
    Err(match cfg!(feature = "tls") {
        true => text!["only Linux and macOS have one"],
        false => text!["this program was built without TLS; first enable the feature `tls` of leasehold"],
    })
}
