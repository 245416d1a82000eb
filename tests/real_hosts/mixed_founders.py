"""The upgrade of founders in memory, and of the agents that have joined them."""

from pathlib import Path

from loopback_cluster import LoopbackCluster
from processes import PRINT_TOKEN, wait_for


def check_upgrade_with_joiners(cluster: LoopbackCluster, founders: int, old: Path, new: Path) -> None:
    """The joiners go first. The limit is not the default, so both releases must agree on it."""
    listed = ",".join(cluster.addresses[:founders])
    everybody = range(len(cluster.addresses))

    def spawn(index: int, program: Path) -> None:
        role = "--founder" if index < founders else "--join"
        cluster.spawn_agent(index, role, listed, "--ttl", "4s", "--ttl-max", "4s", program=program)

    def voters() -> list[str]:
        return sorted(member["agent"] for member in cluster.query("members") if member["role"] != "learner")

    def next_token() -> int:
        cluster.output("status", "--wait", "60s")
        assert len({status["cluster"] for status in cluster.statuses()}) == 1
        return int(cluster.output("run", "orders", "--wait", "30s", *PRINT_TOKEN))

    for index in everybody:
        spawn(index, old)
    cluster.wait_for_agents()
    wait_for("all votes", lambda: voters() == cluster.names)
    tokens = [next_token()]

    for index in reversed(everybody):
        cluster.agents[index].stop()
        spawn(index, new)
        cluster.agents[index].ready()
        tokens.append(next_token())

    assert tokens == sorted(set(tokens)), tokens
    wait_for("the founders' majority", lambda: voters() == cluster.names[: 2 * founders - 1])
    refused = cluster.run("run", "orders", "--ttl", "5s", "--", "true")
    assert "the longest in this cluster is 4s" in refused.stderr, refused
