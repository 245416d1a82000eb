//! The test of a store before each opening. The store must refuse false conditions, accept a true one, and return what it was
//! given. The test risks only a key of its own. The Python package takes the same steps in `_object_probe.py`.

use std::{sync::Once, time::Duration};

use bytes::Bytes;
use object_store::{Error, ObjectStoreExt as _, UpdateVersion, path::Path};

use super::{
    ObjectError,
    failure::{failed, is_false_condition, is_unsupported, may_pass},
    requests::{BYPASS_PROXY, EtagForm, Found, Location, PAUSES_MS, is_weak},
};
use crate::runtime::{log_limited, random_u64, sleep};

/// A proxy compresses only bodies of some length.
const FIRST_BODY: &[u8] = &[b'1'; 2048];
const SECOND_BODY: &[u8] = b"2";
const OTHER_STORE: &str = "use a store with conditional writes, and on Ceph a bucket without versioning";

/// Tests the store of this object, and returns the form in which it accepts ETags.
pub(super) async fn test_store(object: &Location) -> Result<EtagForm, ObjectError> {
    let path = Path::parse(format!("{}.leasehold-probe-{:016x}", object.path, random_u64()))
        .map_err(|error| failed(&object.path, "open", error.into()))?;
    let mut probe = Probe { object, location: Location::new(object.store.clone(), path)? };

    let verdict = probe.run().await;
    probe.delete().await;
    verdict
}

struct Probe<'a> {
    object: &'a Location,
    location: Location,
}

impl Probe<'_> {
    async fn run(&mut self) -> Result<EtagForm, ObjectError> {
        self.create().await?;
        if self.admits(None, FIRST_BODY).await? {
            return Err(self.object.unsupported("it ignores If-None-Match", OTHER_STORE));
        }

        let read_failed = |error| failed(&self.location.path, "read", error);
        let version = match self.read().await {
            Ok(Some(found)) if found.body == FIRST_BODY => found.version,
            Ok(_) => return Err(self.object.unsupported("it doesn't return what was written", BYPASS_PROXY)),
            // The fence needs only the refusals, so the permission to read probes is optional.
            Err(Error::PermissionDenied { .. }) => {
                self.check_wrong_version().await?;
                let key = &self.location.path;
                log_limited!(warn, "the store is only partly tested; permit reading keys such as {key}");
                return Ok(EtagForm::AsGiven);
            }
            Err(error) => return Err(read_failed(error)),
        };
        if version.e_tag.is_none() && version.version.is_none() {
            return Err(self.object.unsupported("it gives no ETag", BYPASS_PROXY));
        }

        for form in [EtagForm::AsGiven, EtagForm::Unquoted] {
            self.location.etag_form = form;
            // In each form, because a store may ignore a condition that it can't parse.
            self.check_wrong_version().await?;

            // A refusal may be the work of our own first copy. Only the content can tell.
            if self.admits(Some(&version), SECOND_BODY).await?
                || self.read().await.map_err(read_failed)?.is_some_and(|found| found.body == SECOND_BODY)
            {
                return Ok(form);
            }
        }
        Err(self.object.refuses_etag(is_weak(&version)))
    }

    async fn check_wrong_version(&self) -> Result<(), ObjectError> {
        if self.admits(Some(&wrong_version()), FIRST_BODY).await? {
            return Err(self.object.unsupported("it ignores If-Match", OTHER_STORE));
        }
        Ok(())
    }

    async fn create(&self) -> Result<(), ObjectError> {
        // Older MinIO servers do this. They still fence an object that exists, and no store fences a deleted one.
        if self.admits(Some(&wrong_version()), FIRST_BODY).await? {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    key = %self.object.path,
                    "the store ignores If-Match for a missing object, so a late write can create a deleted object again; never delete a fenced object, or upgrade the store"
                );
            });
        } else {
            // A refusal here is the work of our own first copy, so the key exists in both cases.
            self.admits(None, FIRST_BODY).await?;
        }
        Ok(())
    }

    async fn admits(
        &self,
        version: Option<&UpdateVersion>,
        body: &'static [u8],
    ) -> Result<bool, ObjectError> {
        match until_answered(|| self.location.put(version, Bytes::from_static(body))).await {
            Ok(_) => Ok(true),
            Err(error) if is_false_condition(&error) => Ok(false),
            Err(Error::NotFound { .. }) if version.is_some() => Ok(false),
            Err(error) if is_unsupported(&error) => {
                Err(self.object.unsupported("its conditional writes are missing or turned off", OTHER_STORE))
            }
            Err(error) => Err(failed(&self.location.path, "write", error)),
        }
    }

    async fn read(&self) -> Result<Option<Found>, Error> {
        until_answered(|| self.location.fetch()).await
    }

    async fn delete(&self) {
        let Location { store, path, .. } = &self.location;

        // This request may follow a refusal, so its connection may break.
        let mut deletion = store.delete(path).await;
        if deletion.as_ref().is_err_and(may_pass) {
            deletion = store.delete(path).await;
        }
        match deletion {
            Ok(()) | Err(Error::NotFound { .. }) => {}
            Err(error) => log_limited!(warn, key = %path, %error, "a probe may be left in the store"),
        }
    }
}

/// Repeats a request. A server may close the connection after a refusal, and the SDK repeats no conditional write after a reset.
async fn until_answered<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    for pause_ms in PAUSES_MS {
        match request().await {
            Err(error) if may_pass(&error) && !is_false_condition(&error) => {}
            answer => return answer,
        }
        sleep(Duration::from_millis(pause_ms)).await;
    }
    request().await
}

/// Google Cloud Storage compares the version, and the other stores compare the ETag.
fn wrong_version() -> UpdateVersion {
    UpdateVersion {
        e_tag: Some("\"00000000000000000000000000000000\"".to_owned()),
        version: Some("1".to_owned()),
    }
}
