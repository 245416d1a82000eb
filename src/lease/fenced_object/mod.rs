//! [`FencedObject`]: an object in a store such as S3 that refuses writers whose lease has ended.
//!
//! # The problem
//!
//! A store can't compare tokens. It can only write on the condition that the object still has a known ETag, which in S3 is a
//! hash of the body. A request can arrive at any later time, and SDKs repeat requests without telling their callers.
//!
//! # Why it is safe
//!
//! - Each revision has the token and a random id in its body (`layout.rs`). So an ETag never returns.
//! - Each PUT is conditional on the revision that it was made from, and so are all its copies. So the revisions form one
//!   chain, and at most one copy is applied.
//! - An opening compares the tokens and stores a new revision, even if they are equal. A handle builds only on its own
//!   revisions. So an opening ends all earlier handles and their requests, and the content that it returns is final.
//! - No error of a PUT proves anything, because an earlier copy may have been applied. So the writer reads the object. Each
//!   opening notes the revision that it has replaced, which is the last one of the handle before it. If that is the write in
//!   question, it was applied, and the successor has seen it. If it is the revision before, the write is never applied. In all
//!   other cases the outcome is unknown.
//!
//! All this holds while nobody deletes, restores or overwrites the object without the fence. The Python package takes the same
//! steps in `_fenced_object.py`.
//!
//! # Rejected alternatives
//!
//! - *The token in the metadata.* The ETag doesn't cover it, so a successor that leaves the content as it is stops nobody.
//! - *After a conflict, write again with the new ETag.* That overwrites content which the caller hasn't seen.
//! - *A handle goes on after an unknown outcome.* Its caller would have to guess the content.

mod error;
mod failure;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod layout;
mod probe;
mod requests;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use object_store::{ObjectStore, UpdateVersion, path::Path};

pub use self::error::ObjectError;
use self::{
    layout::{Revision, is_fenced},
    requests::{Found, Location, Swap},
};
use crate::types::Token;

/// An opening starts again whenever another writer comes between its read and its write.
const OPENING_ATTEMPTS: u32 = 100;

/// An object that refuses a write once a larger fencing token has opened it. Only for exclusive leases.
///
/// The token is in the object's first line, so every reader and writer must use this type, or that of the Python package.
/// Deleting the object, or restoring an old version, forgets the token.
///
/// A key that is given as text goes through `Path::from`, which escapes characters such as `é` and `#`. To share such a key
/// with Python, make it with `Path::parse`.
///
/// Calls need a tokio runtime, and have the timeouts and retries of the store. Dropping a handle sends nothing.
///
/// # Stores
///
/// Add version 0.14 of the crate `object_store`, with the feature for your cloud.
///
/// A writer needs permission to put, get and delete the keys with which `open` tests the store. On AWS, it also needs
/// `s3:ListBucket` to see that an object is missing. Ceph 16 fails that test in a versioned bucket, because it ignores
/// conditions there.
///
/// A write to a deleted object fails. But MinIO of January 2025 ignores the condition there, and creates the object
/// again; the first `open` on such a store logs a warning. A fenced object has no content type, metadata or tags.
///
/// # Many objects
///
/// One fence covers one key. For many objects, write your data under keys that are never used twice, and fence the
/// manifest that names them. No fence stops a late delete, so delete only what your own successful write has removed
/// from the manifest. A key that the manifest doesn't name may be your successor's. `examples/fenced_table.rs` does that.
///
/// # Example
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// use std::sync::Arc;
///
/// use leasehold::{Token, errors::ObjectError, object_store_0_14::FencedObject};
///
/// let store = Arc::new(object_store::memory::InMemory::new());
/// let mut old = FencedObject::open(store.clone(), "state", Token::new(7)).await?;
/// old.write("idle").await?;
///
/// let new = FencedObject::open(store, "state", Token::new(9)).await?;
/// assert_eq!(new.content(), Some(&b"idle"[..]));
/// assert!(matches!(old.write("running").await, Err(ObjectError::Stale { .. })));
/// # Ok(()) }
/// ```
pub struct FencedObject {
    location: Location,
    /// The last revision that this handle is known to have stored.
    revision: Revision,
    standing: Standing,
}

