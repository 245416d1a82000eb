"""`Agent.serve_http`: probes, metrics and leases, with the rules of `leasehold agent --http`."""

from __future__ import annotations

import http.client
import json
import socket
import uuid
from collections.abc import Callable
from contextlib import closing
from typing import Any

import leasehold
import pytest
from conftest import PATIENCE, QUIET, Program, free_addresses, wait_until

TOKEN = "0123456789abcdef0123456789abcdef"


def start_agent(name: str, **settings: Any) -> leasehold.Agent:
    return leasehold.Agent(name, discover=free_addresses(1), expect=1, ttl_max=2, **settings)


def ask(address: str, path: str, body: object = None, **headers: str) -> tuple[int, str]:
    with closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as connection:
        connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def is_open(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def test_port_has_the_earlier_metrics_and_closes_with_the_agent() -> None:
    (address,) = free_addresses(1)
    with start_agent("monitored") as agent:
        agent.lock("orders").acquire().release()
        assert agent.serve_http(address, danger_open_reads=True) == address

        assert [ask(address, path)[0] for path in ("/livez", "/readyz", "/", "/v1/leases")] == [200] * 4
        _, metrics = ask(address, "/metrics")
        assert 'leasehold_leader{agent="monitored"} 1\n' in metrics
        assert 'leasehold_acquire_seconds_bucket{outcome="granted",le="0.5"}' in metrics
        assert metrics.count("# HELP ") == metrics.count("# TYPE ")

    assert not is_open(address)
    with pytest.raises(leasehold.Rejected, match="closed"):
        agent.serve_http(address)


def test_waiting_agent_is_alive_but_not_ready() -> None:
    with closing(leasehold.Agent(discover=free_addresses(3), expect=3)) as agent:
        address = agent.serve_http("127.0.0.1:0")
        assert [ask(address, path)[0] for path in ("/livez", "/readyz")] == [200, 503]


def test_agent_beside_replicas_without_agents_allows_a_rollout() -> None:
    with closing(leasehold.Agent(discover=free_addresses(3), expect=3)) as agent:
        address = agent.serve_http("127.0.0.1:0")
        wait_until(agent.allows_rollout)
        assert [ask(address, path)[0] for path in ("/readyz?rollout", "/readyz", "/readyz?other")] == [200, 503, 503]


def test_change_needs_the_bearer_token() -> None:
    acquire = {"name": "orders", "agent": "curl", "lease_id": uuid.uuid4().hex}
    with start_agent("guarded") as agent:
        assert ask(agent.serve_http("127.0.0.1:0"), "/v1/acquire", acquire)[0] == 401

        address = agent.serve_http("127.0.0.1:0", token=f"{TOKEN}\n")
        assert ask(address, "/metrics", Host="rebound.example")[0] == 403
        assert ask(address, "/v1/acquire", acquire)[0] == 401
        assert ask(address, "/v1/acquire", acquire, Authorization=f"Bearer {TOKEN}")[0] == 200


def test_read_needs_the_bearer_token_unless_reads_are_opened() -> None:
    with start_agent("closed") as agent:
        assert ask(agent.serve_http("127.0.0.1:0"), "/v1/leases")[0] == 401
        assert ask(agent.serve_http("127.0.0.1:0", danger_open_reads=True), "/v1/leases")[0] == 200

        address = agent.serve_http("127.0.0.1:0", token=TOKEN)
        assert [ask(address, path)[0] for path in ("/v1/leases", "/metrics")] == [401, 200]
        assert ask(address, "/v1/leases", Authorization=f"Bearer {TOKEN}")[0] == 200


def test_unsafe_or_wrong_settings_are_refused() -> None:
    with start_agent("refusing") as agent:
        for address, settings, cause in [
            ("0.0.0.0:0", {"token": TOKEN}, "no certificates and no secret"),
            ("0.0.0.0:0", {"danger_plaintext": True}, "needs a token"),
            ("127.0.0.1:0", {"token": "short"}, "only 5 characters"),
            ("127.0.0.1:0", {"token": ""}, "is empty"),
            ("127.0.0.1", {}, "can't listen"),
            (agent.serve_http("127.0.0.1:0"), {}, "can't listen"),
        ]:
            with pytest.raises(leasehold.Rejected, match=cause):
                agent.serve_http(address, **settings)
        with pytest.raises(TypeError, match="127.0.0.1:7180"):
            agent.serve_http(7180)


def test_variable_without_effect_gets_a_warning_and_opens_no_port(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (address,) = free_addresses(1)
    variables = {"HTTP": address, "HTTP_TOKEN_FILE": "token", "LOG_FORMAT": "json", "CONFIG": "agent.toml"}
    for variable, value in variables.items():
        monkeypatch.setenv(f"LEASEHOLD_{variable}", value)

    with leasehold.Agent.from_env(discover=free_addresses(1), expect=1, ttl_max=2):
        assert not is_open(address)
    assert [caplog.text.count(f"LEASEHOLD_{variable} has no effect") for variable in variables] == [1] * 4
    assert "serve_http" in caplog.text


def test_forked_child_has_neither_the_port_nor_the_metrics_of_its_parent(run: Callable[..., Program]) -> None:
    parent, child, parent_http = free_addresses(3)
    program = run(
        f"""
        agent = leasehold.Agent("parent", discover={parent!r}, expect=1, ttl_max=2)
        agent.serve_http({parent_http!r})
        agent.ready()
        if os.fork() == 0:
            with leasehold.Agent("child", discover={child!r}, expect=1, ttl_max=2) as own:
                os.write(1, own.serve_http("127.0.0.1:0").encode() + b"\\n")
                sys.stdin.read()
        else:
            agent.close()
            os.write(1, b"closed\\n")
            os.wait()
        """,
        first=QUIET,
    )
    child_http, _closed = sorted([program.line(), program.line()])

    _, metrics = ask(child_http, "/metrics")
    assert 'leasehold_leader{agent="child"} 1' in metrics and "parent" not in metrics
    assert not is_open(parent_http)
    assert program.end() == (0, "")
