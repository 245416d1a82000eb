"""The log, `status`, `/readyz` and the metrics name the part that is slow."""

import json

from cluster import OUTSIDE, Cluster
from network import CUT, Link
from processes import wait_for


def output_of_status(cluster: Cluster, *flags: str) -> str:
    status = cluster.client(OUTSIDE, "status", *flags)
    assert status.process.wait() == 0, status.stderr.read_text()
    return status.stdout.read_text()


def check_named(cluster: Cluster, index: int, text: str, gauge: str) -> None:
    log = cluster.agents[index].stderr
    wait_for(f"a warning with {text!r}", lambda: text in log.read_text())
    status, ready = cluster.http[index].request("/readyz")
    assert status == 200 and ready.startswith("ok\n") and text in ready, ready
    assert any(text in slowdown["detail"] for slowdown in cluster.status(index)["slowdowns"])
    assert value_of(cluster, index, gauge) > 0
    problems = [line for line in output_of_status(cluster).splitlines() if line.startswith("!")]
    assert len(problems) >= 1 and len(problems) == len(set(problems)), problems


def value_of(cluster: Cluster, index: int, gauge: str) -> float:
    _, metrics = cluster.http[index].request("/metrics")
    [line] = [line for line in metrics.splitlines() if line.startswith(gauge)]
    return float(line.split()[-1])


def test_hung_disk_is_named_until_it_recovers(cluster: Cluster) -> None:
    leader, hung, _ = cluster.roles()
    gauge = f'leasehold_slow_seconds{{agent="agent-{hung}",kind="disk"'
    cluster.slow_disk(hung, 3600)
    cluster.acquire(leader)
    for index in (hung, leader):
        check_named(cluster, index, f"the disk of agent-{hung} hangs", gauge)
    assert output_of_status(cluster).count(f"! the disk of agent-{hung} hangs") == 1

    cluster.slow_disk(hung, 0)
    wait_for("the gauge to fall", lambda: value_of(cluster, hung, gauge) == 0)


def test_slow_links_are_named(cluster: Cluster) -> None:
    leader, follower, _ = cluster.roles()
    cluster.network.set(Link(delay=0.35))
    gauge = f'leasehold_slow_seconds{{agent="agent-{leader}",kind="link",target="agent-{follower}"'
    check_named(cluster, leader, f"the link between agent-{leader} and agent-{follower} is slow", gauge)

    # Its first link, to the agent of its own host, is quick.
    near = cluster.client(follower, "status", "--json")
    assert near.process.wait() == 0
    assert [json.loads(line)["reachable"] for line in near.stdout.read_text().splitlines()] == [True] * 3


def test_cut_link_is_named(cluster: Cluster) -> None:
    leader, follower, third = cluster.roles()
    cluster.network.set(CUT, [leader], [follower])
    text = f"agent-{leader} and agent-{follower} is cut or much too slow, so agent-{third} relays"
    check_named(cluster, leader, text, "leasehold_cut_link{")


def test_status_raises_no_alarm_for_one_agent_that_is_cut_off(cluster: Cluster) -> None:
    leader, lonely, third = cluster.roles()
    cluster.network.set(CUT, [lonely], [leader, third])
    wait_for("the agent to notice it", lambda: not cluster.status(lonely)["has_quorum"])
    assert f"! agent-{lonely} at {cluster.addresses[lonely]} has no contact" in output_of_status(cluster)
    assert len([json.loads(line) for line in output_of_status(cluster, "--json").splitlines()]) == 3

    alone = cluster.client(OUTSIDE, "status", "--connect", cluster.addresses[lonely])
    assert alone.process.wait() == 1
    assert "which works without it" in alone.stderr.read_text()