/// Whether a handle can write. Only a successful write leads back to `Current`.
#[derive(Debug)]
enum Standing {
    Current(UpdateVersion),
    /// A write has begun, and its outcome isn't known.
    Unsettled,
    /// Another handle has opened the object, with this token.
    Replaced(Token),
    Gone,
}

/// What an opening does with an object that isn't fenced.
#[derive(Clone, Copy, PartialEq)]
enum PlainObject {
    Refuse,
    Adopt,
}

impl FencedObject {
    /// Stores the token in the object, or creates the object. From then on, no earlier handle can write.
    ///
    /// The call first tests the store's conditions with the key `KEY.leasehold-probe-RANDOM`, which it then deletes. That
    /// makes nine requests or more, so keep the handle. A call that fails or is cancelled may leave that key, and may store the token
    /// even later. It never changes the content.
    ///
    /// # Errors
    /// [`ObjectError::Stale`] if a larger token is stored, and [`ObjectError::NotFenced`] for a plain object.
    /// [`ObjectError::Unsupported`] if the store changes content, refuses its own ETags, ignores conditions, or lacks them, as
    /// `LocalFileSystem` does.
    pub async fn open(
        store: Arc<dyn ObjectStore>,
        key: impl Into<Path>,
        token: Token,
    ) -> Result<Self, ObjectError> {
        Self::open_at(Location::new(store, key.into())?, token, PlainObject::Refuse).await
    }

    /// Like [`open`](Self::open), but a plain object becomes a fenced object with the same content.
    ///
    /// First stop all programs that use the plain object. Its metadata, tags and own encryption settings are not kept.
    ///
    /// # Errors
    /// Those of `open`, except [`ObjectError::NotFenced`].
    pub async fn adopt(
        store: Arc<dyn ObjectStore>,
        key: impl Into<Path>,
        token: Token,
    ) -> Result<Self, ObjectError> {
        Self::open_at(Location::new(store, key.into())?, token, PlainObject::Adopt).await
    }

    /// The content, for a reader without a lease. `None` if the object or its bucket is missing, or nothing was written yet.
    ///
    /// A writer uses [`content`](Self::content) instead, because a late write can arrive after this call. Cancelling it has no
    /// effect.
    ///
    /// # Errors
    /// If the object isn't fenced, is damaged, or can't be read.
    pub async fn read(
        store: Arc<dyn ObjectStore>,
        key: impl Into<Path>,
    ) -> Result<Option<Bytes>, ObjectError> {
        let location = Location::new(store, key.into())?;
        match location.get().await? {
            Some(found) => Ok(decode(&location, &found)?.content),
            None => Ok(None),
        }
    }

    /// The content at the opening, or of this handle's last successful write. `None` if nothing was written yet.
    #[must_use]
    pub fn content(&self) -> Option<&[u8]> {
        self.revision.content.as_deref()
    }

    /// Replaces the content, with one request unless that fails. The write is applied at most once.
    ///
    /// [Check](crate::Lease::check) the lease before each write. An old holder that writes until it is refused can keep a
    /// slower successor from opening the object.
    ///
    /// If the call is cancelled, the write may be applied, even later. After that, and after any error, this handle writes no
    /// more. A new opening settles what the object contains. If that opening is stale, the write may still have been applied:
    /// only [`read`](Self::read) can tell.
    ///
    /// # Errors
    /// [`ObjectError::Stale`] if the lease has ended. [`ObjectError::Conflict`] or [`ObjectError::Unknown`] if you must open the
    /// object again. [`ObjectError::Gone`] if it was deleted.
    pub async fn write(&mut self, content: impl Into<Bytes>) -> Result<(), ObjectError> {
        let Standing::Current(version) = &self.standing else { return Err(self.refusal()) };
        let version = version.clone();
        let revision = self.revision.after_write(content.into());

        // Before the first await, at which the caller may cancel.
        self.standing = Standing::Unsettled;
        match self.location.swap(Some(version), revision.encode()).await? {
            Swap::Stored(version) => {
                self.revision = revision;
                self.standing = Standing::Current(version);
                Ok(())
            }
            Swap::Changed(found) => self.settle(revision, Revision::decode(&found.body).ok()),
            Swap::Deleted => self.settle(revision, None),
        }
    }

