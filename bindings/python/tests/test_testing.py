"""`leasehold.testing`, and its fixture for pytest."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, connect, wait_until
from leasehold.testing import TestCluster


@pytest.mark.parametrize(("leasehold_cluster", "size"), [(1, 1), (5, 5)], indirect=["leasehold_cluster"])
def test_fixture_has_any_size(leasehold_cluster: TestCluster, size: int) -> None:
    with connect(leasehold_cluster.addresses) as client, client.lock("x", ttl=LONG, blocking_timeout=PATIENCE):
        assert len(client.members()) == size


def test_partition_cuts_the_leader_off_until_it_is_healed(leasehold_cluster: TestCluster) -> None:
    old = leasehold_cluster.leader()
    agent = leasehold_cluster.agent(old)
    lease = agent.lock("x", ttl=2).acquire()
    leasehold_cluster.partition(old)
    assert lease.lost.wait(PATIENCE)
    assert leasehold_cluster.leader() != old
    wait_until(lambda: not agent.has_quorum())
    leasehold_cluster.heal()
    with agent.lock("x", blocking_timeout=PATIENCE) as again:
        assert again.token > lease.token


def test_partition_cuts_a_client_off(leasehold_cluster: TestCluster) -> None:
    client, other = leasehold_cluster.client(), leasehold_cluster.client("other")
    lease = client.lock("x", ttl=2).acquire()
    leasehold_cluster.partition_client(client.name)
    with other.lock("x", blocking_timeout=PATIENCE):
        assert not lease.owned()


def test_killed_agent_releases_nothing_and_can_restart(leasehold_cluster: TestCluster) -> None:
    victim = (leasehold_cluster.leader() + 1) % 3
    witness = leasehold_cluster.agent((victim + 1) % 3)
    lease = leasehold_cluster.agent(victim).lock("x", ttl=LONG).acquire()
    leasehold_cluster.kill(victim)
    assert not lease.owned() and witness.holder("x").token == lease.token
    restarted = leasehold_cluster.restart(victim)
    assert restarted is leasehold_cluster.agent(victim)
    assert restarted.holder("x").token == lease.token
    with restarted.lock("y", blocking_timeout=PATIENCE) as again:
        assert again.token > lease.token


Change = Callable[[TestCluster], None]


@pytest.mark.parametrize("leasehold_cluster", [2], indirect=True)
@pytest.mark.parametrize(
    ("fault", "heal"),
    [
        (lambda cluster: cluster.cut_link(0, 1), lambda cluster: cluster.heal_link(1, 0)),
        (lambda cluster: cluster.cut_link_one_way(1, 0), TestCluster.heal),
        (lambda cluster: cluster.stall_disk(1), lambda cluster: cluster.heal_disk(1)),
    ],
)
def test_fault_stops_two_agents_until_it_is_healed(
    leasehold_cluster: TestCluster, fault: Change, heal: Change
) -> None:
    fault(leasehold_cluster)
    with ThreadPoolExecutor() as pool:
        lease = pool.submit(leasehold_cluster.agent(0).lock("x", ttl=LONG, blocking_timeout=PATIENCE).acquire)
        assert not wait([lease], timeout=1).done
        heal(leasehold_cluster)
        assert lease.result().owned()


@pytest.mark.parametrize("leasehold_cluster", [2], indirect=True)
@pytest.mark.parametrize(
    "fault",
    [
        lambda cluster: cluster.delay_link(0, 1, timedelta(milliseconds=25)),
        lambda cluster: cluster.slow_disk(1, 0.05),
    ],
)
def test_slow_link_or_disk_delays_a_grant(leasehold_cluster: TestCluster, fault: Change) -> None:
    fault(leasehold_cluster)
    begin = time.monotonic()
    with leasehold_cluster.agent(0).lock("x", ttl=LONG, blocking_timeout=PATIENCE):
        assert time.monotonic() - begin >= 0.05


def test_mistakes_are_errors() -> None:
    with pytest.raises(ValueError, match="0 agents"):
        TestCluster(0)
    with TestCluster(1) as cluster:
        for call in (cluster.agent, cluster.kill, cluster.restart, cluster.partition, cluster.stall_disk):
            for index in (-1, 1):
                with pytest.raises(IndexError, match="the indexes are 0 to 0"):
                    call(index)
        with pytest.raises(leasehold.Rejected, match="no link to itself"):
            cluster.cut_link(0, 0)
        with pytest.raises(ValueError, match="not a duration"):
            cluster.slow_disk(0, -1)
        cluster.kill(0)
        with pytest.raises(leasehold.Unavailable, match="no majority"):
            cluster.leader()
    with pytest.raises(leasehold.Rejected, match="shut down"):
        cluster.restart(0)


@pytest.mark.parametrize("is_imported", [False, True])
def test_plugin_does_not_disturb_other_tests(tmp_path: Path, is_imported: bool) -> None:
    (tmp_path / "test_other.py").write_text(f"""
import sys
def test_other():
    assert "_leasehold_pytest" in sys.modules and ("leasehold" in sys.modules) == {is_imported}
""")
    # The other plugins only take time.
    arguments = ["-W", "error", "-p", "no:anyio", "-p", "no:xdist", "-p", "no:xdist.looponfail", "-p", "no:timeout"]
    code = "import leasehold; " * is_imported + f"import pytest, sys; sys.exit(pytest.main({arguments}))"
    result = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0 and "1 passed in" in result.stdout, result.stdout + result.stderr
