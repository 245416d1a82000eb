"""The upgrade of founders."""

from pathlib import Path

from loopback_cluster import LoopbackCluster
from processes import PRINT_TOKEN, wait_for


def check_upgrade_of_founders(cluster: LoopbackCluster, old: Path, new: Path) -> None:
    """Both releases must agree on a limit that is not the default."""
    everybody = range(len(cluster.addresses))

    def spawn(index: int, program: Path) -> None:
        flags = ["--founder", cluster.all_addresses]
        cluster.spawn_agent(index, *flags, "--ttl", "4s", "--ttl-max", "4s", program=program)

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
    clusters = {status["cluster"] for status in cluster.statuses()}

    for index in reversed(everybody):
        cluster.agents[index].stop()
        spawn(index, new)
        cluster.agents[index].ready()
        tokens.append(next_token())

    assert tokens == sorted(set(tokens)), tokens
    assert {status["cluster"] for status in cluster.statuses()} == clusters
    wait_for("all votes", lambda: voters() == cluster.names)
    refused = cluster.run("run", "orders", "--ttl", "5s", "--", "true")
    assert "the longest in this cluster is 4s" in refused.stderr, refused
