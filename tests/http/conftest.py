"""An agent with a port for HTTP, for the tests with other people's programs. `.ci/http` runs them."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import pytest

TIMEOUT_S = 60


def tool(name: str) -> str:
    path = shutil.which(name)
    assert path, f"{name} is not installed; .ci/http installs it"
    return path


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


@contextmanager
def program(*args: str | Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(args, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@dataclass
class Agent:
    http: str
    token: str

    def acquire(self, name: str, holder: str = "ada") -> None:
        body = {"name": name, "agent": holder, "lease_id": str(uuid.uuid4()), "ttl_ms": 600_000}
        connection = HTTPConnection(self.http, timeout=TIMEOUT_S)
        connection.request("POST", "/v1/acquire", json.dumps(body), {"Authorization": f"Bearer {self.token}"})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        connection.close()


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    address, http, token = free_address(), free_address(), secrets.token_hex(16)
    (tmp_path / "token").write_text(token)
    with program(
        os.environ["LEASEHOLD_PROGRAM"], "agent", "--name", "a", "--listen", address, "--founder", address,
        "--data-dir", tmp_path / "data", "--memory-ttl-max", "1ms",
        "--http", http, "--http-token-file", tmp_path / "token",
    ) as process:  # fmt: skip
        assert process.stdout and process.stdout.readline().startswith("ready ")
        yield Agent(http, token)
