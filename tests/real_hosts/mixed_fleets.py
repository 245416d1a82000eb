"""A fleet of a released program and today's forms, restarts, merges and is upgraded, with `--ttl-max`."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

from network import Network
from processes import TIMEOUT_SECONDS, Process, wait_for

# Longer than the default of `--memory-ttl-max`.
TTL_MAX = "12s"


class Fleet:
    """Six agents on the loopback of a host of their own."""

    def __init__(self, stack: ExitStack, folder: Path, client: Path) -> None:
        self.stack = stack
        self.folder = folder
        self.client = client
        self.host = Network(stack, 1).hosts[0]
        self.addresses = [f"127.0.0.1:{7100 + index}" for index in range(6)]
        self.agents: dict[int, Process] = {}

    def start(self, programs: dict[int, Path], listed: slice) -> set[str]:
        """Returns the clusters in which these agents have become ready."""
        for index, program in programs.items():
            name = f"agent-{index}"
            flags = ["--name", name, "--listen", self.addresses[index], "--data-dir", str(self.folder / name)]
            flags += ["--discover", ",".join(self.addresses[listed]), "--expect", "3"]
            flags += ["--cluster-name", "mixed", "--ttl-max", TTL_MAX]
            self.agents[index] = Process(self.stack, self.folder / name, program, "agent", *flags, host=self.host)
        lines = [self.agents[index].wait_for_output("\n") for index in programs]
        return {line.split("cluster=")[1].split()[0] for line in lines}

    def output(self, index: int, command: str, *args: str) -> str:
        words = [str(self.client), command, "--connect", self.addresses[index], *args]
        done = self.host.call(lambda: subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_SECONDS))
        return done.stdout

    def clusters(self, index: int) -> list[str | None]:
        """The cluster of each member that this agent knows."""
        return [json.loads(line).get("cluster") for line in self.output(index, "status", "--json").splitlines()]

    def token(self, index: int) -> int:
        return int(self.output(index, "run", "job", "--ttl", TTL_MAX, "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"))


def check_mixed_fleet(fleet: Fleet, old: Path, new: Path) -> None:
    """Each release coordinates one of the two bootstraps."""
    first = {0: old, 1: new, 2: old}
    (older,) = fleet.start(first, slice(0, 3))
    tokens = [fleet.token(0)]
    for index in first:
        fleet.agents[index].kill()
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
