"""An object in a real S3 server, as a store for `orders.py`. A proxy holds each request of a holder until its turn."""

import os
import re
import secrets
from contextlib import suppress

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from leasehold import FencedObject, StaleToken, Unavailable, UnknownEffect
from line_process import LineProcess
from object_users import DRIVER
from orders import FIRST_ENTRY, FIRST_TOKEN, NoAnswer, Refused
from scripted_s3 import ScriptedS3

BUCKET = "orders"


def client_for(url):
    """The client repeats a request whose answer is lost, as the SDK's default does, but without a pause."""

    def pause_before_retry(attempts, caught_exception, **_):
        return 0 if caught_exception and attempts < 3 else None

    config = Config(retries={"total_max_attempts": 1})
    client = boto3.client("s3", endpoint_url=url, config=config)
    client.meta.events.register_first("needs-retry.s3", pause_before_retry)
    return client


class Gate:
    """One holder's way to the server, in both languages."""

    def __init__(self, server):
        self.proxy = ScriptedS3(server)
        self.proxy.default = self.forward_in_turn
        self.client = client_for(self.proxy.url)
        self.driver = LineProcess(DRIVER)

    def forward_in_turn(self, request):
        # The other holder never uses the key of a probe, so its order doesn't matter.
        if not request.path.endswith(self.key):
            return request.forward()
        try:
            with self.holder.request(request.method, is_write=request.method == "PUT"):
                return request.forward()
        except NoAnswer:
            return None

    def close(self):
        self.driver.kill()
        self.client.close()
        self.proxy.close()


class S3Store:
    def __init__(self, server, *, old, new, exists=True):
        address = os.environ[f"LEASEHOLD_{server}"]
        self.sessions = {"old": old, "new": new}
        self.exists = exists
        self.gates = {name: Gate(address) for name in self.sessions}
        self.client = boto3.client("s3", endpoint_url=f"http://{address}")
        errors = self.client.exceptions
        with suppress(errors.BucketAlreadyOwnedByYou, errors.BucketAlreadyExists):
            self.client.create_bucket(Bucket=BUCKET)
        self.first_object = old.first_object(self.client)

    def create_resource(self):
        self.key = secrets.token_hex(8)
        if self.exists:
            self.client.put_object(Bucket=BUCKET, Key=self.key, **self.first_object)

    def observe(self):
        try:
            found = self.client.get_object(Bucket=BUCKET, Key=self.key)
        except self.client.exceptions.NoSuchKey:
            return 0, []
        return self.sessions["old"].decode(found)

    def session(self, holder):
        gate = self.gates[holder.name]
        gate.holder = holder
        gate.key = self.key
        return self.sessions[holder.name](gate)

    def close(self):
        for gate in self.gates.values():
            gate.close()


class Session:
    def __init__(self, gate):
        self.gate = gate
        self.token = gate.holder.token

    @staticmethod
    def first_object(client):
        key = secrets.token_hex(8)
        FencedObject.open(client, BUCKET, key, FIRST_TOKEN).write(FIRST_ENTRY.encode())
        return {"Body": client.get_object(Bucket=BUCKET, Key=key)["Body"].read()}

    @staticmethod
    def decode(found):
        header, content = found["Body"].read().decode().split("\n", 1)
        return int(re.search(r" token=(\d+) ", header)[1]), content.split()

    def close(self):
        """The gate lets no request of a dead holder through."""


class InPython(Session):
    def send_token_and_read(self):
        self.handle = self.call(FencedObject.open, self.gate.client, BUCKET, self.gate.key, self.token)
        return (self.handle.content or b"").decode().split()

    def write(self, entries):
        self.call(self.handle.write, " ".join(entries).encode())

    def call(self, function, *arguments):
        try:
            return function(*arguments)
        except StaleToken as error:
            raise Refused from error
        except (Unavailable, UnknownEffect) as error:
            raise NoAnswer from error


class InRust(Session):
    def send_token_and_read(self):
        content = self.ask("open", "handle", self.gate.proxy.url, BUCKET, self.gate.key, self.token)
        return [] if content == "none" else bytes.fromhex(content).decode().split()

    def write(self, entries):
        self.ask("write", "handle", " ".join(entries).encode().hex())

    def ask(self, *words):
        kind, _, text = self.gate.driver.ask(*words).partition(" ")
        if kind == "stale":
            raise Refused(text)
        if kind in ("unavailable", "unknown"):
            raise NoAnswer(text)
        assert kind == "ok", text
        return text


class TokenInMetadata(Session):
    """The recipe of release 0.1.4, which the test must catch."""

    @staticmethod
    def first_object(_client):
        return {"Body": FIRST_ENTRY, "Metadata": {"token": str(FIRST_TOKEN)}}

    @staticmethod
    def decode(found):
        (token,) = found["Metadata"].values()
        return int(token), found["Body"].read().decode().split()

    def send_token_and_read(self):
        return self.write(None)

    def write(self, entries):
        """Without entries, it writes back what it has just read, which is the best use of the recipe."""
        place = {"Bucket": BUCKET, "Key": self.gate.key}
        while True:
            try:
                found = self.gate.client.get_object(**place)
                largest, stored = self.decode(found)
                if largest > self.token:
                    raise Refused
                written = {"Body": " ".join(entries or stored), "Metadata": {"token": str(self.token)}}
                self.gate.client.put_object(**place, **written, IfMatch=found["ETag"])
                return stored
            except BotoCoreError as error:
                raise NoAnswer from error
            except ClientError as error:
                if error.response["Error"]["Code"] != "PreconditionFailed":
                    raise
