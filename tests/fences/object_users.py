"""A program with one handle of a fenced object, in Python or in Rust. Both raise the exceptions of Python."""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import boto3
import leasehold
from botocore.config import Config
from line_process import LineProcess

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug/examples"
DRIVER = Path(os.environ.get("OBJECT_DRIVER", EXAMPLES / "object_driver"))
BUCKET = "fenced-objects"
EXCEPTIONS = {
    "stale": leasehold.StaleToken,
    "conflict": leasehold.WriteConflict,
    "unknown": leasehold.UnknownEffect,
    "gone": leasehold.UnknownEffect,
    "unavailable": leasehold.Unavailable,
    "rejected": leasehold.Rejected,
}


def connect(url: str, retries: int = 0) -> Any:
    return boto3.client("s3", endpoint_url=url, config=Config(retries={"total_max_attempts": retries + 1}))


@cache
def prepare(url: str) -> Any:
    s3 = connect(url, retries=10)
    with suppress(s3.exceptions.BucketAlreadyOwnedByYou, s3.exceptions.BucketAlreadyExists):
        s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="ready", Body=b"ready")
    return s3


class PythonUser:
    def __init__(self, url: str, key: str, retries: int, bucket: str) -> None:
        self.client = connect(url, retries)
        self.location = (self.client, bucket, key)

    def open(self, token: int, verb: str = "open") -> bytes | None:
        self.handle = getattr(leasehold.FencedObject, verb)(*self.location, token)
        return self.handle.content

    def write(self, content: bytes) -> None:
        self.handle.write(content)
        assert self.handle.content == content

    def read(self) -> bytes | None:
        return leasehold.FencedObject.read(*self.location)

    def close(self) -> None:
        self.client.close()


class RustUser:
    def __init__(self, url: str, key: str, retries: int, bucket: str) -> None:
        self.driver = LineProcess(DRIVER, str(retries))
        self.location = f"{url} {bucket} {key}"

    def open(self, token: int, verb: str = "open") -> bytes | None:
        return self.ask(f"{verb} handle {self.location} {token}")

    def write(self, content: bytes) -> None:
        assert self.ask(f"write handle {content.hex()}") == content

    def read(self) -> bytes | None:
        return self.ask(f"read {self.location}")

    def close(self) -> None:
        self.driver.kill()

    def ask(self, command: str) -> bytes | None:
        kind, _, rest = self.driver.ask(command).partition(" ")
        if kind != "ok":
            raise EXCEPTIONS[kind](rest)
        return None if rest == "none" else bytes.fromhex(rest)


User = PythonUser | RustUser
