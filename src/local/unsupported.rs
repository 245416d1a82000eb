//! Systems without the file locks that a local cluster needs.

use std::path::PathBuf;

use super::{Local, LocalError, PerHostError, per_host::AgentCommand};
use crate::client::{Client, ClientBuilder};

pub(super) async fn connect(local: Local, _: String) -> Result<Client, LocalError> {
    let Local {
        directory: _directory, program: _program, unreachable_wait: _wait, ttl_max: _ttl_max, ..
    } = local;
    Err(LocalError::Unsupported)
}

pub(super) async fn serve(_: PathBuf) -> Result<(), LocalError> {
    Err(LocalError::Unsupported)
}

pub(super) async fn connect_per_host(_: ClientBuilder, _: AgentCommand) -> Result<Client, PerHostError> {
    Err(PerHostError::Unsupported)
}
