"""An object in a real S3 server, as a store for `orders.py`. A proxy holds each request of a holder until its turn."""

import http.client
import os
import re
import secrets
import threading
from contextlib import closing, nullcontext, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from leasehold import FencedObject, StaleToken, Unavailable, UnknownEffect
from line_process import LineProcess
from object_users import DRIVER
from orders import FIRST_ENTRY, FIRST_TOKEN, NoAnswer, Refused

BUCKET = "orders"


def client_for(address):
    """The client repeats a request whose answer is lost, as the SDK's default does, but without a pause."""

    def pause_before_retry(attempts, caught_exception, **_):
        return 0 if caught_exception and attempts < 3 else None

    config = Config(retries={"total_max_attempts": 1})
    client = boto3.client("s3", endpoint_url=f"http://{address}", config=config)
    client.meta.events.register_first("needs-retry.s3", pause_before_retry)
    return client


class GateHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(NoAnswer, ConnectionError):
            super().handle()

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        # The other holder never uses the key of a probe, so its order doesn't matter.
        is_probe = not self.path.endswith(self.server.key)
        with nullcontext() if is_probe else self.server.holder.request(self.command, is_write=self.command == "PUT"):
            del self.headers["Expect"]
            # A server may close a connection after a refusal, which would add a fault that the search hasn't chosen.
            with closing(http.client.HTTPConnection(self.server.target)) as upstream:
                upstream.request(self.command, self.path, body or None, dict(self.headers))
                answer = upstream.getresponse()
                content = answer.read()

        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(content))
        self.end_headers()
        self.wfile.write(content)

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward


class Gate(ThreadingHTTPServer):
    """One holder's way to the server, in both languages."""

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), GateHandler)
        self.target = target
        self.address = f"127.0.0.1:{self.server_port}"
        self.client = client_for(self.address)
        self.driver = LineProcess(DRIVER)
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()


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
            gate.driver.kill()
            gate.client.close()
            gate.shutdown()
            gate.server_close()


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
        content = self.ask("open", "handle", f"http://{self.gate.address}", BUCKET, self.gate.key, self.token)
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
