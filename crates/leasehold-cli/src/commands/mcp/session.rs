//! [`Session`]: the connection to the cluster, and what all calls share.

use std::{
    convert::{Infallible, identity},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use leasehold::{Client, environment::values::process_name};
use tokio::sync::{OnceCell, Semaphore};

use super::{McpArgs, place::PLACES_MAX, recorder::Recorder, request::Request, state::State};
use crate::{
    commands::claims::{
        party::{Caller, Note},
        project::Project,
        target::Target,
    },
    connect::{Connector, NotConnected},
    error::{CliError, print_error},
    runtime,
};

pub(super) const TRY_AGAIN: &str = "Try again in a minute; if that fails, too, tell the user.";
/// How many names one call may have. With all their spellings, they fit into one set.
const NAMES_MAX: usize = 256;
/// How often lost claims and lapsed places are looked for while no call comes.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// A text for the language model: a result, or an error that says what to do next.
pub(super) type Answer = Result<String, String>;

pub(super) struct Session {
    args: McpArgs,
    pub(super) project: Arc<Project>,
    connector: Connector,
    /// Empty until an agent of the cluster has answered.
    client: OnceCell<Client>,
    state: Mutex<State>,
    /// Held by a call that takes claims out of the state and may put them back. Other calls would miss them.
    pub(super) changes: tokio::sync::Mutex<()>,
    /// Held while revoked claims are found and released. A call in between would see them in the cluster as its own.
    pub(super) confirming: tokio::sync::Mutex<()>,
    pub(super) places: Arc<Semaphore>,
    pub(super) recorder: Option<Recorder>,
}

impl Session {
    /// Connects to the cluster. If no agent answers, each call tries again.
    pub(super) async fn start(args: McpArgs) -> Result<Self, CliError> {
        let connector = Connector::new(&args.connect, args.holder.as_deref())?;
        let project = Arc::new(Project::open(Path::new("."), args.root.as_deref(), &args.prefix)?);
        let client = match connector.connect(identity).await {
            Err(NotConnected { error, is_retryable: true }) => {
                print_error(&format!("{}; each call tries again", error.message()));
                None
            }
            connected => Some(connected?),
        };
        Ok(Self {
            recorder: Recorder::start(&args, &project),
            args,
            project,
            connector,
            client: OnceCell::new_with(client),
            state: Mutex::default(),
            changes: tokio::sync::Mutex::default(),
            confirming: tokio::sync::Mutex::default(),
            places: Arc::new(Semaphore::new(PLACES_MAX)),
        })
    }

    pub(super) async fn client(&self) -> Result<&Client, String> {
        self.client
            .get_or_try_init(|| self.connector.connect(identity))
            .await
            .map_err(|failure| format!("{}. Nothing has changed. {TRY_AGAIN}", failure.error.message()))
    }

    /// Releases all claims.
    pub(super) async fn close(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.close();
        }
        let Some(client) = self.client.get() else { return };

        // Dropping a claim releases it. A call that still runs can add one, until the client has stopped.
        let drop_claims = async {
            loop {
                *self.state() = State::default();
                runtime::sleep(Duration::from_millis(10)).await;
            }
        };
        runtime::select2(drop_claims, client.close()).await;
    }

    pub(super) fn keep_place(&self) -> Duration {
        self.args.keep_place
    }

    /// The claims that are held now, and the places that are still kept.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.sweep(self.args.keep_place);
        state
    }

    /// Frees what other agents may wait for, even if no call comes.
    pub(super) async fn sweep(&self) -> Infallible {
        loop {
            runtime::sleep(SWEEP_INTERVAL).await;
            drop(self.state());
        }
    }

    /// The targets that these names mean, in their order. Each one comes once.
    pub(super) async fn resolve(&self, names: Vec<String>) -> Result<Vec<Target>, String> {
        if names.len() > NAMES_MAX {
            return Err(format!(
                "{} names are too many. Give at most {NAMES_MAX}, or their folder.",
                names.len()
            ));
        }
        self.in_project(move |project| {
            let mut targets: Vec<Target> = Vec::new();
            for name in &names {
                let target = project.resolve(name)?;
                match targets.iter_mut().find(|other| other.key == target.key) {
                    Some(same) => {
                        same.other_key = same.other_key.take().or(target.other_key);
                        target.extents.into_iter().for_each(|extent| same.add(extent));
                    }
                    None => targets.push(target),
                }
            }
            Ok(targets)
        })
        .await
    }

    /// Runs work that reads the disk. A slow disk must not delay the renewals.
    pub(super) async fn in_project<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Project) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let project = self.project.clone();
        let result = runtime::run_blocking(move || work(&project)).await;
        result.ok_or_else(|| format!("The project's files could not be read. {TRY_AGAIN}"))?
    }

    /// A request for all of these targets.
    pub(super) fn request(
        &self,
        caller: &Caller,
        purpose: &str,
        targets: Vec<Target>,
        is_shared: bool,
    ) -> Request {
        // The hook finds a server by its process, unless the user has named both.
        let has_common_name =
            |client: &Client| self.args.holder.is_none() && client.name().as_str() != process_name();
        let server = self.client.get().is_some_and(has_common_name).then(process_name);
        let note = Note { purpose: purpose.to_owned(), caller: caller.clone(), server };
        Request { targets, is_any: false, is_shared, note, ttl: self.args.ttl, queued: Arc::default() }
    }
}
