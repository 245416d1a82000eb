"""Agents and their clients as processes on loopback, for each test or script that needs no fault of the network."""

import atexit
import json
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from processes import TIMEOUT_SECONDS, Process, clean_environment

NO_BOOTSTRAP_WAIT = ["--danger-holders-gone"]


def free_addresses(count: int) -> list[str]:
    """Addresses that nothing listens on. They stay bound, so that the system gives their ports to no other test."""
    addresses = []
    for _ in range(count):
        reserved = socket.socket()
        atexit.register(reserved.close)
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        addresses.append(f"127.0.0.1:{reserved.getsockname()[1]}")
    return addresses


class LoopbackCluster:
    """At first no agent runs. The logs and the data are in the folder. The end of the `ExitStack` ends everything.

    Agents and clients run the given program, unless a call names another one.
    """

    def __init__(self, stack: ExitStack, folder: Path, program: Path, size: int, in_memory: bool = False) -> None:
        self.stack = stack
        self.folder = folder
        self.program = program
        self.in_memory = in_memory
        self.names = [f"agent-{index}" for index in range(size)]
        # With discovery, the agent with the first address forms the cluster.
        self.addresses = sorted(free_addresses(size))
        self.all_addresses = ",".join(self.addresses)
        self.agents: dict[int, Process] = {}

    def data_dir(self, index: int) -> Path:
        return self.folder / self.names[index]

    def spawn_agent(self, index: int, *flags: str, program: Path | None = None) -> Process:
        """The flags must say how the agent finds its cluster."""
        name = self.names[index]
        words = ["agent", "--name", name, "--listen", self.addresses[index], *flags]
        if not self.in_memory:
            words += ["--data-dir", str(self.data_dir(index))]
        self.agents[index] = Process(self.stack, self.folder / name, program or self.program, *words)
        return self.agents[index]

    def spawn_founder(self, index: int, *flags: str, program: Path | None = None) -> Process:
        """For a cluster in which all agents are founders, and which grants at once."""
        return self.spawn_agent(index, "--founder", self.all_addresses, *NO_BOOTSTRAP_WAIT, *flags, program=program)

    def start_founders(self, *flags: str) -> None:
        for index in range(len(self.addresses)):
            self.spawn_founder(index, *flags)
        self.wait_for_agents()

    def wait_for_agents(self) -> None:
        for agent in self.agents.values():
            agent.ready()

    def kill_agents(self) -> None:
        for agent in self.agents.values():
            agent.kill()

    def client(self, name: str, *args: str, program: Path | None = None) -> Process:
        """A command in the background. The name is for its files."""
        return Process(self.stack, self.folder / name, *self.command_line(args, program))

    def run(self, *args: str, program: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Waits for the end of a command that may fail."""
        words = self.command_line(args, program)
        return subprocess.run(words, env=clean_environment(), capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def output(self, *args: str, program: Path | None = None) -> str:
        ended = self.run(*args, program=program)
        assert ended.returncode == 0, f"{args} has ended with {ended.returncode}: {ended.stdout}{ended.stderr}"
        return ended.stdout

    def query(self, *args: str, program: Path | None = None) -> list[Any]:
        return [json.loads(line) for line in self.output(*args, "--json", program=program).splitlines()]

    def statuses(self, *flags: str, program: Path | None = None) -> list[Any]:
        """The lines of `status`, also while the cluster is unhealthy."""
        lines = self.run("status", "--json", *flags, program=program).stdout.splitlines()
        return [json.loads(line) for line in lines]

    def command_line(self, args: tuple[str, ...], program: Path | None) -> list[str]:
        """A client knows all agents, unless it has its own `--connect`."""
        command, *rest = args
        connect = [] if "--connect" in rest else ["--connect", self.all_addresses]
        return [str(program or self.program), command, *connect, *rest]
