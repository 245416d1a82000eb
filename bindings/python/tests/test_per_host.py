"""The worker processes of a server share the agent of their host."""

from __future__ import annotations

import asyncio
import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, Program, free_addresses, wait_until
from leasehold import Agent, Client, Secret
from test_readme import block_with

WORKER = QUIET + "import leasehold, sys; c = leasehold.per_host(); print(c.name, flush=True); sys.stdin.read()"


class Fleet:
    """The variables of a fleet with three addresses. This host's agent gets the first one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.addresses, self.secret = free_addresses(3), Secret.generate()
        monkeypatch.setenv("LEASEHOLD_SECRET", self.secret.reveal())
        monkeypatch.setenv("LEASEHOLD_DISCOVER", ",".join(self.addresses))
        monkeypatch.setenv("LEASEHOLD_AGENT_NAME", "host")
        monkeypatch.setenv("LEASEHOLD_TTL_MAX", f"{LONG}s")

    def agents(self) -> list[int]:
        """The processes that `per_host` has started for this test."""
        variable, found = f"LEASEHOLD_SECRET={self.secret.reveal()}".encode(), []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_agent = b"host-agent" in (process / "cmdline").read_bytes().split(b"\0")
                if is_agent and variable in (process / "environ").read_bytes().split(b"\0"):
                    found.append(int(process.name))
        return found

    def init(self) -> None:
        """Forms a cluster of this host alone. The other addresses must answer meanwhile."""
        with self.other_host(1, learner_only=True) as one, self.other_host(2, learner_only=True) as two:
            leasehold.init(self.addresses[0], secret=self.secret, holders_gone=True, connect_within=PATIENCE)
            one.ready(PATIENCE)
            two.ready(PATIENCE)

    def other_host(self, number: int, learner_only: bool = False) -> closing[Agent]:
        settings = {"discover": self.addresses, "secret": self.secret, "ttl_max": LONG, "learner_only": learner_only}
        return closing(Agent(f"other-{number}", listen=self.addresses[number], **settings))


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    fleet = Fleet(monkeypatch)
    yield fleet
    for agent in fleet.agents():
        with suppress(ProcessLookupError):
            os.kill(agent, signal.SIGKILL)


def voters(cluster: Agent | Client) -> set[str]:
    with suppress(leasehold.Unavailable):
        return {member.agent for member in cluster.members() if member.role != "learner"}
    return set()


def leave_the_vote_to_another_host(fleet: Fleet, stack: ExitStack) -> Agent:
    """Forms a cluster of two, and ends this host's last worker. Returns the other agent, now the only voter."""
    with leasehold.per_host():
        fleet.init()
        other = stack.enter_context(fleet.other_host(1))
        other.ready()
    assert voters(other) == {"other-1"}
    return other


def test_workers_share_one_agent_that_outlives_them_and_need_no_cluster_to_start(fleet: Fleet) -> None:
    workers = [Program("-c", WORKER) for _ in range(3)]
    assert len({worker.line() for worker in workers}) == 3
    wait_until(lambda: len(fleet.agents()) == 1)
    agents = fleet.agents()
    with asyncio.run(leasehold.aper_host(name="early")) as client:
        with pytest.raises(leasehold.Unavailable):
            client.lock("x", blocking_timeout=0.01).__enter__()
        fleet.init()
        with client.lock("x", ttl=LONG) as lease:
            workers[0].kill()
            assert [worker.end() for worker in workers[1:]] == [(0, "")] * 2
            lease.extend()
    with leasehold.per_host() as client, client.lock("x") as later:
        assert later.token == math.nextafter(lease.token, math.inf) and fleet.agents() == agents


def test_lease_survives_the_agent_and_the_last_worker_takes_the_vote_along(fleet: Fleet) -> None:
    with ExitStack() as stack:
        client = stack.enter_context(leasehold.per_host())
        fleet.init()
        other, _ = (stack.enter_context(fleet.other_host(number)) for number in (1, 2))
        wait_until(lambda: len(voters(other)) == 3)
        lease = client.lock("x", ttl=LONG).acquire()
        [before] = [member.node for member in other.members() if member.agent == "host"]

        os.kill(fleet.agents()[0], signal.SIGKILL)
        wait_until(lambda: before not in [member.node for member in other.members()] and len(voters(other)) == 3)
        lease.extend()
        assert other.holder("x").token == lease.token

        agents = fleet.agents()
        lease.release()
        client.close()
        assert "host" not in voters(other) and fleet.agents() == agents
        assert "host" in {member.agent for member in other.members()}, "the next worker needs its replica"
        with leasehold.per_host():
            wait_until(lambda: len(voters(other)) == 3)


def test_reloads_remove_no_member(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "leasehold")
    with ExitStack() as stack:
        with leasehold.per_host():
            fleet.init()
            other, _ = (stack.enter_context(fleet.other_host(number)) for number in (1, 2))
            wait_until(lambda: len(voters(other)) == 3)
        # The host has led. Now it stops as a follower.
        with leasehold.per_host():
            wait_until(lambda: len(voters(other)) == 3)
        wait_until(lambda: len(re.findall(r'demoted=\[.*"host"', caplog.text)) == 2)
        assert 'removed=["host"]' not in caplog.text


