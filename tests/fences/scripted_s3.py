"""A proxy before a real S3 server. A test decides what happens to each request, and may change its headers."""

from __future__ import annotations

import http.client
import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials


def metadata_in(headers: Message) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower().startswith("x-amz-meta-")}


@dataclass
class Answer:
    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Request:
    server: str
    method: str
    path: str
    conditions: dict[str, str]
    metadata: dict[str, str]
    body: bytes

    def forward(self, before_last_byte: Callable[[], object] = lambda: None) -> Answer:
        signed = AWSRequest(self.method, f"http://{self.server}{self.path}", self.conditions | self.metadata, self.body)
        credentials = Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
        S3SigV4Auth(credentials, "s3", "us-east-1").add_auth(signed)

        # A new connection, because a server may close one after a refusal, which no test has chosen as a fault.
        with closing(http.client.HTTPConnection(self.server)) as connection:
            headers = {**signed.headers, "Content-Length": str(len(self.body))}
            connection.request(self.method, self.path, self.body[:-1], headers)
            before_last_byte()
            # A server may refuse the request without reading its body.
            with suppress(ConnectionError):
                connection.send(self.body[-1:])

            answer = connection.getresponse()
            kept = {name: answer.headers[name] for name in ("ETag", "Last-Modified") if name in answer.headers}
            return Answer(answer.status, answer.read(), kept | metadata_in(answer.headers))


Step = Callable[[Request], Answer | None]
"""Handles one request. Without an answer, the connection is closed."""


class ScriptedS3(ThreadingHTTPServer):
    def __init__(self, server: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream = server
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []
        self.steps: deque[Step] = deque()
        """For the next requests that are no part of a probe."""
        self.default: Step = Request.forward
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ScriptedS3

    def handle(self) -> None:
        # A test may kill a client.
        with suppress(ConnectionError):
            super().handle()

    def relay(self) -> None:
        # Content-MD5 is for the POST with which object_store deletes.
        names = [name for name in ("If-Match", "If-None-Match", "Content-MD5") if name in self.headers]
        conditions = {name: self.headers[name] for name in names}
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.server.upstream, self.command, self.path, conditions, metadata_in(self.headers), body)
        self.server.requests.append(request)

        is_probe = b".leasehold-probe-" in self.path.encode() + body
        step = self.server.steps.popleft() if self.server.steps and not is_probe else self.server.default
        answer = step(request)
        if answer is None:
            self.close_connection = True
            return

        self.send_response_only(answer.status)
        for name, value in {**answer.headers, "Content-Length": str(len(answer.body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(answer.body)

    do_GET = do_PUT = do_POST = do_DELETE = relay
