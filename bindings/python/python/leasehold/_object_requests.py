"""The requests of a fenced object, on the user's boto3 client. This package doesn't import boto3."""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import closing
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from ._errors import NothingHappened, Rejected, Unavailable, UnknownEffect

# The seconds before each attempt of one PUT. The client's own retries come on top.
_PAUSES = (0, 0.05, 0.2, 0.8, 1.6)
_WRONG_ETAG = '"00000000000000000000000000000000"'
_CLIENT_MISTAKES = ("ParamValidationError", "NoCredentialsError", "PartialCredentialsError")


class _Failure:
    """What an exception of the client says."""

    def __init__(self, error: Exception) -> None:
        response = getattr(error, "response", None)
        response = response if isinstance(response, dict) else {}
        metadata = response.get("ResponseMetadata", {})
        code = response.get("Error", {}).get("Code")
        status = metadata.get("HTTPStatusCode", 0)
        is_refused = 300 <= status < 500

        self.is_missing: bool = code == "NoSuchKey"
        self.is_failed_condition: bool = self.is_missing or status in (304, 409, 412)
        self.is_unsupported: bool = status == 501
        # The answer to a repeated request says nothing about its earlier copies.
        self.had_no_effect: bool = is_refused and metadata.get("RetryAttempts") == 0

        may_pass = self.is_failed_condition or status in (408, 429) or code == "RequestTimeout"
        self.is_permanent: bool = (is_refused and not may_pass) or type(error).__name__ in _CLIENT_MISTAKES


@dataclass(frozen=True)
class Found:
    """An object as the store has it."""

    body: bytes
    etag: str


@dataclass(frozen=True)
class Changed:
    """Another writer has changed the object, before or after our PUT. No copy of the PUT can be applied from now on."""

    found: Found | None
    was_refused: bool
    """The store has refused every copy that the client has sent."""


@dataclass(frozen=True)
class Location:
    """One key of a store."""

    client: Any
    bucket: str
    key: str

    def __post_init__(self) -> None:
        if not hasattr(self.client, "get_object") or hasattr(self.client, "__aenter__"):
            raise TypeError(f"{type(self.client).__name__} is no blocking client for S3; give `boto3.client('s3')`")
        if not isinstance(self.bucket, str) or not isinstance(self.key, str):
            raise TypeError("the bucket and the key must be strings")
        if not self.bucket or not self.key:
            raise Rejected("the bucket or the key is empty; name the object")

    def __str__(self) -> str:
        return repr(f"s3://{self.bucket}/{self.key}")

    def get(self) -> Found | None:
        try:
            answer = self.client.get_object(Bucket=self.bucket, Key=self.key)
            with closing(answer["Body"]) as stream:
                body = stream.read()
        except Exception as error:
            if _Failure(error).is_missing:
                return None
            raise self._failed("read", error) from error

        if not answer.get("ETag"):
            raise self._unsupported("it gives no ETag")
        return Found(body, answer["ETag"])

    def swap(self, etag: str | None, body: bytes) -> str | Changed:
        """Stores the body if the object has this ETag (`None`: if it doesn't exist), and returns the new ETag."""
        was_refused = True
        for pause in _PAUSES:
            time.sleep(pause)
            # Every attempt has the same condition, so at most one copy is applied.
            try:
                return self._put(etag, body)
            except Exception as error:
                cause = error
            failure = _Failure(cause)
            was_refused = was_refused and failure.had_no_effect

            # Even a failed condition may be the work of our own first copy. Only the object can tell.
            try:
                found = self.get()
            except NothingHappened as error:
                raise self.unknown(f"{cause}, and the next read has failed, too") from error
            if found is not None and found.body == body:
                return found.etag
            if (found.etag if found else None) != etag:
                return Changed(found, was_refused)
            if failure.is_permanent:
                break

        if was_refused:
            raise self._failed("write", cause) from cause
        # The object is unchanged, but a copy may still be on its way.
        raise self.unknown(str(cause)) from cause

    def probe(self) -> None:
        """Checks that the store refuses writes whose conditions are false. It risks only a key of its own."""
        probe = replace(self, key=f"{self.key}.leasehold-probe-{secrets.token_hex(8)}")
        try:
            # Older MinIO servers do this. They still fence an object that exists, and no store fences a deleted one.
            if self._admits(probe, _WRONG_ETAG):
                _warn_of_deletions(self.bucket)
            else:
                # A refusal here is the work of our own first copy, so the key exists in both cases.
                self._admits(probe, None)

            if self._admits(probe, None):
                raise self._unsupported("it ignores If-None-Match")
            if self._admits(probe, _WRONG_ETAG):
                raise self._unsupported("it ignores If-Match")
        finally:
            try:
                self.client.delete_object(Bucket=probe.bucket, Key=probe.key)
            except Exception as error:
                logging.getLogger("leasehold").warning("the probe %s may be left in the store: %s", probe, error)

    def unknown(self, detail: str) -> UnknownEffect:
        return UnknownEffect(
            f"it is unknown whether the object {self} was written: {detail}; open it again, and look at its content"
        )

    def _put(self, etag: str | None, body: bytes) -> str:
        condition = {"IfNoneMatch": "*"} if etag is None else {"IfMatch": etag}
        answer = self.client.put_object(Bucket=self.bucket, Key=self.key, Body=body, **condition)
        # An empty ETag would be no condition for the next write.
        if not answer.get("ETag"):
            raise ValueError("the answer has no ETag")
        return str(answer["ETag"])

    def _admits(self, probe: Location, etag: str | None) -> bool:
        # A server may close the connection after a refusal, so even a healthy one can need a second attempt.
        for pause in _PAUSES:
            time.sleep(pause)
            try:
                probe._put(etag, b"probe\n")
                return True
            except Exception as error:
                cause = error

            failure = _Failure(cause)
            if failure.is_failed_condition:
                return False
            if failure.is_unsupported:
                raise self._unsupported(str(cause)) from cause
            if failure.is_permanent:
                break
        raise probe._failed("write", cause) from cause

    def _unsupported(self, detail: str) -> Rejected:
        return Rejected(f"the store can't fence the object {self}: {detail}; use a store with conditional writes")

    def _failed(self, operation: str, error: Exception) -> NothingHappened:
        text = f"can't {operation} the object {self}: {error}"
        if _Failure(error).is_permanent:
            return Rejected(f"{text}; check the bucket, the credentials and their rights, and use boto3 1.36 or later")
        return Unavailable(f"{text}; try again")


@lru_cache
def _warn_of_deletions(bucket: str) -> None:
    """The cache keeps each opening from repeating the warning."""
    logging.getLogger("leasehold").warning(
        "the store of the bucket %r ignores If-Match for a missing object, so a late write can create a deleted "
        "object again; never delete a fenced object, or upgrade the store",
        bucket,
    )
