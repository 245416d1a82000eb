"""A table of many objects in S3, behind one fenced manifest. Three agents take turns to append rows.

    export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=...
    python examples/fenced_table.py demo|replica|print BUCKET

demo      runs three agents in this process, and cuts each holder off
replica   runs one agent with the settings of the environment, and appends a row each second while it has the lease
print     prints the rows, without a lease

The rows are in parts: plain objects whose keys are never used twice. A part belongs to the table once the manifest
names it, so only the manifest needs a fence. The program needs boto3, and the bucket must exist.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
import time
import uuid

import boto3
import leasehold
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from leasehold.testing import TestCluster

LEASE = "table"
MANIFEST = "table/manifest"
PARTS_MAX = 8
INTERVAL_SECONDS = 1


class Table:
    """The table, for a reader."""

    def __init__(self, bucket: str) -> None:
        # Over HTTPS, some stores refuse boto3's default checksums, or keep them as content.
        self.s3 = boto3.client("s3", config=Config(request_checksum_calculation="when_required"))
        self.bucket = bucket

    def read(self) -> bytes:
        while True:
            manifest = leasehold.FencedObject.read(self.s3, self.bucket, MANIFEST)
            try:
                return self.read_parts(parts_of(manifest))
            except self.s3.exceptions.NoSuchKey:
                # The writer may have merged the parts meanwhile.
                if leasehold.FencedObject.read(self.s3, self.bucket, MANIFEST) == manifest:
                    raise

    def read_parts(self, parts: list[str]) -> bytes:
        return b"".join(self.s3.get_object(Bucket=self.bucket, Key=part)["Body"].read() for part in parts)


class Writer:
    """The table, for the holder of one lease."""

    def __init__(self, table: Table, token: int) -> None:
        self.table = table
        self.token = token
        self.manifest = self.open_manifest()

    def append(self, row: str) -> None:
        part = self.put_part(f"{row}\n".encode())
        self.commit([*parts_of(self.manifest.content), part])

    def compact(self) -> None:
        """Merges the parts, if there are many."""
        parts = parts_of(self.manifest.content)
        if len(parts) < PARTS_MAX:
            return
        self.commit([self.put_part(self.table.read_parts(parts))])

        # No fence stops a late delete. These are harmless, because no later manifest names these parts.
        for part in parts:
            self.table.s3.delete_object(Bucket=self.table.bucket, Key=part)

    def open_manifest(self) -> leasehold.FencedObject:
        return leasehold.FencedObject.open(self.table.s3, self.table.bucket, MANIFEST, self.token)

    def put_part(self, rows: bytes) -> str:
        key = f"table/parts/{self.token}-{uuid.uuid4().hex}"
        self.table.s3.put_object(Bucket=self.table.bucket, Key=key, Body=rows)
        return key

    def commit(self, parts: list[str]) -> None:
        try:
            self.manifest.write("\n".join(parts).encode())
        except leasehold.UnknownEffect as unknown:
            try:
                self.manifest = self.open_manifest()
            except leasehold.Error:
                # A failed opening says nothing about the write, even if it raises `StaleToken`.
                raise unknown from None

            # After a new opening, the write is either in the content or never applied.
            if parts_of(self.manifest.content) != parts:
                raise leasehold.Unavailable("the manifest was not written") from unknown


def parts_of(manifest: bytes | None) -> list[str]:
    return (manifest or b"").decode().splitlines()


def print_table(table: Table) -> None:
    print(table.read().decode(), end="")


def demo(table: Table) -> None:
    with TestCluster(3) as cluster:
        holders: list[tuple[leasehold.Lease, Writer]] = []
        for index in range(3):
            lease = cluster.agent(index).lock(LEASE, ttl=2).acquire()
            cluster.heal()
            writer = Writer(table, lease.token)

            # The last holder writes as if it had been paused after the check of its lease.
            if holders:
                _, old_writer = holders[-1]
                try:
                    old_writer.append("too late")
                    sys.exit("a late row was admitted")
                except leasehold.StaleToken as refusal:
                    print(f"refused: {refusal}")
            for number in range(4):
                lease.check()
                writer.append(f"{lease.token} {number}")
                lease.check()
                writer.compact()

            print(f"agent {index} has appended 4 rows, and is cut off")
            cluster.partition(index)
            holders.append((lease, writer))
        cluster.heal()
    print_table(table)


def replica(table: Table) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with leasehold.Agent.from_env() as agent:
        while True:
            try:
                append_while_held(agent, table)
            except (leasehold.Error, BotoCoreError, ClientError) as error:
                print(error, file=sys.stderr)
                time.sleep(INTERVAL_SECONDS)


def append_while_held(agent: leasehold.Agent, table: Table) -> None:
    with agent.lock(LEASE) as lease:
        writer = Writer(table, lease.token)
        for number in itertools.count():
            time.sleep(INTERVAL_SECONDS)
            # Before each write. An old holder that goes on writing can keep its successor from opening the manifest.
            lease.check()

            row = f"{lease.token} {number}"
            writer.append(row)
            print(f"{row}\n", end="", flush=True)

            lease.check()
            writer.compact()


if __name__ == "__main__":
    commands = {"demo": demo, "replica": replica, "print": print_table}
    has_server = "AWS_ENDPOINT_URL" in os.environ and "AWS_ACCESS_KEY_ID" in os.environ
    if len(sys.argv) != 3 or sys.argv[1] not in commands or not has_server:
        sys.exit(__doc__)
    commands[sys.argv[1]](Table(sys.argv[2]))
