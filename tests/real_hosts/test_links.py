"""Links that are slow, lose packets, or are cut."""

import os
import time

import pytest
from cluster import AGENTS, OUTSIDE, Cluster
from network import CUT, HEALTHY, Link
from processes import repeat, wait_for
from progress import PATIENCE_SECONDS, Programs, token_of

DETOUR_SECONDS = 5
"""To notice a fault, and to elect a leader or to find another way to it."""


def slow(round_trip_ms: int) -> Link:
    return Link(delay=round_trip_ms / 2000)


def acquire_seconds(round_trip_ms: int) -> float:
    return DETOUR_SECONDS + 10 * round_trip_ms / 1000


def test_no_fault(cluster: Cluster) -> None:
    """If this fails, the machine is too busy for the others."""
    Programs(cluster).check(DETOUR_SECONDS)


@pytest.mark.parametrize("round_trip_ms", [100, 300, 700, 1500])
def test_all_links_become_slow(cluster: Cluster, round_trip_ms: int) -> None:
    # A renewal from outside takes two round trips, and TCP may add a third. Beyond 700 ms, that reaches into the
    # default grace period, in which `run` gives up a lease that is still valid.
    programs = Programs(cluster, flags=("--grace", "100ms") if round_trip_ms > 700 else ())
    cluster.network.set(slow(round_trip_ms))
    programs.check(acquire_seconds(round_trip_ms))
    for agent in cluster.agents.values():
        assert " relays; " not in agent.stderr.read_text(), "no link is slower than the others"


@pytest.mark.parametrize("round_trip_ms", [100, 700])
def test_all_links_are_slow_from_the_first_start(new_cluster: Cluster, round_trip_ms: int) -> None:
    new_cluster.network.set(slow(round_trip_ms))
    new_cluster.start()
    Programs(new_cluster).check(acquire_seconds(round_trip_ms))


@pytest.mark.parametrize("slow_followers", [1, 2])
def test_links_of_the_leader_become_slow(cluster: Cluster, slow_followers: int) -> None:
    leader, *followers = cluster.roles()
    programs = Programs(cluster)
    cluster.network.set(slow(700), [leader], followers[:slow_followers])
    programs.check(acquire_seconds(700))


def test_leader_dies_on_slow_links(cluster: Cluster) -> None:
    leader, *followers = cluster.roles()
    programs = Programs(cluster, followers)
    cluster.network.set(slow(300))
    cluster.acquire(followers[0], within=acquire_seconds(300))
    cluster.agents[leader].kill()
    programs.check(acquire_seconds(300))


@pytest.mark.parametrize("direction", ["both", "to-the-follower", "to-the-leader"])
def test_link_between_the_leader_and_a_follower_is_cut(cluster: Cluster, direction: str) -> None:
    leader, follower, _ = cluster.roles()
    programs = Programs(cluster)
    if direction != "to-the-leader":
        cluster.network.set_one_way(CUT, [leader], [follower])
    if direction != "to-the-follower":
        cluster.network.set_one_way(CUT, [follower], [leader])
    programs.check(DETOUR_SECONDS)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_agent_can_send_but_hears_no_other(cluster: Cluster, role: str) -> None:
    deaf = cluster.roles()[role == "follower"]
    others = [index for index in AGENTS if index != deaf]
    programs = Programs(cluster, others)
    cluster.network.set_one_way(CUT, others, [deaf])
    programs.check(DETOUR_SECONDS)


@pytest.mark.parametrize("seconds", [0.3, 2])
def test_link_between_the_leader_and_a_follower_flaps(cluster: Cluster, seconds: float) -> None:
    leader, follower, _ = cluster.roles()
    programs = Programs(cluster)

    def flap() -> None:
        for link in [CUT, HEALTHY]:
            cluster.network.set(link, [leader], [follower])
            time.sleep(seconds)

    repeat(cluster.stack, flap)
    programs.check(DETOUR_SECONDS)


@pytest.mark.parametrize(
    "link", [Link(delay=0.01, loss=0.05), Link(delay=0.01, jitter=0.2)], ids=["loss", "jitter"]
)
def test_all_links_are_unreliable(cluster: Cluster, link: Link) -> None:
    programs = Programs(cluster)
    cluster.network.set(link)
    # Several lost packets in a row are a silence, after which an election is right.
    programs.check(2 * DETOUR_SECONDS, elections_max=None if link.loss else 0)


def test_observer_leaves_an_agent_that_is_cut_off(cluster: Cluster) -> None:
    _, lonely, third = cluster.roles()
    others = [index for index in AGENTS if index != lonely]
    old = cluster.run(third, "primary", "--as", "old")
    token_of(old)
    # The observer can choose only this agent.
    cluster.network.set(CUT, [OUTSIDE], others)
    observer = cluster.spawn(
        OUTSIDE, "observer", os.environ["LIBRARY_CLIENT"], "observe", LEASEHOLD_CONNECT=cluster.discover
    )
    observer.wait_for_output("old")
    cluster.network.set(HEALTHY)
    cluster.network.set(CUT, [lonely], others)

    new = cluster.run(third, "primary", "--as", "new")
    wait_for("the waiter", lambda: cluster.waiters(third, "primary"))
    old.process.communicate()
    token_of(new)
    observer.wait_for_output("new", PATIENCE_SECONDS)
