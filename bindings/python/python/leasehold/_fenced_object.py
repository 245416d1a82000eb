"""`FencedObject`: an object in S3 that refuses writers whose lease has ended.

The head of `src/lease/fenced_object/mod.rs` in the library has the safety argument. Both must take the same steps.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ._errors import NothingHappened, Rejected, StaleToken, Unavailable, UnknownEffect, WriteConflict
from ._object_layout import MAGIC, TOKEN_MAX, Revision
from ._object_probe import Probe
from ._object_requests import Changed, Found, Location

# An opening starts again whenever another writer comes between its read and its write.
_OPENING_ATTEMPTS = 100


class FencedObject:
    """An object in S3 that refuses a write once a larger fencing token has opened it.

        with client.lock("counter") as lease:
            counter = leasehold.FencedObject.open(boto3.client("s3"), "bucket", "counter", lease.token)
            lease.check()
            counter.write(b"%d" % (int(counter.content or 0) + 1))

    The token is in the object's first line, so every reader and writer must use this class, or that of the Rust
    library. Deleting the object, or restoring an old version, forgets the token. Only for exclusive leases.

    A writer needs permission to put, get and delete the keys with which `open` tests the store. On AWS, it also needs
    `s3:ListBucket` to see that an object is missing. Ceph 16 fails that test in a versioned bucket, because it ignores
    conditions there.

    A write to a deleted object fails. But MinIO of January 2025 ignores the condition there, and creates the object
    again; the first `open` on such a store logs a warning. A fenced object has no content type, metadata or tags.

    One fence covers one key. For many objects, write your data under keys that are never used twice, and fence the
    manifest that names them. No fence stops a late delete, so delete only what your own successful write has removed
    from the manifest. A key that the manifest doesn't name may be your successor's.
    `examples/fenced_table.py` does that.

    Calls block, with the timeouts and retries of the client. With asyncio, use `asyncio.to_thread`.
    """

    def __init__(self, *, _location: Location, _revision: Revision, _etag: str) -> None:
        """Use `open` or `adopt`."""
        self._location = _location
        self._revision = _revision
        self._etag = _etag
        # Held from the start of a write until its outcome is known, and so for ever after an interruption.
        self._unsettled = threading.Lock()
        self._refusal: Callable[[], NothingHappened] | None = None

    @classmethod
    def open(cls, client: Any, bucket: str, key: str, token: int) -> FencedObject:
        """Stores the token in the object, or creates the object. From then on, no earlier handle can write.

        `client` is a `boto3.client("s3")`, from version 1.36 on. The call first tests the store's conditions with the
        key `KEY.leasehold-probe-RANDOM`, which it then deletes. That makes nine requests or more, so keep the handle.
        Over HTTPS, stores such as Ceph 16 need a client with `request_checksum_calculation="when_required"`.

        Raises `StaleToken` if a larger token is stored, and `Rejected` if the object isn't fenced or the store fails
        the test. After `Unavailable` or `UnknownEffect`, try again: an opening never changes the content.
        """
        return cls._open(Location(client, bucket, key), token, adopts=False)

    @classmethod
    def adopt(cls, client: Any, bucket: str, key: str, token: int) -> FencedObject:
        """Like `open`, but a plain object becomes a fenced object with the same content.

        First stop all programs that use the plain object. Its metadata, tags and own encryption settings are not kept.
        """
        return cls._open(Location(client, bucket, key), token, adopts=True)

    @staticmethod
    def read(client: Any, bucket: str, key: str) -> bytes | None:
        """The content, for a reader without a lease. `None` if the object is missing, or nothing was written yet.

        A writer uses `content` instead, because a late write can arrive after this call.
        """
        location = Location(client, bucket, key)
        found = location.get()
        return None if found is None else _decode(location, found).content

    @property
    def content(self) -> bytes | None:
        """The content at the opening, or of this handle's last successful write. `None` if nothing was written yet."""
        return self._revision.content

    def write(self, content: bytes | bytearray | memoryview) -> None:
        """Replaces the content, with one request unless that fails. The write is applied at most once.

        Call `lease.check()` before each write. An old holder that writes until it is refused can keep a slower
        successor from opening the object.

        - `StaleToken`: a larger token has opened the object, so the lease is lost.
        - `WriteConflict`: another handle has opened the object with the same token, or the outcome of this handle's
          last write isn't known. That includes a write that was interrupted, or that runs in another thread.
        - `UnknownEffect`: the write may be applied, even later. Open the object again, which settles that. If the
          opening raises `StaleToken`, the write may still have been applied: only `read` can tell.
        - `Rejected`: the object was deleted, or the client may not write it.
        """
        if not isinstance(content, bytes | bytearray | memoryview):
            raise TypeError(f"the content must be bytes, not {type(content).__name__}; encode it")
        if self._refusal is not None:
            raise self._refusal()
        if not self._unsettled.acquire(blocking=False):
            raise _conflict(self._location, "the outcome of this handle's last write is unknown")

        revision = self._revision.after_write(bytes(content))
        try:
            outcome = self._location.swap(self._etag, revision.encode())
        except NothingHappened:
            self._unsettled.release()
            raise

        if isinstance(outcome, Changed):
            self._settle(revision, outcome)
        else:
            self._revision = revision
            self._etag = outcome
            self._unsettled.release()

    def __repr__(self) -> str:
        return f"<FencedObject {self._location}, token {self._revision.token}>"

    @classmethod
    def _open(cls, location: Location, token: int, *, adopts: bool) -> FencedObject:
        if not isinstance(token, int) or isinstance(token, bool):
            raise TypeError(f"the token must be an int, not {type(token).__name__}; give `lease.token`")
        if not 0 <= token <= TOKEN_MAX:
            raise Rejected(f"the token {token} is not an unsigned number of 64 bits; give `lease.token`")
        location = Probe(location).run()

        found = location.get()
        for _ in range(_OPENING_ATTEMPTS):
            revision = _admit(location, found, token, adopts=adopts)
            outcome = location.swap(found.etag if found else None, revision.encode())
            if not isinstance(outcome, Changed):
                return cls(_location=location, _revision=revision, _etag=outcome)

            # The deleted object may have had a larger token by then.
            if outcome.found is None:
                raise _gone(location, was_refused=outcome.was_refused)
            found = outcome.found
        raise Unavailable(
            f"can't open the object {location}: other writers keep changing it, perhaps without checking their lease; "
            "try again"
        )

    def _settle(self, sent: Revision, changed: Changed) -> None:
        """Ends this handle. Returns if its write was applied before the other writer came."""
        stored = None
        if changed.found is not None:
            with suppress(ValueError):
                stored = Revision.decode(changed.found.body)
        if stored is None:
            self._refusal = partial(Rejected, str(_gone(self._location, was_refused=True)))
            raise _gone(self._location, was_refused=changed.was_refused)

        if stored.token > sent.token:
            self._refusal = partial(_stale, self._location, sent.token, stored.token)
        else:
            self._refusal = partial(_conflict, self._location, "another handle has opened it")

        # The next opening has replaced this handle's last revision, and has noted which one that was.
        if sent.id in stored.replaced:
            self._revision = sent
        elif self._revision.id in stored.replaced:
            raise self._refusal()
        else:
            raise self._location.unknown(f"it has token {stored.token} now, and no record of this handle")


