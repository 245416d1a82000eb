//! [`HttpVariables`]: the variables for the HTTP port of a member.

use std::path::PathBuf;

use super::variables::Variables;
use crate::config::ConfigError;

/// What `leasehold agent` has as flags.
pub(crate) struct HttpVariables {
    pub(crate) address: String,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) reader_token_file: Option<PathBuf>,
    pub(crate) has_open_reads: bool,
    pub(crate) permits_plaintext: bool,
}

impl HttpVariables {
    /// `None` without `LEASEHOLD_HTTP`.
    pub(crate) fn read() -> Result<Option<Self>, ConfigError> {
        let mut variables = Variables::default();
        let found = variables.text("HTTP").map(|address| Self {
            address,
            token_file: variables.path("HTTP_TOKEN_FILE"),
            reader_token_file: variables.path("HTTP_READER_TOKEN_FILE"),
            has_open_reads: variables.is_on("DANGER_OPEN_READS"),
            permits_plaintext: variables.is_on("DANGER_PLAINTEXT"),
        });
        variables.into_result(found)
    }
}
