"""The test of a store before each opening. `src/lease/fenced_object/probe.rs` of the library takes the same steps.

The store must refuse false conditions, accept a true one, and return what it was given.
"""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache

from ._errors import Rejected, Unavailable
from ._log_limit import LogLimit
from ._object_requests import BYPASS_PROXY, PAUSES, Failure, Found, Location

# A proxy compresses only bodies of some length.
_FIRST_BODY = b"1" * 2048
_SECOND_BODY = b"2"
_WRONG_ETAG = '"00000000000000000000000000000000"'
_OTHER_STORE = "use a store with conditional writes, and on Ceph a bucket without versioning"
_LEFT_PROBES = LogLimit()
_UNREAD_PROBES = LogLimit()


class Probe:
    """Tests the store of an object. It risks only a key of its own."""

    def __init__(self, target: Location) -> None:
        self._target = target
        self._location = replace(target, key=f"{target.key}.leasehold-probe-{secrets.token_hex(8)}")

    def run(self) -> Location:
        """Returns the object's location, with the form in which the store accepts ETags."""
        try:
            self._create()
            return self._test()
        finally:
            self._delete()

    def _create(self) -> None:
        # Older MinIO servers do this. They still fence an object that exists, and no store fences a deleted one.
        if self._admits(_WRONG_ETAG, _FIRST_BODY):
            _warn_of_deletions(self._target.bucket)
        else:
            # A refusal here is the work of our own first copy, so the key exists in both cases.
            self._admits(None, _FIRST_BODY)

    def _test(self) -> Location:
        target = self._target
        if self._admits(None, _FIRST_BODY):
            raise target.unsupported("it ignores If-None-Match", _OTHER_STORE)

        try:
            found = self._read()
        except Rejected as error:
            if not (isinstance(error.__cause__, Exception) and Failure(error.__cause__).is_denied):
                raise
            # The fence needs only the refusals, so the permission to read probes is optional.
            self._check_wrong_etag()
            _UNREAD_PROBES.warn("the store is only partly tested; permit reading keys such as %s", self._location)
            return target
        if found is None or found.body != _FIRST_BODY:
            raise target.unsupported("it doesn't return what was written", target.checksums_or(BYPASS_PROXY))

        for unquotes_etags in (False, True):
            self._location = replace(self._location, unquotes_etags=unquotes_etags)
            # In each form, because a store may ignore a condition that it can't parse.
            self._check_wrong_etag()
            if self._replaces(found.etag):
                return replace(target, unquotes_etags=unquotes_etags)
        raise target.refuses_etag(found.etag)

    def _check_wrong_etag(self) -> None:
        if self._admits(_WRONG_ETAG, _FIRST_BODY):
            raise self._target.unsupported("it ignores If-Match", _OTHER_STORE)

    def _replaces(self, etag: str) -> bool:
        if self._admits(etag, _SECOND_BODY):
            return True
        # The refusal may be the work of our own first copy. Only the content can tell.
        found = self._read()
        return found is not None and found.body == _SECOND_BODY

    def _admits(self, etag: str | None, body: bytes) -> bool:
        # A server may close the connection after a refusal, so even a healthy one can need a second attempt.
        for pause in PAUSES:
            time.sleep(pause)
            try:
                self._location.put(etag, body)
                return True
            except Exception as error:
                cause = error

            failure = Failure(cause)
            if failure.is_failed_condition:
                return False
            if failure.is_unsupported:
                raise self._target.unsupported(str(cause), self._target.checksums_or(_OTHER_STORE)) from cause
            if failure.is_permanent:
                break
        raise self._location.failed("write", cause) from cause

    def _read(self) -> Found | None:
        for pause in PAUSES[1:]:
            with suppress(Unavailable):
                return self._location.get()
            time.sleep(pause)
        return self._location.get()

    def _delete(self) -> None:
        probe = self._location
        try:
            probe.client.delete_object(Bucket=probe.bucket, Key=probe.key)
        except Exception as error:
            _LEFT_PROBES.warn("the probe %s may be left in the store: %s", probe, error)


@lru_cache
def _warn_of_deletions(bucket: str) -> None:
    """The cache keeps each opening from repeating the warning."""
    logging.getLogger("leasehold").warning(
        "the store of the bucket %r ignores If-Match for a missing object, so a late write can create a deleted "
        "object again; never delete a fenced object, or upgrade the store",
        bucket,
    )