def _admit(location: Location, found: Found | None, token: int, *, adopts: bool) -> Revision:
    """The revision with which this token opens the object."""
    if found is None:
        return Revision(token, None)
    if adopts and not found.body.startswith(MAGIC):
        return Revision(token, found.body)

    stored = _decode(location, found)
    if stored.token > token:
        raise _stale(location, token, stored.token)
    return stored.after_opening(token)


def _decode(location: Location, found: Found) -> Revision:
    if not found.body.startswith(MAGIC):
        raise Rejected(
            f"the object {location} is not fenced: it lacks the first line with the token; "
            "check the key, or stop the object's other users and call `FencedObject.adopt`"
        )
    try:
        return Revision.decode(found.body)
    except ValueError as error:
        raise Rejected(
            f"the fenced object {location} is unreadable: {error}; "
            "use the release that wrote it, or stop all writers and restore it"
        ) from None


def _stale(location: Location, token: int, largest: int) -> StaleToken:
    return StaleToken(
        f"token {token} is stale, because {largest} has opened the object {location}; "
        "stop writing, and acquire the lease again"
    )


def _conflict(location: Location, detail: str) -> WriteConflict:
    return WriteConflict(f"the object {location} was not written: {detail}; open it again, and look at its content")


def _gone(location: Location, *, was_refused: bool) -> Rejected | UnknownEffect:
    text = f"the fenced object {location} was deleted or overwritten, and with it the largest token"
    remedy = "stop all writers, and restore it"
    if was_refused:
        return Rejected(f"{text}; {remedy}")
    return UnknownEffect(f"{text}, perhaps after this write; {remedy}")
