//! [`Recorder`]: keeps the records of this server's callers, and reads those that an earlier server has left.

use std::{fs, path::PathBuf};

use tokio::{net::UnixListener, sync::Mutex};

use super::{McpArgs, session::Session, state::State};
use crate::{
    commands::{
        claims::{
            party::{Caller, is_named_by_hook},
            project::Project,
            records::{Origin, Record, RecordFile, Records, has_ended},
            text::quote_all,
        },
        hook::own_server,
    },
    connect::addresses_or_discovered,
    error::print_error,
    runtime,
};

pub(super) struct Recorder {
    pub(super) listener: UnixListener,
    socket: PathBuf,
    records: Records,
    origin: Origin,
    /// Orders the writes of concurrent calls.
    writing: Mutex<()>,
}

impl Recorder {
    /// `None`, with a warning, if there is no place for records. Claims work without them.
    pub(super) fn start(args: &McpArgs, project: &Project) -> Option<Self> {
        let started = Records::open(project).and_then(|records| {
            let socket = records.new_socket();
            let listener =
                UnixListener::bind(&socket).map_err(|error| format!("can't create {socket:?}: {error}"))?;
            runtime::spawn(records.clone().prune());
            let addresses = addresses_or_discovered(&args.connect.connect);
            let origin = Origin { starter: own_server::starter(), name: args.holder.clone(), addresses };
            Ok(Self { listener, socket, records, origin, writing: Mutex::default() })
        });
        started.inspect_err(|cause| warn(cause)).ok()
    }

    /// From now on, the records count as those of a server that has ended.
    pub(super) fn close(&self) {
        let _ = fs::remove_file(&self.socket);
    }

    /// Removes the caller's records of servers that have ended, and describes them.
    pub(super) async fn take_earlier_losses(&self, caller: &Caller) -> Vec<String> {
        let records = self.records.clone();
        let mut files = runtime::run_blocking(move || records.files()).await.unwrap_or_default();
        files.retain(|file| file.caller == *caller && file.socket != self.socket);
        let mut losses = Vec::new();
        for file in files {
            if has_ended(&file.socket).await {
                let (is_unique, origin) = (is_named_by_hook(caller), self.origin.clone());
                let take =
                    move || file.read().filter(|old| (is_unique || old.origin == origin) && file.remove());
                losses.extend(runtime::run_blocking(take).await.flatten().map(|old| old.describe_loss()));
            }
        }
        losses
    }
}

impl Session {
    /// Takes texts for the caller out of the state, and records the claims that it has after reading them.
    pub(super) async fn tell(
        &self,
        caller: &Caller,
        take: impl FnOnce(&mut State) -> Vec<String>,
    ) -> Vec<String> {
        let Some(recorder) = &self.recorder else { return take(&mut self.state()) };
        let _writing = recorder.writing.lock().await;
        let (texts, claims) = {
            let mut state = self.state();
            (take(&mut state), quote_all(state.claims_of(caller).flat_map(|claim| &claim.targets)))
        };
        let file = RecordFile { socket: recorder.socket.clone(), caller: caller.clone() };
        let root = self.project.root().to_owned();
        let record = Record { claims, root, origin: recorder.origin.clone(), is_told_at_edit: false };
        let write = move || {
            if record.claims.is_empty() {
                file.remove();
            } else if let Err(error) = file.write(&record) {
                warn(&format!("can't write beside {:?}: {error}", file.socket));
            }
        };
        runtime::run_blocking(write).await;
        texts
    }
}

fn warn(cause: &str) {
    print_error(&format!("{cause}; so a session won't be told if its claims end with this server"));
}
