"""Identical replicas: they form a cluster, and hand their votes over when they end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, Program, connect, free_addresses, wait_until, with_short_timeout
from leasehold import Agent, Client, Secret

Run = Callable[..., Program]


def voters(agent: Agent) -> list[str]:
    return [member.agent for member in agent.members() if member.role != "learner"]


def test_replicas_need_no_name_and_no_address() -> None:
    addresses, secret = free_addresses(3), Secret.generate()
    with ExitStack() as stack:

        def replica() -> Agent:
            agent = Agent(discover=addresses, expect=3, ttl_max=2, secret=secret)
            stack.callback(agent.close)
            return agent

        first, second = replica(), replica()
        wait_until(lambda: addresses[2] in (first.waiting_for() or ""))
        with pytest.raises(TimeoutError, match="(?s)the agent is not ready: .*" + addresses[2]):
            first.ready(0.01)
        agents = [first, second, replica()]
        for agent in agents:
            agent.ready(PATIENCE)
        assert first.waiting_for() is None
        assert len({agent.name for agent in agents}) == 3
        assert sorted(member.address for member in first.members()) == sorted(addresses)
        with pytest.raises(leasehold.Rejected, match="ttl"):
            first.lock("x", ttl=3).acquire()


@pytest.mark.parametrize("caller", ["agent", "operator", "agent in asyncio", "operator in asyncio"])
def test_init_forms_a_cluster_once(caller: str) -> None:
    addresses, secret = free_addresses(1), Secret.generate()
    # Without `holders_gone`, the first lease would come after ten minutes.
    agent = Agent(discover=addresses, secret=secret, ttl_max=LONG)
    operator = {"secret": secret, "connect_within": PATIENCE, "holders_gone": True}
    init = {
        "agent": lambda: agent.init(holders_gone=True),
        "operator": lambda: leasehold.init(addresses, **operator),
        "agent in asyncio": lambda: asyncio.run(agent.ainit(holders_gone=True)),
        "operator in asyncio": lambda: asyncio.run(leasehold.ainit(addresses, **operator)),
    }[caller]
    wait_until(lambda: "init" in (agent.waiting_for() or ""))
    cluster = init()
    with agent, agent.lock("x", ttl=LONG), pytest.raises(leasehold.AlreadyFormed, match=cluster):
        init()


ENDS = {
    "global": "agent = start(); wait()",
    "local variable": "def main(): agent = start(); wait()\nmain()",
    "exception": "agent = start(); wait(); sys.excepthook = lambda *_: None; 1 / 0",
    "SIGTERM": "agent = start(); wait(); os.kill(os.getpid(), signal.SIGTERM); time.sleep(600)",
}


@pytest.fixture
def addresses() -> list[str]:
    return free_addresses(3)


@pytest.fixture
def survivor(addresses: list[str]) -> Iterator[Agent]:
    """One of two agents in a cluster. The third address is free."""
    settings = {"discover": addresses, "ttl_max": LONG}
    with closing(Agent(**settings)) as first, closing(Agent(**settings)) as second:
        with closing(Agent(**settings, learner_only=True)) as third:
            first.init(holders_gone=True)
            for agent in (first, second, third):
                agent.ready(PATIENCE)
        yield first


@pytest.mark.parametrize("end", ENDS)
def test_process_that_ends_hands_its_vote_over(run: Run, addresses: list[str], survivor: Agent, end: str) -> None:
    program = run(f"""
