"""FastAPI under uvicorn, and the threads and greenlets of gunicorn: a lease ends with its request."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from conftest import LONG, PATIENCE, Agents, wait_for_waiters, wait_until, wait_until_free
from leasehold import Client

APPLICATIONS = Path(__file__).with_name("applications")


class Server:
    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address

    def get(self, path: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open("http://{}:{}{}".format(*self.address, path), timeout=PATIENCE) as answer:
            return answer.read().decode()

    def get_at_once(self, path: str, count: int) -> list[str]:
        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(self.get, [path] * count))

    def begin(self, path: str) -> socket.socket:
        """Sends a request. Closing the socket hangs up."""
        connection = socket.create_connection(self.address)
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: test\r\n\r\n".encode())
        return connection


@contextmanager
def serve(agents: Agents, command: str) -> Iterator[Server]:
    """Runs a Python module that listens on the descriptor `{}`."""
    environment = {**os.environ, "ADDRESSES": ",".join(agents.addresses)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [sys.executable, "-m", *command.format(listener.fileno()).split()]
        with subprocess.Popen(
            arguments, cwd=APPLICATIONS, env=environment, pass_fds=[listener.fileno()], start_new_session=True
        ) as process:
            try:
                yield Server(listener.getsockname())
            finally:
                os.killpg(process.pid, 9)


@pytest.fixture(scope="module")
def fastapi(agents: Agents) -> Iterator[Server]:
    with serve(agents, "uvicorn --fd {} fastapi_application:app") as server:
        yield server


@pytest.mark.parametrize("route", ["dependency", "async_dependency", "decorated", "async_decorated"])
def test_fastapi_requests_share_a_lock_object(fastapi: Server, client: Client, route: str) -> None:
    """A dependency is entered in one thread of a pool, and left in another."""
    assert fastapi.get_at_once(f"/{route}", 12) == ['"protected"'] * 12
    with pytest.raises(urllib.error.HTTPError) as failed:
        fastapi.get(f"/{route}?fail=true")
    with failed.value:
        assert failed.value.code == 418
    wait_until_free(client, "fastapi/shared")


def test_fastapi_client_that_hangs_up_ends_the_lease_or_the_wait(fastapi: Server, client: Client) -> None:
    name = "fastapi/stream"
    for _ in range(5):
        with fastapi.begin("/stream"):
            wait_until(lambda: client.holder(name))
            with fastapi.begin("/stream"):
                wait_for_waiters(client, name, 1)
            wait_for_waiters(client, name, 0)
        wait_until_free(client, name)


@pytest.mark.parametrize(
    "options",
    ["-k gthread --threads 8", "-k gevent", "-k gevent --preload -c python:connect_after_fork"],
    ids=["threads", "gevent", "gevent_preloaded"],
)
def test_one_gunicorn_worker_serves_while_requests_wait(
    agents: Agents, client: Client, name: str, options: str
) -> None:
    command = (
        f"gunicorn --bind fd://{{}} --timeout 0 --no-control-socket {options} wsgi_application:application"
    )
    with serve(agents, command) as server, ThreadPoolExecutor() as pool:
        with client.lock(name, ttl=LONG):
            waiting = pool.submit(server.get_at_once, f"/lock?{name}", 5)
            wait_for_waiters(client, name, 5)
            assert server.get(f"/lock?{name}/free") == "protected"
            if "gevent" in options:
                assert server.get(f"/timeout_while_waiting?{name}") == "timeout"
                assert server.get(f"/timeout_in_block?{name}/free") == "timeout"
        assert waiting.result() == ["protected"] * 5
        wait_until_free(client, name)
