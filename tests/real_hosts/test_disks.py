"""Disks that are slow, or hang."""

import time
from contextlib import ExitStack

import pytest
from cluster import AGENTS, FOR_EVER, Cluster
from processes import repeat, wait_for
from progress import Programs

LOAD_THREADS = 8


@pytest.mark.parametrize("sync_ms", [350, 1000])
def test_leader_dies_on_slow_disks(cluster: Cluster, sync_ms: int) -> None:
    for index in AGENTS:
        cluster.slow_disk(index, sync_ms / 1000)
    assert cluster.acquire(0) >= sync_ms / 1000
    leader, *followers = cluster.roles()
    cluster.agents[leader].kill()
    print(f"the next grant took {cluster.acquire(followers[0], within=15):.1f} s")
    Programs(cluster, followers).check(15)


def test_disks_are_slow_from_the_first_start(new_cluster: Cluster) -> None:
    for index in AGENTS:
        new_cluster.slow_disk(index, 0.35)
    new_cluster.start()
    Programs(new_cluster).check(15)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_one_disk_hangs_under_load(cluster: Cluster, role: str) -> None:
    hung = cluster.roles()[role == "follower"]
    programs = Programs(cluster)
    log = cluster.agents[hung].stderr
    before = len(log.read_text())
    with ExitStack() as load:
        for index in AGENTS:
            repeat(load, lambda index=index: cluster.acquire(index, within=5), LOAD_THREADS)
        cluster.slow_disk(hung, FOR_EVER)
        programs.check(5)
    assert any("WARN" in line and "disk" in line for line in log.read_text()[before:].splitlines())

    cluster.slow_disk(hung, 0)
    applied = max(cluster.status(index)["applied"] for index in AGENTS)
    print(f"{applied} log entries")
    wait_for("the agent to catch up", lambda: cluster.status(hung)["applied"] >= applied)
    programs.check_holders()


def test_all_disks_stall(cluster: Cluster) -> None:
    programs = Programs(cluster)
    for index in AGENTS:
        cluster.slow_disk(index, FOR_EVER)
    changes = [cluster.run(index, f"during-the-stall/{index}") for index in AGENTS]
    time.sleep(15)
    programs.check_holders()
    assert not any(change.stdout.read_text() for change in changes)

    for index in AGENTS:
        cluster.slow_disk(index, 0)
    for change in changes:
        change.wait_for_output("\n")
    programs.check(5)


def test_slow_leader_hands_over_once(cluster: Cluster) -> None:
    slow, *others = cluster.roles()
    term = cluster.term()
    programs = Programs(cluster)
    cluster.slow_disk(slow, 0.8)
    programs.check(5)
    assert cluster.leader() in others
    cluster.slow_disk(slow, 0)
    programs.check(5)
    assert cluster.term() == term + 1


def test_leader_stays_if_all_disks_are_slow(cluster: Cluster) -> None:
    term = cluster.term()
    programs = Programs(cluster)
    for index in AGENTS:
        cluster.slow_disk(index, 0.8)
    programs.check(15)
    assert cluster.term() == term