    async fn open_at(mut location: Location, token: Token, plain: PlainObject) -> Result<Self, ObjectError> {
        location.etag_form = probe::test_store(&location).await?;

        let mut found = location.get().await?;
        for _ in 0..OPENING_ATTEMPTS {
            let revision = admit(&location, found.as_ref(), token, plain)?;
            match location.swap(found.map(|found| found.version), revision.encode()).await? {
                Swap::Stored(version) => {
                    return Ok(Self { location, revision, standing: Standing::Current(version) });
                }
                Swap::Changed(newer) => found = Some(newer),
                // The deleted object may have had a larger token by then.
                Swap::Deleted => return Err(ObjectError::Gone { key: location.key() }),
            }
        }

        let source = "other writers keep changing it, perhaps without checking their lease".into();
        Err(ObjectError::Store { key: location.key(), operation: "open", source, is_retryable: true })
    }

    /// Ends this handle. Succeeds if its write was applied before the other writer came.
    fn settle(&mut self, sent: Revision, stored: Option<Revision>) -> Result<(), ObjectError> {
        let Some(stored) = stored else {
            self.standing = Standing::Gone;
            return Err(self.refusal());
        };
        self.standing = Standing::Replaced(stored.token);

        // The next opening has replaced this handle's last revision, and has noted which one that was.
        if stored.replaced.contains(&sent.id) {
            self.revision = sent;
            return Ok(());
        }

        // The opening came before the write, whose condition can never be true again.
        if stored.replaced.contains(&self.revision.id) {
            return Err(self.refusal());
        }

        // The object remembers only the last openings, so the write may have been applied or not.
        let source = format!("it has token {} now, and no record of this handle", stored.token).into();
        Err(ObjectError::Unknown { key: self.location.key(), source, is_retryable: true })
    }

    /// Why this handle writes no more.
    fn refusal(&self) -> ObjectError {
        let key = self.location.key();
        let token = self.revision.token;
        match self.standing {
            Standing::Replaced(largest) if largest > token => ObjectError::Stale { key, token, largest },
            Standing::Replaced(_) => ObjectError::Conflict { key, detail: "another handle has opened it" },
            Standing::Gone => ObjectError::Gone { key },
            Standing::Current(_) | Standing::Unsettled => {
                ObjectError::Conflict { key, detail: "the outcome of this handle's last write is unknown" }
            }
        }
    }
}

/// Without the content and the store, which may have secrets.
impl fmt::Debug for FencedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FencedObject")
            .field("key", &self.location.key())
            .field("token", &self.revision.token)
            .field("standing", &self.standing)
            .finish_non_exhaustive()
    }
}

/// The revision with which this token opens the object.
fn admit(
    location: &Location,
    found: Option<&Found>,
    token: Token,
    plain: PlainObject,
) -> Result<Revision, ObjectError> {
    let Some(found) = found else { return Ok(Revision::first(token, None)) };
    if plain == PlainObject::Adopt && !is_fenced(&found.body) {
        return Ok(Revision::first(token, Some(found.body.clone())));
    }

    let stored = decode(location, found)?;
    if stored.token > token {
        return Err(ObjectError::Stale { key: location.key(), token, largest: stored.token });
    }

    // An equal token gets a new revision, too. That ends the earlier handles and their requests.
    Ok(stored.after_opening(token))
}

fn decode(location: &Location, found: &Found) -> Result<Revision, ObjectError> {
    if !is_fenced(&found.body) {
        return Err(ObjectError::NotFenced { key: location.key() });
    }
    Revision::decode(&found.body).map_err(|detail| ObjectError::Damaged { key: location.key(), detail })
}
