"""Lists of peers that the program keeps current, and the settings for a LAN. `.ci/lan` tests mDNS itself."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import closing
from typing import Any

import leasehold
import pytest
from conftest import PATIENCE, QUIET, Program, free_addresses, wait_until
from leasehold import Agent, Peers, Rejected, Secret, Ticket


def test_agent_and_client_find_the_cluster_when_their_hints_get_its_address() -> None:
    (one, two, dead), hints = free_addresses(3), Peers.hints()
    with (
        closing(Agent("first", listen=one, cluster_name="chat", peers=Peers.hints())) as first,
        closing(Agent("second", listen=two, cluster_name="chat", peers=[hints, Peers.hints(dead)])) as second,
    ):
        with pytest.raises(leasehold.Unavailable, match="the list of peers is empty"):
            leasehold.connect(cluster_name="chat", peers=hints, connect_within=0.5)
        cluster = first.init(holders_gone=True)
        wait_until(lambda: dead in (second.waiting_for() or ""))
        hints.set([one])
        second.ready(PATIENCE)
        with pytest.raises(leasehold.AlreadyFormed, match=cluster):
            leasehold.init(cluster_name="chat", peers=hints, connect_within=PATIENCE)
        with (
            leasehold.connect(cluster_name="chat", peers=hints, connect_within=PATIENCE) as client,
            client.lock("x") as lease,
        ):
            assert second.is_current("x", lease.token)


def test_only_a_complete_list_forms_a_cluster_by_itself() -> None:
    (address,) = free_addresses(1)
    settings: dict[str, Any] = {"listen": address, "cluster_name": "chat", "expect": 1, "ttl_max": 2}
    with pytest.raises(Rejected, match="only hints"):
        Agent(peers=Peers.hints(address), **settings)
    peers = Peers.complete([address, ""])
    with closing(Agent(peers=peers, **settings)) as agent:
        wait_until(lambda: "is not an address" in (agent.waiting_for() or ""))
        peers.set(f"peer-{number}" for number in itertools.count())
        wait_until(lambda: "more than 500" in (agent.waiting_for() or ""))
        peers.set(f"{address},,{address}")
        wait_until(lambda: "is not an address" in (agent.waiting_for() or ""))
        peers.set(address)
        agent.ready(PATIENCE)


def test_malformed_hint_is_left_out_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    hints = Peers.hints()
    with closing(Agent(listen=free_addresses(1)[0], cluster_name="chat", peers=hints)):
        hints.set(["no address"])
        wait_until(lambda: "a part of the list of peers is left out" in caplog.text)


def test_wrong_list_is_refused_with_the_remedy() -> None:
    with pytest.raises(TypeError, match=r"Peers\.hints"):
        Peers(["127.0.0.1:1"])
    for wrong in ("127.0.0.1:1", ["127.0.0.1:1"], 7):
        with pytest.raises(TypeError, match=r"Peers\.hints"):
            leasehold.connect(cluster_name="chat", peers=wrong)
    with pytest.raises(TypeError, match="not tuple"):
        Peers.hints([("127.0.0.1", 1)])
    with pytest.raises(Rejected, match="a secret was given as an address"):
        Peers.hints([Secret.generate().reveal()])
    with pytest.raises(Rejected, match="cluster name"):
        leasehold.connect(peers=Peers.hints())


def test_forked_child_has_its_own_copy_of_a_list(run: Callable[..., Program]) -> None:
    code = f"""
        peers = leasehold.Peers.hints()
        agent = leasehold.Agent(listen={free_addresses(1)[0]!r}, cluster_name="chat", peers=peers)
        agent.init(holders_gone=True)
        peers.set(agent.members()[0].address)
        if os.fork() == 0:
            print(leasehold.connect(cluster_name="chat", peers=peers).lock("child").acquire().owned(), flush=True)
            peers.set([])
            sys.exit()
        os.wait()
        print(leasehold.connect(cluster_name="chat", peers=peers).lock("parent").acquire().owned(), flush=True)
    """
    program = run(code, first=QUIET)
    assert [program.line(), program.line(), program.end()] == ["True", "True", (0, "")]


def test_lan_needs_tls_and_per_host_refuses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    for call in (Agent, leasehold.connect, leasehold.init):
        with pytest.raises(Rejected, match="the LAN needs TLS"):
            call(lan=True)
    monkeypatch.setenv("LEASEHOLD_LAN", "true")
    for call in (Agent.from_env, leasehold.Client.from_env):
        with pytest.raises(Rejected, match="the LAN needs TLS"):
            call()
    with pytest.raises(Rejected, match="(?s)LEASEHOLD_LAN can't be used.*agent --lan"):
        leasehold.per_host()
    with pytest.raises(leasehold.Unavailable):
        leasehold.Client.from_env(free_addresses(1), connect_within=0.1)
    monkeypatch.setenv("LEASEHOLD_CONNECT", free_addresses(1)[0])
    with pytest.raises(Rejected, match="LEASEHOLD_LAN can't be used: LEASEHOLD_CONNECT"):
        leasehold.Client.from_env()


def test_ticket_says_whether_its_client_uses_the_lan() -> None:
    for lan in (False, True):
        ticket = Ticket(Secret.generate().ticket("backup", agents="127.0.0.1:1", lan=lan).reveal())
        assert (ticket.lan, ticket.agents) == (lan, ["127.0.0.1:1"])
