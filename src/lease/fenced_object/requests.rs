//! The requests of a fenced object: a read, and a conditional write that finds out what became of it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};

use super::{
    ObjectError,
    failure::{failed, may_pass},
};
use crate::runtime::sleep;

/// The pauses between the attempts of one request. The store's own retries come on top.
pub(super) const PAUSES_MS: [u64; 4] = [50, 200, 800, 1600];

pub(super) const BYPASS_PROXY: &str = "turn off compression and caching in any proxy before the store (nginx: `gzip off`), or use the store's own endpoint";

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

/// How a store wants an ETag in a condition.
#[derive(Clone, Copy)]
pub(super) enum EtagForm {
    AsGiven,
    /// Ceph 16 gives an ETag in quotes, but accepts it only without them.
    Unquoted,
}

/// One key of a store.
pub(super) struct Location {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) path: Path,
    pub(super) etag_form: EtagForm,
}

impl Location {
    pub(super) fn new(store: Arc<dyn ObjectStore>, path: Path) -> Result<Self, ObjectError> {
        // In S3, a request without a key is a request for the bucket.
        if path.as_ref().is_empty() {
            return Err(ObjectError::EmptyKey);
        }
        Ok(Self { store, path, etag_form: EtagForm::AsGiven })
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
        let mut pauses_ms = PAUSES_MS.into_iter();
        loop {
            // Every attempt has the same condition, so at most one copy is applied.
            let error = match self.put(version.as_ref(), body.clone()).await {
                Ok(stored) => return Ok(Swap::Stored(stored)),
                Err(error) => error,
            };

            // Even a failed condition may be the work of our own first copy. Only the object can tell.
            let found = self.fetch().await.map_err(|error| self.unknown(error))?;
            if let Some(swap) = judge_swap(found, version.as_ref(), &body) {
                return Ok(swap);
            }

            // A proxy may compress only objects that are larger than the probe. All copies have this ETag, so none is applied.
            if matches!(error, Error::Precondition { .. }) && version.as_ref().is_some_and(is_weak) {
                return Err(self.refuses_etag(true));
            }

            // The object is unchanged, but a copy may still be on its way.
            match pauses_ms.next() {
                Some(pause_ms) if may_pass(&error) => sleep(Duration::from_millis(pause_ms)).await,
                _ => return Err(self.unknown(error)),
            }
        }
    }

    /// One attempt of a conditional write.
    pub(super) async fn put(
        &self,
        version: Option<&UpdateVersion>,
        body: Bytes,
    ) -> Result<UpdateVersion, Error> {
        let mode = match (version.cloned(), self.etag_form) {
            (None, _) => PutMode::Create,
            (Some(version), EtagForm::AsGiven) => PutMode::Update(version),
            (Some(UpdateVersion { e_tag, version }), EtagForm::Unquoted) => {
                PutMode::Update(UpdateVersion { e_tag: e_tag.map(|etag| etag.replace('"', "")), version })
            }
        };
        Ok(self.store.put_opts(&self.path, body.into(), mode.into()).await?.into())
    }

    pub(super) async fn fetch(&self) -> Result<Option<Found>, Error> {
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

    pub(super) fn unsupported(&self, detail: &'static str, remedy: &'static str) -> ObjectError {
        ObjectError::Unsupported { key: self.key(), detail, remedy }
    }

    pub(super) fn refuses_etag(&self, is_weak: bool) -> ObjectError {
        let detail = if is_weak { "it refuses its own weak ETag" } else { "it refuses its own ETag" };
        self.unsupported(detail, BYPASS_PROXY)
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
    if known.e_tag.is_some() { bare_etag(found) == bare_etag(known) } else { found.version == known.version }
}

/// The answers to a read and to a write may have the same ETag in different forms.
fn bare_etag(version: &UpdateVersion) -> Option<&str> {
    Some(version.e_tag.as_ref()?.trim_start_matches("W/").trim_matches('"'))
}

pub(super) fn is_weak(version: &UpdateVersion) -> bool {
    version.e_tag.as_ref().is_some_and(|etag| etag.starts_with("W/"))
}
