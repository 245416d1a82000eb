//! Systems without the file locks that a local cluster needs.

use std::path::PathBuf;

use super::LocalError;
use crate::client::Client;

pub(super) async fn connect(_: Option<PathBuf>, _: Option<PathBuf>, _: String) -> Result<Client, LocalError> {
    Err(LocalError::Unsupported)
}

pub(super) async fn serve(_: PathBuf) -> Result<(), LocalError> {
    Err(LocalError::Unsupported)
}
