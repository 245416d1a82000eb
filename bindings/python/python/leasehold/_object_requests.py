"""The requests of a fenced object, on the user's boto3 client. This package doesn't import boto3."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from ._errors import NothingHappened, Rejected, Unavailable, UnknownEffect

# The seconds before each attempt of one request. The client's own retries come on top.
PAUSES = (0, 0.05, 0.2, 0.8, 1.6)
BYPASS_PROXY = (
    "turn off compression and caching in any proxy before the store (nginx: `gzip off`), "
    "or use the store's own endpoint"
)
_CLIENT_MISTAKES = ("ParamValidationError", "NoCredentialsError", "PartialCredentialsError")


class Failure:
    """What an exception of the client says."""

    def __init__(self, error: Exception) -> None:
        response = getattr(error, "response", None)
        response = response if isinstance(response, dict) else {}
        metadata = response.get("ResponseMetadata", {})
        code = response.get("Error", {}).get("Code")
        status = metadata.get("HTTPStatusCode", 0)
        is_refused = 300 <= status < 500

        self.is_missing: bool = code == "NoSuchKey"
        # With any other code, 409 asks for another attempt, and says nothing about the condition.
        exists = status == 409 and str(code).endswith("AlreadyExists")
        self.is_failed_condition: bool = self.is_missing or exists or status in (304, 412)
        # Stores that don't know checksum trailers agree on no answer.
        self.may_be_checksum: bool = status in (400, 411, 501) or code == "SignatureDoesNotMatch"
        self.is_denied: bool = status == 403
        self.is_unsupported: bool = status == 501
        # The answer to a repeated request says nothing about its earlier copies.
        self.had_no_effect: bool = is_refused and metadata.get("RetryAttempts") == 0

        may_pass = self.is_failed_condition or status in (408, 409, 429) or code == "RequestTimeout"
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
    unquotes_etags: bool = False
    """Ceph 16 gives an ETag in quotes, but accepts it only without them."""

    def __post_init__(self) -> None:
        if not hasattr(self.client, "get_object") or hasattr(self.client, "__aenter__"):
            raise TypeError(f"{type(self.client).__name__} is no blocking client for S3; give `boto3.client('s3')`")
        if not isinstance(self.bucket, str) or not isinstance(self.key, str):
            raise TypeError("the bucket and the key must be strings")
        if not self.bucket or not self.key:
            raise Rejected("the bucket or the key is empty; name the object")

    def __str__(self) -> str:
        return repr(f"s3://{self.bucket}/{self.key}")

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"the fenced object {self} can't be pickled, because only one handle can write; "
            "send its bucket, its key and the token, and call `FencedObject.open` in the other process"
        )

    def get(self) -> Found | None:
        try:
            answer = self.client.get_object(Bucket=self.bucket, Key=self.key)
            with closing(answer["Body"]) as stream:
                body = stream.read()
        except Exception as error:
            if Failure(error).is_missing:
                return None
            raise self.failed("read", error) from error

        if not answer.get("ETag"):
            raise self.unsupported("it gives no ETag", BYPASS_PROXY)
        return Found(body, answer["ETag"])

    def swap(self, etag: str | None, body: bytes) -> str | Changed:
        """Stores the body if the object has this ETag (`None`: if it doesn't exist), and returns the new ETag."""
        was_refused = True
        for pause in PAUSES:
            time.sleep(pause)
            # Every attempt has the same condition, so at most one copy is applied.
            try:
                return self.put(etag, body)
            except Exception as error:
                cause = error
            failure = Failure(cause)
            was_refused = was_refused and failure.had_no_effect

            # Even a failed condition may be the work of our own first copy. Only the object can tell.
            try:
                found = self.get()
            except NothingHappened as error:
                raise self.unknown(f"{cause}, and the next read has failed, too") from error
            if found is not None and found.body == body:
                return found.etag
            if _bare(found.etag if found else None) != _bare(etag):
                return Changed(found, was_refused)

            # A proxy may compress only objects larger than the probe. All copies have this ETag, so none is applied.
            if failure.is_failed_condition and etag is not None and etag.startswith("W/"):
                raise self.refuses_etag(etag) from cause
            if failure.is_permanent:
                break

        if was_refused:
            raise self.failed("write", cause) from cause
        # The object is unchanged, but a copy may still be on its way.
        raise self.unknown(str(cause)) from cause

    def unknown(self, detail: str) -> UnknownEffect:
        return UnknownEffect(
            f"it is unknown whether the object {self} was written: {detail}; open it again, and look at its content"
        )

    def put(self, etag: str | None, body: bytes) -> str:
        """One attempt of a conditional write. Raises the exceptions of the client."""
        if etag is not None and self.unquotes_etags:
            etag = etag.replace('"', "")
        condition = {"IfNoneMatch": "*"} if etag is None else {"IfMatch": etag}
        answer = self.client.put_object(Bucket=self.bucket, Key=self.key, Body=body, **condition)
        # An empty ETag would be no condition for the next write.
        if not answer.get("ETag"):
            raise ValueError("the answer has no ETag")
        return str(answer["ETag"])

    def unsupported(self, detail: str, remedy: str) -> Rejected:
        return Rejected(f"the store can't fence the object {self}: {detail}; {remedy}")

    def refuses_etag(self, etag: str) -> Rejected:
        kind = "weak ETag" if etag.startswith("W/") else "ETag"
        return self.unsupported(f"it refuses its own {kind}", BYPASS_PROXY)

    def failed(self, operation: str, error: Exception) -> NothingHappened:
        text = f"can't {operation} the object {self}: {error}"
        failure = Failure(error)
        if not failure.is_permanent:
            return Unavailable(f"{text}; try again")

        remedy = "check the bucket, its region, the credentials and their rights, and use boto3 1.36 or later"
        if operation == "write" and failure.may_be_checksum:
            remedy = self.checksums_or(remedy)
        return Rejected(f"{text}; {remedy}")

    def checksums_or(self, remedy: str) -> str:
        """Advises first against boto3's checksums, unless they are off."""
        with suppress(AttributeError):
            if self.client.meta.config.request_checksum_calculation == "when_required":
                return remedy
        setting = 'config=botocore.config.Config(request_checksum_calculation="when_required")'
        return f"the store may not know boto3's checksums, so create the client with `{setting}`; otherwise {remedy}"


def _bare(etag: str | None) -> str | None:
    """The answers to a read and to a write may have the same ETag in different forms."""
    return None if etag is None else etag.removeprefix("W/").strip('"')
