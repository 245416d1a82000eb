"""A fleet of a released program and today's forms, restarts, merges and is upgraded, with `--ttl-max`.

The checks of rollbacks follow "Rolling back" in docs/upgrades.md. They need a release with an older format.
"""

from pathlib import Path

from loopback_cluster import LoopbackCluster
from processes import HOLD, PRINT_TOKEN, TIMEOUT_SECONDS, Process, wait_for

# Longer than the default of `--memory-ttl-max`.
TTL_MAX = "12s"
FIRST_THREE = slice(0, 3)


class Fleet(LoopbackCluster):
    """Agents with discovery. Each has its own program, and lists a part of the addresses."""

    def spawn(self, index: int, program: Path, listed: slice, *more_flags: str) -> Process:
        flags = ["--discover", ",".join(self.addresses[listed]), "--expect", "3"]
        flags += ["--cluster-name", "mixed", "--ttl-max", TTL_MAX, *more_flags]
        return self.spawn_agent(index, *flags, program=program)

    def start(self, programs: dict[int, Path], listed: slice, *flags: str) -> set[str]:
        """Returns the clusters in which these agents have become ready."""
        agents = [self.spawn(index, program, listed, *flags) for index, program in programs.items()]
        return {agent.ready()["cluster"] for agent in agents}

    def clusters(self, index: int) -> list[str | None]:
        """The cluster of each member that this agent knows."""
        return [status.get("cluster") for status in self.statuses("--connect", self.addresses[index])]

    def token(self, index: int) -> int:
        return int(self.output("run", "job", "--connect", self.addresses[index], "--ttl", TTL_MAX, *PRINT_TOKEN))

    def format_version(self) -> int:
        """The newest format that a member uses, by the agents that answer."""
        statuses = self.statuses("--connect", self.addresses[0])
        return max((status.get("format_version", 0) for status in statuses), default=0)

    def restart(self, programs: dict[int, Path], *flags: str) -> None:
        """A rolling restart of a fleet that lists the first three agents."""
        for index, program in programs.items():
            self.agents[index].stop()
            self.start({index: program}, FIRST_THREE, *flags)
            self.wait_until_ready(index)

    def wait_until_ready(self, index: int) -> None:
        addresses = ",".join({*self.addresses[FIRST_THREE], self.addresses[index]})
        self.output("status", "--wait", f"{TIMEOUT_SECONDS}s", "--connect", addresses)

    def hold(self, program: Path) -> Process:
        """A client that holds a lease until the end, and exits if it loses it."""
        words = ["run", "orders", "--connect", ",".join(self.addresses[FIRST_THREE]), "--ttl", TTL_MAX]
        holder = self.client("holder", *words, *HOLD, program=program)
        holder.wait_for_output("\n")
        return holder

    def check_lease(self, holder: Process) -> None:
        holder.assert_running()
        (lease,) = self.query("holder", "orders", "--connect", self.addresses[0])
        assert lease["token"] == holder.stdout.read_text().strip()


def check_mixed_fleet(fleet: Fleet, old: Path, new: Path) -> None:
    """Each release coordinates one of the two bootstraps."""
    first = {0: old, 1: new, 2: old}
    (older,) = fleet.start(first, slice(0, 3))
    tokens = [fleet.token(0)]
    fleet.kill_agents()
    assert fleet.start(first, slice(0, 3)) == {older}
    tokens.append(fleet.token(1))

    (newer,) = fleet.start({3: new, 4: old, 5: new}, slice(3, 6))
    assert newer != older
    # One agent with the whole list makes the two clusters meet.
    fleet.agents[3].stop()
    assert fleet.start({3: new}, slice(0, 6)) == {newer}
    wait_for("one cluster of six", lambda: fleet.clusters(0) == [newer] * 6)
    tokens.append(fleet.token(0))
    for index in (0, 2, 4):
        fleet.agents[index].stop()
        assert fleet.start({index: new}, slice(0, 6)) == {newer}
        tokens.append(fleet.token(index))
    assert tokens == sorted(set(tokens)), f"the tokens don't grow: {tokens}"


def check_rollback_with_data_directories(fleet: Fleet, old: Path, new: Path) -> None:
    """One member of the old release keeps the old format, also while it restarts."""
    fleet.start(dict.fromkeys(range(3), old), FIRST_THREE)
    holder, old_format = fleet.hold(old), wait_for("the format", fleet.format_version)
    fleet.restart({0: new, 1: new, 2: old})
    assert fleet.format_version() == old_format
    fleet.restart({0: old, 1: old})
    fleet.check_lease(holder)


def check_rollback_in_memory(fleet: Fleet, old: Path, new: Path) -> None:
    """Two members of the old release keep the old format while they restart in turn. A single one doesn't."""
    all_old, all_new = dict.fromkeys(range(3), old), dict.fromkeys(range(3), new)
    (cluster,) = fleet.start(all_old, FIRST_THREE)
    holder, old_format = fleet.hold(old), wait_for("the format", fleet.format_version)
    fleet.restart({0: new, 1: old, 2: old})
    assert fleet.format_version() == old_format

    # Two extra learners let all voters try the new release.
    learners = {3: old, 4: old}
    fleet.start(learners, FIRST_THREE, "--learner-only")
    fleet.restart(all_new)
    fleet.restart(learners, "--learner-only")
    assert fleet.format_version() == old_format
    fleet.restart(all_old)
    fleet.check_lease(holder)

    for index in learners:
        fleet.agents[index].stop()
    fleet.restart({0: new, 1: new})
    assert fleet.format_version() == old_format
    fleet.agents[2].stop()
    wait_for("the new format", lambda: fleet.format_version() > old_format)
    refused = fleet.spawn(2, old, FIRST_THREE)
    assert refused.process.wait(TIMEOUT_SECONDS) != 0 and "knows only version" in refused.stderr.read_text()
    fleet.check_lease(holder)

    # Now only a new cluster can run the old release.
    token = fleet.token(0)
    for index in (0, 1):
        fleet.agents[index].stop()
    assert fleet.start(all_old, FIRST_THREE) != {cluster}
    assert fleet.token(0) > token
