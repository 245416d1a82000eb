//! The requests of a fenced object: a read, a conditional write that finds out what became of it, and the test of the store.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use bytes::Bytes;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};

use super::ObjectError;
use crate::runtime::{random_u64, sleep};

/// The pauses between the attempts of one PUT. The store's own retries come on top.
const PAUSES_MS: [u64; 4] = [50, 200, 800, 1600];

/// An object as the store has it.
pub(super) struct Found {
    pub(super) body: Bytes,
    pub(super) version: UpdateVersion,
}

/// What became of a conditional write.
pub(super) enum Swap {
    Stored(UpdateVersion),
    /// Another writer has changed the object, before or after our PUT. No copy of the PUT can be applied from now on.
    Changed(Found),
    Deleted,
}

/// One key of a store.
pub(super) struct Location {
    store: Arc<dyn ObjectStore>,
    path: Path,
}

impl Location {
    pub(super) fn new(store: Arc<dyn ObjectStore>, path: Path) -> Result<Self, ObjectError> {
        // In S3, a request without a key is a request for the bucket.
        if path.as_ref().is_empty() {
            return Err(ObjectError::EmptyKey);
        }
        Ok(Self { store, path })
    }

    pub(super) fn key(&self) -> String {
        self.path.to_string()
    }

    pub(super) async fn get(&self) -> Result<Option<Found>, ObjectError> {
        self.fetch().await.map_err(|error| failed(&self.path, "read", error))
    }

    /// Stores the body if the object has this version (`None`: if it doesn't exist).
    pub(super) async fn swap(
        &self,
        version: Option<UpdateVersion>,
        body: Bytes,
    ) -> Result<Swap, ObjectError> {
        let mode = version.clone().map_or(PutMode::Create, PutMode::Update);
        let mut pauses_ms = PAUSES_MS.into_iter();
        loop {
            // Every attempt has the same condition, so at most one copy is applied.
            let error = match self.store.put_opts(&self.path, body.clone().into(), mode.clone().into()).await
            {
                Ok(stored) => return Ok(Swap::Stored(stored.into())),
                Err(error) => error,
            };

            // Even a failed condition may be the work of our own first copy. Only the object can tell.
            let found = self.fetch().await.map_err(|error| self.unknown(error))?;
            if let Some(swap) = judge_swap(found, version.as_ref(), &body) {
                return Ok(swap);
            }

            // The object is unchanged, but a copy may still be on its way.
            match pauses_ms.next() {
                Some(pause_ms) if may_pass(&error) => sleep(Duration::from_millis(pause_ms)).await,
                _ => return Err(self.unknown(error)),
            }
        }
    }

    /// Checks that the store refuses writes whose conditions are false. It risks only a key of its own.
    pub(super) async fn probe(&self) -> Result<(), ObjectError> {
        let probe = Path::parse(format!("{}.leasehold-probe-{:016x}", self.path, random_u64()))
            .map_err(|error| failed(&self.path, "open", error.into()))?;
        let verdict = self.try_false_conditions(&probe).await;

        // This request follows a refusal, so its connection may break.
        let mut deletion = self.store.delete(&probe).await;
        if deletion.as_ref().is_err_and(may_pass) {
            deletion = self.store.delete(&probe).await;
        }
        match deletion {
            Ok(()) | Err(Error::NotFound { .. }) => {}
            Err(error) => tracing::warn!(key = %probe, %error, "a probe may be left in the store"),
        }
        verdict
    }

    async fn try_false_conditions(&self, probe: &Path) -> Result<(), ObjectError> {
        // Google Cloud Storage compares the version, and the other stores compare the ETag.
        let wrong_version = PutMode::Update(UpdateVersion {
            e_tag: Some("\"00000000000000000000000000000000\"".to_owned()),
            version: Some("1".to_owned()),
        });

        // Older MinIO servers do this. They still fence an object that exists, and no store fences a deleted one.
        if self.admits(probe, wrong_version.clone()).await? {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    key = %self.path,
                    "the store ignores If-Match for a missing object, so a late write can create a deleted object again; never delete a fenced object, or upgrade the store"
                );
            });
        } else {
            // A refusal here is the work of our own first copy, so the key exists in both cases.
            self.admits(probe, PutMode::Create).await?;
        }

        if self.admits(probe, PutMode::Create).await? {
            return Err(self.unsupported("it ignores If-None-Match"));
        }
        if self.admits(probe, wrong_version).await? {
            return Err(self.unsupported("it ignores If-Match"));
        }
        Ok(())
    }

    async fn admits(&self, probe: &Path, mode: PutMode) -> Result<bool, ObjectError> {
        let is_update = matches!(mode, PutMode::Update(_));
        let mut pauses_ms = PAUSES_MS.into_iter();
        loop {
            let error = match self.store.put_opts(probe, "probe\n".into(), mode.clone().into()).await {
                Ok(_) => return Ok(true),
                Err(Error::Precondition { .. } | Error::AlreadyExists { .. }) => return Ok(false),
                Err(Error::NotFound { .. }) if is_update => return Ok(false),
                Err(Error::NotImplemented { .. } | Error::NotSupported { .. }) => {
                    return Err(self.unsupported("its conditional writes are missing or turned off"));
                }
                Err(error) => error,
            };

            // A server may close the connection after a refusal, and the SDK repeats no conditional write after a reset.
            match pauses_ms.next() {
                Some(pause_ms) if may_pass(&error) => sleep(Duration::from_millis(pause_ms)).await,
                _ => return Err(failed(probe, "write", error)),
            }
        }
    }

    async fn fetch(&self) -> Result<Option<Found>, Error> {
        let answer = match self.store.get(&self.path).await {
            Ok(answer) => answer,
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let version =
            UpdateVersion { e_tag: answer.meta.e_tag.clone(), version: answer.meta.version.clone() };
        Ok(Some(Found { body: answer.bytes().await?, version }))
    }

    fn unknown(&self, error: Error) -> ObjectError {
        ObjectError::Unknown { key: self.key(), is_retryable: may_pass(&error), source: error.into() }
    }

    fn unsupported(&self, detail: &'static str) -> ObjectError {
        ObjectError::Unsupported { key: self.key(), detail }
    }
}

/// What became of a write of this body over the `expected` version. `None` while the object is unchanged.
fn judge_swap(found: Option<Found>, expected: Option<&UpdateVersion>, body: &Bytes) -> Option<Swap> {
    match (found, expected) {
        // The body has a random id, so only a copy of this write can have stored it.
        (Some(found), _) if found.body == *body => Some(Swap::Stored(found.version)),
        // The condition still holds.
        (Some(found), Some(expected)) if is_same(&found.version, expected) => None,
        (None, None) => None,
        // The condition is false, and a version never returns.
        (Some(found), _) => Some(Swap::Changed(found)),
        (None, Some(_)) => Some(Swap::Deleted),
    }
}

/// The ETag decides if there is one, because a server may name the version only in some of its answers.
fn is_same(found: &UpdateVersion, known: &UpdateVersion) -> bool {
    if known.e_tag.is_some() { found.e_tag == known.e_tag } else { found.version == known.version }
}

fn failed(path: &Path, operation: &'static str, error: Error) -> ObjectError {
    ObjectError::Store {
        key: path.to_string(),
        operation,
        is_retryable: may_pass(&error),
        source: error.into(),
    }
}

/// `Generic` has the failures of the network, and `AlreadyExists` has S3's answer 409 to concurrent writes.
fn may_pass(error: &Error) -> bool {
    matches!(error, Error::Generic { .. } | Error::AlreadyExists { .. } | Error::Precondition { .. })
}
