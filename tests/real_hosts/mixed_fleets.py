"""A fleet of a released program and today's forms, fails over, restarts, merges and is upgraded, with `--ttl-max`.

The checks of rollbacks follow "Rolling back" in docs/upgrades.md. They need a release with an older format.
"""

import signal
import time
from pathlib import Path

from loopback_cluster import LoopbackCluster
from processes import HOLD, PRINT_TOKEN, TIMEOUT_SECONDS, Process, wait_for

# Longer than the default of `--ttl-max`.
TTL_SECONDS = 12
TTL_MAX = f"{TTL_SECONDS}s"
FIRST_THREE = slice(0, 3)
ALL = slice(None)
VOTERS_MAX = 5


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


class Lifecycle:
    """All agents list each other. The releases alternate, and each agent keeps its release."""

    def __init__(self, fleet: Fleet, old: Path, new: Path, forming: Path) -> None:
        self.fleet = fleet
        other = new if forming == old else old
        self.programs = {index: other if index % 2 else forming for index in range(len(fleet.addresses))}
        # In memory, the stop of the only old member would upgrade the format, and that member couldn't return.
        self.programs[2] = old
        self.tokens: list[int] = []

    def check(self) -> None:
        fleet = self.fleet
        cluster = self.start(*self.programs)
        forming = [index for index, agent in fleet.agents.items() if "forming the cluster" in agent.stderr.read_text()]
        assert forming == [0], f"the agents {forming} have formed the cluster"
        self.check_grants(*self.programs)

        holder = fleet.hold(self.programs[1])
        # Only a killed leader closes its connections.
        for fault in (signal.SIGKILL, signal.SIGSTOP):
            assert self.lose_leader(fault) == cluster
        expiry = time.monotonic() + TTL_SECONDS + 1
        for index in self.programs:
            fleet.agents[index].stop()
            assert self.start(index) == cluster
        # Only renewals by later leaders keep the lease for this long.
        time.sleep(max(0, expiry - time.monotonic()))
        fleet.check_lease(holder)
        holder.process.communicate(timeout=TIMEOUT_SECONDS)

        # In memory, each of these crashes ends the cluster. After the first one, the survivors must give it up.
        voters = self.members("leader", "follower")
        for crashed in (voters[: len(voters) // 2 + 1], list(self.programs)):
            for index in crashed:
                fleet.agents[index].kill()
            before = cluster
            cluster = self.start(*crashed)
            assert (cluster != before) == fleet.in_memory, f"after a crash of {crashed}, {before} is {cluster}"
            self.check_grants(*self.programs)

    def start(self, *indexes: int) -> str:
        """Returns the cluster, when it has all agents and all of its voters."""
        fleet = self.fleet
        size = len(self.programs)
        (cluster,) = fleet.start({index: self.programs[index] for index in indexes}, ALL)
        fleet.output("status", "--wait", f"{TIMEOUT_SECONDS}s")
        wait_for(f"one cluster of {size}", lambda: fleet.clusters(0) == [cluster] * size)
        wait_for("all voters", lambda: len(self.members("leader", "follower")) == min(size, VOTERS_MAX))
        return cluster

    def members(self, *roles: str) -> list[int]:
        members = self.fleet.query("members")
        return [self.fleet.names.index(member["agent"]) for member in members if member["role"] in roles]

    def lose_leader(self, fault: signal.Signals) -> str:
        """Returns the cluster to which that agent comes back."""
        (leader,) = wait_for("a leader", lambda: self.members("leader"))
        self.fleet.agents[leader].process.send_signal(fault)
        self.check_grants(*(index for index in self.programs if index != leader))
        self.fleet.agents[leader].kill()
        return self.start(leader)

    def check_grants(self, *indexes: int) -> None:
        self.tokens += [self.fleet.token(index) for index in indexes]
        assert self.tokens == sorted(set(self.tokens)), f"the tokens don't grow: {self.tokens}"


def check_mixed_fleet(fleet: Fleet, old: Path, new: Path) -> None:
    """Each release coordinates one of the two bootstraps."""
    first = {0: old, 1: new, 2: old}
    (older,) = fleet.start(first, slice(0, 3))
    tokens = [fleet.token(0)]
    fleet.kill_agents()
    assert fleet.start(first, slice(0, 3)) == {older}
    tokens.append(fleet.token(1))

    second = {3: new, 4: old, 5: new}
    (newer,) = fleet.start(second, slice(3, 6))
    assert newer != older
    # The whole list makes the two clusters meet. The agents of the older one wait outside until they have it, too.
    # The old member stays old, or the newer cluster would get a format that the old agents don't know.
    for index, program in second.items():
        fleet.agents[index].stop()
        assert fleet.start({index: program}, slice(0, 6)) == {newer}
    for index, program in first.items():
        fleet.agents[index].stop()
        assert fleet.start({index: program}, slice(0, 6)) == {newer}
        tokens.append(fleet.token(index))
    wait_for("one cluster of six", lambda: fleet.clusters(0) == [newer] * 6)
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
