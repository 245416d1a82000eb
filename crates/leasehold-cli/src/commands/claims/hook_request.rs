//! [`HookRequest`]: what a hook asks of a server on its machine. A connection has one request and one answer, in JSON.

use std::{io, path::Path, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

use crate::runtime;

/// How long each side waits for the other one, which may be suspended.
pub(crate) const SOCKET_TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
pub(crate) enum HookRequest {
    /// This caller and those below it have ended. The answer is empty, and comes when their claims are released.
    End { caller: String },
    /// The answer has the losses that this caller hasn't read.
    TakeLosses { caller: String },
}

impl HookRequest {
    /// Sends the request. It takes effect even if the answer isn't read.
    pub(crate) async fn send(&self, socket: &Path) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(socket).await?;
        write_message(&mut stream, self).await?;
        Ok(stream)
    }

    /// `None` if the server doesn't answer.
    pub(crate) async fn ask(&self, socket: &Path) -> Option<Vec<String>> {
        read_message(&mut self.send(socket).await.ok()?).await
    }
}

pub(crate) async fn write_message(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

pub(crate) async fn read_message<T: DeserializeOwned>(stream: &mut UnixStream) -> Option<T> {
    let mut bytes = Vec::new();
    runtime::timeout(SOCKET_TIMEOUT, stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes)).await?.ok()?;
    serde_json::from_slice(&bytes).ok()
}