def test_host_that_is_back_from_a_reload_takes_the_last_vote(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    with ExitStack() as stack:
        other = leave_the_vote_to_another_host(fleet, stack)
        caplog.set_level("INFO", "leasehold")
        client = stack.enter_context(leasehold.per_host())
        lease = client.lock("x", ttl=LONG).acquire()
        wait_until(lambda: any(message.startswith("registering a member") for message in caplog.messages))
        other.close()
        assert voters(client) == {"host"}
        lease.extend()


def test_host_without_workers_gets_no_vote_that_it_was_about_to_get(fleet: Fleet) -> None:
    with ExitStack() as stack:
        other = leave_the_vote_to_another_host(fleet, stack)
        with leasehold.per_host():
            # An agent checks its registration every second. The next member would make three voters.
            time.sleep(1.5)
            wait_until(lambda: len(other.members()) == 2)
        stack.enter_context(fleet.other_host(2))
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            assert "host" not in voters(other)
            time.sleep(0.02)


def test_agent_that_is_still_starting_gives_up_its_vote_too(fleet: Fleet) -> None:
    with ExitStack() as stack:
        client = stack.enter_context(leasehold.per_host())
        fleet.init()
        other, _ = (stack.enter_context(fleet.other_host(number)) for number in (1, 2))
        wait_until(lambda: len(voters(other)) == 3)
        known = {member.node for member in other.members()}

        def new_voters() -> set[str]:
            return {member.node for member in other.members() if member.role != "learner"} - known

        os.kill(fleet.agents()[0], signal.SIGKILL)
        # The next agent is ready up to 150 ms after it has got the vote of its former self.
        wait_until(new_voters)
        client.close()
        assert not new_voters()


def test_other_settings_are_an_error_while_the_agent_has_workers(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    with leasehold.per_host():
        [first] = fleet.agents()
        monkeypatch.setenv("LEASEHOLD_TTL", "7s")
        with pytest.raises(leasehold.Rejected, match="another LEASEHOLD_TTL\n"):
            leasehold.per_host()
    with leasehold.per_host() as client:
        fleet.init()
        assert client.lock("x").acquire().ttl == 7 and first not in fleet.agents()


def test_agent_that_cannot_start_says_why(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_EXPECT", "0")
    with pytest.raises(leasehold.Rejected, match="(?s)doesn't run.*0 agents are expected"):
        leasehold.per_host()
    monkeypatch.delenv("LEASEHOLD_DISCOVER")
    with pytest.raises(leasehold.Rejected, match="LEASEHOLD_DISCOVER"):
        leasehold.per_host()


def test_taken_port_points_to_another_user(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_DISCOVER", fleet.addresses[0])
    with fleet.other_host(0), pytest.raises(leasehold.Rejected, match=r"another\s+user") as refused:
        leasehold.per_host()
    assert "per_host()" not in str(refused.value)


def test_program_says_what_the_agent_of_a_host_is() -> None:
    program = Path(sys.executable).with_name("leasehold")
    result = subprocess.run([program, "host-agent", "--help"], capture_output=True, text=True)
    assert result.returncode != 0 and "started by per_host()" in result.stderr


def test_log_of_the_agent_reaches_a_worker_without_false_alarms(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "leasehold")
    with leasehold.per_host() as client:
        with pytest.raises(leasehold.Unavailable):
            client.lock("x", blocking_timeout=0.01).__enter__()
        fleet.init()
        wait_until(lambda: "the agent of this host: the agent is ready" in caplog.text)
        client.lock("x").acquire().release()
        # A check of the port, and a caller that leaves in the TLS handshake.
        host, port = fleet.addresses[0].split(":")
        for sent in (b"", b"\x16\x03"):
            with socket.create_connection((host, int(port))) as caller:
                caller.sendall(sent)

        def is_refused_without_tls() -> bool:
            with pytest.raises(leasehold.Error):
                leasehold.connect(fleet.addresses[0], connect_within=1, danger_plaintext=True)
            return any("refused a connection" in text and "speaks TLS" in text for text in caplog.messages)

        # This refusal is logged after theirs.
        wait_until(is_refused_without_tls)
    warnings = [it.getMessage() for it in caplog.records if it.levelname == "WARNING"]
    assert [text for text in warnings if "a connection" in text and "speaks TLS" not in text] == []


def test_scheduler_of_the_readme_goes_on_after_a_reload_and_a_kill(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(block_with("python", "def schedule("))
    (tmp_path / "gunicorn.conf.py").write_text("control_socket_disable = True")
    command = [sys.executable, "-m", "gunicorn", "--workers=2", "--bind=127.0.0.1:0", "service:app"]
    variables = {**os.environ, "LEASEHOLD_TTL": "2s"}
    with subprocess.Popen(
        command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as server:
        ticks: list[tuple[int, int]] = []

        def read() -> None:
            for line in server.stdout:
                ticks.append((int(line.split()[0].rsplit("/")[-1]), int(line.split()[-1])))

        reader = threading.Thread(target=read)
        reader.start()
        try:
            fleet.init()
            first, _ = wait_until(lambda: ticks and ticks[-1])
            server.send_signal(signal.SIGHUP)
            second = wait_until(lambda: ticks[-1][0] != first and ticks[-1][0])
            with suppress(ProcessLookupError):
                os.kill(second, signal.SIGKILL)
            wait_until(lambda: ticks[-1][0] not in (first, second))
            assert server.poll() is None and len(fleet.agents()) == 1
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            reader.join()
    tokens = [token for _, token in ticks]
    grants = (tokens[-1] - tokens[0]) / math.ulp(tokens[0])
    assert tokens == sorted(tokens) and grants < 100, "a new cluster starts with much larger tokens"
