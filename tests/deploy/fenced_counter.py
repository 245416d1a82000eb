"""Storage for test_faults.py: a number behind a fence, as in docs/fencing.md. It accepts any value."""

import socketserver
import threading
import time
from contextlib import suppress
from dataclasses import dataclass


@dataclass
class Request:
    time: float
    writer: str
    token: int
    # None for a read.
    value: int | None
    is_accepted: bool


class FencedCounter(socketserver.ThreadingTCPServer):
    """Answers the lines `WRITER TOKEN read` and `WRITER TOKEN write VALUE` with its value, or with `refused`."""

    daemon_threads = True

    def __init__(self, host):
        super().__init__((host, 0), Connection)
        self.lock = threading.Lock()
        self.value = 0
        self.largest_token = 0
        self.requests = []

    def answer(self, writer, token, _verb, value=None):
        token, value = int(token), value and int(value)
        with self.lock:
            is_accepted = token >= self.largest_token
            self.requests.append(Request(time.monotonic(), writer, token, value, is_accepted))
            if not is_accepted:
                return "refused"
            self.largest_token = token
            self.value = value or self.value
            return self.value

    def writes(self):
        with self.lock:
            return [request for request in self.requests if request.is_accepted and request.value]

    def writers_after(self, token):
        """Who has written with a later lease than this one."""
        return {write.writer for write in self.writes() if write.token > token}


class Connection(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError):
            for line in self.rfile:
                self.wfile.write(f"{self.server.answer(*line.decode().split())}\n".encode())
