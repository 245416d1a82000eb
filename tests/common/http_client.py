"""JSON over HTTP, to a server on the loopback interface of a namespace or of this machine."""

import http.client
import json
import socket
import threading
from typing import Any

from network import Namespace

ANSWER_SECONDS = 60


class HttpClient:
    """Each thread keeps one connection."""

    def __init__(self, host: Namespace | None, port: int, token: str | None = None) -> None:
        self.host, self.port = host, port
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.own = threading.local()
        self.connections: list[http.client.HTTPConnection] = []

    def close(self) -> None:
        for connection in self.connections:
            connection.close()

    def request(self, path: str, body: object = None) -> tuple[int, Any]:
        """The status and the answer. The status is 0 if there was none. With a body, it is a POST."""
        error: object = None
        # The server may have closed an idle connection.
        for _ in range(2):
            try:
                return self.send(path, body)
            except (OSError, http.client.HTTPException) as failure:
                error = failure
                self.own.connection.close()
                del self.own.connection
        return 0, str(error)

    def send(self, path: str, body: object) -> tuple[int, Any]:
        if not hasattr(self.own, "connection"):
            connection = self.own.connection = http.client.HTTPConnection("127.0.0.1", self.port)
            self.connections.append(connection)
            # It would connect outside of the host.
            connection.auto_open = 0
            connection.sock = self.host.socket() if self.host else socket.socket()
            connection.sock.settimeout(ANSWER_SECONDS)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sock.connect(("127.0.0.1", self.port))
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        self.own.connection.request(method, path, content, self.headers)
        answer = self.own.connection.getresponse()
        text = answer.read().decode()
        return answer.status, json.loads(text) if "json" in answer.getheader("Content-Type", "") else text
