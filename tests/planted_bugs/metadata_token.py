"""A table in one S3 object, with the recipe of release 0.1.4: the token is in the metadata, which no ETag covers.

    metadata_token.py replica|print BUCKET

The commands are those of bindings/python/examples/fenced_table.py.
"""

import itertools
import signal
import sys
import time

import boto3
import leasehold
from botocore.exceptions import BotoCoreError, ClientError


class Table:
    def __init__(self, bucket: str) -> None:
        self.s3 = boto3.client("s3")
        self.object = {"Bucket": bucket, "Key": "table"}

    def read(self) -> bytes:
        try:
            return self.s3.get_object(**self.object)["Body"].read()
        except self.s3.exceptions.NoSuchKey:
            return b""

    def condition(self, token: int) -> dict[str, str]:
        try:
            found = self.s3.head_object(**self.object)
        except ClientError as error:
            if error.response["Error"]["Code"] != "404":
                raise
            return {"IfNoneMatch": "*"}
        if int(found["Metadata"]["token"]) > token:
            raise leasehold.StaleToken(f"token {token} is stale")
        return {"IfMatch": found["ETag"]}

    def put(self, token: int, rows: bytes) -> None:
        while True:
            try:
                self.s3.put_object(**self.object, Body=rows, Metadata={"token": str(token)}, **self.condition(token))
                return
            except ClientError as error:
                if error.response["Error"]["Code"] != "PreconditionFailed":
                    raise


def append_while_held(lease: leasehold.Lease, table: Table) -> None:
    # As the manual demands, the token is sent before the read that counts.
    table.put(lease.token, table.read())
    rows = table.read()
    for number in itertools.count():
        time.sleep(1)
        lease.check()

        row = f"{lease.token} {number}\n"
        rows += row.encode()
        table.put(lease.token, rows)
        print(row, end="", flush=True)


def replica(table: Table) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with leasehold.Agent.from_env() as agent:
        while True:
            try:
                with agent.lock("table") as lease:
                    append_while_held(lease, table)
            except (leasehold.Error, BotoCoreError, ClientError) as error:
                print(error, file=sys.stderr)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["replica", bucket]:
            replica(Table(bucket))
        case ["print", bucket]:
            print(Table(bucket).read().decode(), end="")
        case _:
            sys.exit(__doc__)