import atexit
atexit.register(os._exit, 7)  # After the package's own function. It leaves no time for work in the background.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
start = lambda: leasehold.Agent("third", discover={addresses!r}, ttl_max={LONG})
wait = sys.stdin.read
{ENDS[end]}
""", QUIET)
    with survivor.lock("x", ttl=LONG) as lease:
        wait_until(lambda: len(voters(survivor)) == 3)
        assert program.end() == (7, "")
        assert "third" not in voters(survivor)
        lease.extend()


def test_process_that_ends_at_any_moment_of_its_start_keeps_no_vote(
    run: Run, addresses: list[str], survivor: Agent
) -> None:
    for delay in (0, 0.02, 0.1, 0.5):
        program = run(f"""
            signal.signal(signal.SIGTERM, lambda *_: sys.exit())
            threading.Timer({delay}, os.kill, (os.getpid(), signal.SIGTERM)).start()
            agent = leasehold.Agent("third", discover={addresses!r})
            agent.ready()
            while True: time.sleep(0.01)
        """, QUIET)
        assert program.end() == (0, "")
        assert "third" not in voters(survivor)


def test_agent_with_data_leaves_on_stop(tmp_path: Path) -> None:
    first, second = free_addresses(2)
    fast = {"danger_holders_gone": True}
    with Agent("a", listen=first, founders=first, data_dir=tmp_path / "a", **fast) as agent:
        with Agent("b", listen=second, join=first, data_dir=tmp_path / "b", leave_on_stop=True, learner_only=True):
            assert len(agent.members()) == 2
        assert [member.agent for member in agent.members()] == ["a"]


def test_settings_come_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (address,), secret = free_addresses(1), Secret.generate()
    variables = {"DISCOVER": address, "EXPECT": "1", "TTL_MAX": "2s", "SECRET": secret.reveal(), "AGENT_NAME": "a"}
    variables |= {"DATA_DIR": str(tmp_path / "data"), "DISCOVR": "x", "LEARNER_ONLY": "true"}
    for variable, value in variables.items():
        monkeypatch.setenv(f"LEASEHOLD_{variable}", value)
    with Agent.from_env(learner_only=False, start_within=PATIENCE) as agent:
        assert agent.name == "a" and any((tmp_path / "data").iterdir())
        (warning,) = (record.message for record in caplog.records if "LEASEHOLD_DISCOVR" in record.message)
        assert "LEASEHOLD_DISCOVER" in warning
        caplog.clear()
        with Client.from_env(name="web", connect_within=PATIENCE) as client, client.lock("x") as lease:
            assert agent.holder("x").agent == "web" and lease.ttl == 2
        assert "LEASEHOLD_DISCOVR" in caplog.text
        with pytest.raises(leasehold.Rejected):
            leasehold.connect()  # Only `from_env` reads the environment.
        connect(address, secret=secret).close()

        monkeypatch.delenv("LEASEHOLD_SECRET")
        monkeypatch.delenv("LEASEHOLD_DISCOVER")
        monkeypatch.setenv("LEASEHOLD_TICKET", secret.ticket("backup", agents=address).reveal())
        with asyncio.run(Client.afrom_env(connect_within=PATIENCE)) as client:
            assert client.name == "backup"


def test_wrong_settings_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    (address,) = free_addresses(1)
    with pytest.raises(leasehold.Rejected, match="discover"):
        Agent(listen=address, founders=address, discover=address)
    with pytest.raises(TypeError, match="expekt"):
        Agent.from_env(expekt=3)
    with pytest.raises(leasehold.Rejected):
        Client.from_env()
    monkeypatch.setenv("LEASEHOLD_EXPECT", "three")
    with pytest.raises(leasehold.Rejected, match="LEASEHOLD_EXPECT"):
        Agent.from_env(discover=address)


def test_forked_child_does_not_keep_the_default_port(run: Run) -> None:
    program = run(f"""
        start = lambda: leasehold.Agent(discover={free_addresses(1)!r})
        agent = start()
        (reader, writer), (forked, has_forked) = os.pipe(), os.pipe()
        if os.fork() == 0:
            os.close(writer)
            os.write(has_forked, b"x")
            os.read(reader, 1)  # Until the parent ends.
            os._exit(0)
        os.read(forked, 1)
        agent.close()
        start().close()
    """, QUIET)
    assert program.end() == (0, "")


def test_cluster_name_keeps_clients_of_another_deployment_out() -> None:
    addresses, secret = free_addresses(1), Secret.generate()
    with closing(Agent(discover=addresses, secret=secret, cluster_name="app")) as agent:
        agent.init(holders_gone=True)
        ticket = secret.ticket("job", agents=addresses, cluster_name="app")
        assert leasehold.Ticket(ticket.reveal()).cluster_name == "app"
        connect([], ticket=ticket).close()

        def is_refused_by_name(timeout: float) -> None:
            with pytest.raises(leasehold.Unavailable) as refused:
                leasehold.connect(addresses, secret=secret, cluster_name="test", connect_within=timeout)
            if 'has the cluster name "app"' not in str(refused.value):
                raise refused.value

        with_short_timeout(is_refused_by_name)


def test_agent_whose_disk_has_failed_says_so(tmp_path: Path) -> None:
    """A limit on the size of files stands in for a full disk."""
    code = f"""{QUIET}
import asyncio, resource, leasehold, pytest
agent = leasehold.Agent(discover={free_addresses(1)!r}, data_dir={str(tmp_path)!r})
agent.init(holders_gone=True)
agent.ready()
assert agent.stopped(0) is None and agent.stopped(0.05) is None
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
with pytest.raises(leasehold.Error):
    agent.lock("x", blocking_timeout=0.1).__enter__()
assert agent.stopped() == agent.stopped(0) == asyncio.run(agent.astopped())
with pytest.raises(leasehold.Rejected, match="(?s)has stopped: its storage failed.*{tmp_path.name}"):
    agent.ready()
print(agent.stopped(0))
"""
    program = Program("-c", code)
    assert "storage failed" in program.line()
    assert program.end()[0] == 0
