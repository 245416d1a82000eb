"""Machines on one switch. Each is a network namespace, and so is the switch, so no packet leaves. Needs root."""

import itertools
import json
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from network import Namespace
from processes import PRINT_TOKEN, TIMEOUT_SECONDS, Process, wait_for


class Machine(Namespace):
    """At first it has only loopback."""

    def move(self, address: str) -> None:
        """Replaces its addresses."""
        self.address = address
        self.ip("address flush dev eth0 scope global", f"address add {address}/24 dev eth0")

    def drop_multicast(self) -> None:
        """In both directions, because one is enough for agents to meet."""
        chain = "chain {0} {{ type filter hook {0} priority 0; udp dport 5353 drop; }};"
        rules = f"table inet lan {{ {chain.format('input')} {chain.format('output')} }}"
        self.call(lambda: subprocess.run(["nft", rules], check=True))

    def pass_multicast(self) -> None:
        self.call(lambda: subprocess.run(["nft", "delete table inet lan"], check=True))


class Lan:
    """All machines have the same host name, and no default route. The end of the `ExitStack` ends everything."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder, self.numbers = stack, folder, itertools.count()
        self.indexes = itertools.count()
        self.switch = self.unplugged_machine()
        self.switch.ip("link add name switch type bridge mcast_snooping 0", "link set switch up")
        self.secret = self.new_secret()

    @staticmethod
    def new_secret() -> str:
        return subprocess.check_output(["leasehold", "secret"], text=True).strip()

    def unplugged_machine(self) -> Machine:
        return Machine(self.stack, next(self.indexes))

    def machines(self, count: int) -> list[Machine]:
        machines = [self.unplugged_machine() for _ in range(count)]
        for machine in machines:
            self.plug_in(machine, f"{machine.address}/24")
        return machines

    def plug_in(self, machine: Machine, network: str) -> None:
        thread = machine.call(threading.get_native_id)
        self.switch.ip(
            f"link add name port{thread} type veth peer name eth0 netns {thread}",
            f"link set port{thread} master switch up",
        )
        machine.ip(f"address add {network} dev eth0 {'nodad' if ':' in network else ''}", "link set eth0 up")

    def spawn(self, machine: Machine, *command: str | Path, **variables: str) -> Process:
        """The variables lack their prefix. The process has the secret, unless they replace it."""
        variables = {f"LEASEHOLD_{name}": value for name, value in ({"SECRET": self.secret} | variables).items()}
        files = self.folder / f"{next(self.numbers)}-{Path(command[1]).name}"
        return Process(self.stack, files, *command, host=machine, variables=variables)

    def agent(self, machine: Machine, *flags: str | Path, **variables: str) -> Process:
        return self.spawn(machine, "leasehold", "agent", "--lan", *flags, **variables)

    def run(self, machine: Machine, *args: str | Path, **variables: str) -> tuple[int, str, str]:
        """The exit code, the output and the errors of a command of the program."""
        process = self.spawn(machine, "leasehold", *args, **variables)
        return process.process.wait(TIMEOUT_SECONDS), process.stdout.read_text(), process.stderr.read_text()

    def output(self, machine: Machine, *args: str | Path, **variables: str) -> str:
        code, output, errors = self.run(machine, *args, **variables)
        assert code == 0, errors
        return output

    def wait_until_waiting(self, machine: Machine) -> None:
        """Waits until `status` finds an agent without a cluster."""
        wait_for("a waiting agent", lambda: " is ready: waiting" in self.run(machine, "status", "--lan")[2])

    def form(self, machine: Machine, agents: list[Process], **variables: str) -> list[dict[str, str]]:
        self.output(machine, "init", "--lan", "--holders-gone", **variables)
        return [agent.ready() for agent in agents]

    def members(self, machine: Machine, **variables: str) -> list[dict[str, Any]]:
        """Empty while the cluster doesn't answer."""
        _, output, _ = self.run(machine, "members", "--lan", "--json", **variables)
        return [json.loads(line) for line in output.splitlines()]

    def wait_for_voters(self, asker: Machine, machines: list[Machine], **variables: str) -> list[dict[str, Any]]:
        """Waits until the members are voters at the present addresses of these machines."""

        def find() -> list[dict[str, Any]]:
            members = self.members(asker, **variables)
            hosts = [it["address"].rpartition(":")[0].strip("[]") for it in members if it["role"] != "learner"]
            return members if sorted(hosts) == sorted(machine.address for machine in machines) else []

        return wait_for("the voters", find)

    def token(self, machine: Machine, *flags: str, **variables: str) -> int:
        return int(self.output(machine, "run", "job", *flags, *PRINT_TOKEN, **variables))
