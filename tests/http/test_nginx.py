"""An agent behind nginx, which has no other settings than those in the manual."""

from __future__ import annotations

import json
import re
import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest
from conftest import TIMEOUT_S, tool
from http_agent import HttpAgent
from loopback_cluster import free_addresses
from processes import Process, wait_for


@pytest.fixture
def nginx(agent: HttpAgent, tmp_path: Path) -> str:
    (address,) = free_addresses(1)
    # The default folders need root.
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    manual = (Path(__file__).parents[2] / "docs/http.md").read_text()
    locations = " ".join(re.findall(r"^location .*", manual, re.M)).replace("http://127.0.0.1:7180", agent.url)
    (tmp_path / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; events {}"
        f"http {{ access_log off; {folders} server {{ listen {address}; {locations} }} }}"
    )
    command = [tool("nginx"), "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]
    server = Process(agent.cluster.stack, tmp_path / "nginx", *command)

    def is_listening() -> bool:
        server.assert_running()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(address.split(":")[1]))) == 0

    wait_for("nginx", is_listening)
    return address


@contextmanager
def watch(address: str, headers: dict[str, str]) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/v1/watch?prefix=orders", headers=headers)
        with connection.getresponse() as answer:
            assert answer.status == 200
            yield answer


def next_block(stream: HTTPResponse) -> dict[str, str]:
    """The fields up to the next empty line. Comments keep the connection open, and don't count."""
    fields: dict[str, str] = {}
    deadline = time.monotonic() + TIMEOUT_S
    while (line := stream.readline().decode()) != "\n" or not fields:
        assert line and time.monotonic() < deadline, "no event has arrived"
        name, _, value = line.rstrip("\n").partition(": ")
        if not line.startswith((":", "\n")):
            fields[name] = value
    return fields


def test_event_arrives_while_the_watch_is_open(agent: HttpAgent, nginx: str) -> None:
    with watch(nginx, agent.http.headers) as stream:
        assert next_block(stream).keys() == {"id"}
        agent.acquire("ada", name="orders/eu")
        assert json.loads(next_block(stream)["data"])["name"] == "orders/eu"


def test_watch_that_is_cut_before_its_first_event_misses_nothing(agent: HttpAgent, nginx: str) -> None:
    with watch(nginx, agent.http.headers) as stream:
        start = next_block(stream)
    agent.acquire("ada", name="orders/eu")
    with watch(nginx, agent.http.headers | {"Last-Event-ID": start["id"]}) as stream:
        assert next_block(stream) == start
        event = json.loads(next_block(stream)["data"])
    assert (event["event"], event["name"]) == ("granted", "orders/eu")


@pytest.mark.parametrize(("path", "status"), [("/", 401), ("/v1/leases", 401), ("/metrics", 403), ("/readyz", 200)])
def test_caller_without_the_bearer_token_gets_only_the_probes(nginx: str, path: str, status: int) -> None:
    with closing(HTTPConnection(nginx, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        assert connection.getresponse().status == status
