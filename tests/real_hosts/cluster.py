"""Three agents on hosts of their own, with TLS, data directories and default settings.

A fourth host has only clients.
"""

import itertools
import secrets
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from http_client import HttpClient
from network import Network
from processes import HOLD, Process, wait_for

AGENTS, OUTSIDE = [0, 1, 2], 3
PORT, HTTP_PORT = 7100, 7180
TTL_SECONDS = 10
FOR_EVER = 1e6


class Cluster:
    """No agent runs before `start`. The logs are in the folder. The end of the `ExitStack` ends everything."""

    def __init__(self, stack: ExitStack, folder: Path, program: Path) -> None:
        self.stack, self.folder, self.program = stack, folder, program
        self.network = Network(stack, len(AGENTS) + 1)
        self.addresses = [f"{self.network.hosts[index].address}:{PORT}" for index in AGENTS]
        self.discover = ",".join(self.addresses)
        self.secret = subprocess.check_output([program, "secret"], text=True).strip()
        self.wrapper: list[str] = []
        """A command that runs each later process."""
        self.agents: dict[int, Process] = {}
        self.numbers = itertools.count()
        token = secrets.token_hex(32)
        (folder / "token").write_text(token)
        self.http = [HttpClient(self.network.hosts[index], HTTP_PORT, token) for index in AGENTS]
        source = Path(__file__).with_name("slow_syncs.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", folder / "slow_syncs.so", source], check=True)

    def spawn(
        self, host: int, name: str, *command: str | Path, pipe: int | None = None, **variables: str
    ) -> Process:
        variables["LEASEHOLD_SECRET"] = self.secret
        files, on = self.folder / name, self.network.hosts[host]
        return Process(self.stack, files, *self.wrapper, *command, host=on, variables=variables, pipe=pipe)

    def spawn_agent(self, index: int, program: Path | None = None, pipe: int | None = None) -> None:
        name = f"agent-{index}"
        flags = [
            "--name",
            name,
            "--listen",
            self.addresses[index],
            "--discover",
            self.discover,
            "--expect",
            "3",
        ]
        flags += ["--data-dir", str(self.folder / name)]
        flags += ["--http", f"127.0.0.1:{HTTP_PORT}", "--http-token-file", str(self.folder / "token")]
        disk = {
            "LD_PRELOAD": f"{self.folder}/slow_syncs.so",
            "SYNC_DELAY_FILE": f"{self.folder}/delay-{index}",
        }
        self.agents[index] = self.spawn(
            index, name, program or self.program, "agent", *flags, pipe=pipe, **disk
        )

    def start(self) -> None:
        """Starts the agents that don't run yet, and waits until each one grants."""
        for index in AGENTS:
            if index not in self.agents:
                self.spawn_agent(index)
        for index in AGENTS:
            self.agents[index].ready()
            self.acquire(index)

    def slow_disk(self, index: int, seconds: float) -> None:
        new = self.folder / "delay"
        new.write_text(str(round(seconds * 1000)))
        new.rename(self.folder / f"delay-{index}")

    def client(self, host: int, *args: str, program: Path | None = None) -> Process:
        """A command that knows only the agent on its host, as a program that embeds it. From outside, it knows all."""
        connect = self.discover if host == OUTSIDE else self.addresses[host]
        name = f"{args[0]}-{next(self.numbers)}-at-{host}"
        return self.spawn(host, name, program or self.program, *args, LEASEHOLD_CONNECT=connect)

    def run(self, host: int, name: str, *flags: str, program: Path | None = None) -> Process:
        """Waits for the lease, prints its token, and holds it until the input is closed."""
        return self.client(host, "run", name, *flags, *HOLD, program=program)

    def acquire(self, index: int, within: float = 60) -> float:
        """Acquires a free name at this agent. Returns the seconds that this took. The lease expires by itself."""
        lease_id, begin = secrets.token_hex(16), time.monotonic()
        request = {"name": f"free/{lease_id}", "agent": "test", "lease_id": lease_id, "wait_ms": 1000}
        while True:
            status, answer = self.http[index].request("/v1/acquire", request)
            seconds = time.monotonic() - begin
            assert seconds <= within, f"an acquire at agent-{index} takes {seconds:.1f} s or more: {answer}"
            if status == 200:
                return seconds
            # A grant that has arrived after its ttl needs a new id.
            if status == 410:
                request["lease_id"] = secrets.token_hex(16)
            assert status in (0, 410, 423, 429, 503), answer
            time.sleep(0.05)

    def status(self, index: int) -> dict[str, Any]:
        status, answer = self.http[index].request("/v1/status")
        assert status == 200, f"agent-{index} gives no status: {answer}"
        return answer

    def waiters(self, index: int, name: str) -> int:
        status, answer = self.http[index].request(f"/v1/holder?name={name}")
        return answer["waiters"] if status == 200 else 0

    def leader(self, among: list[int] = AGENTS) -> int:
        def find() -> list[int]:
            statuses = {index: self.status(index) for index in among}
            term = max(status["term"] for status in statuses.values())
            wanted = ("leader", True, term)
            return [
                i for i, one in statuses.items() if (one["role"], one["has_quorum"], one["term"]) == wanted
            ]

        return wait_for("a leader", find)[0]

    def roles(self) -> tuple[int, int, int]:
        """The leader, and the two followers."""
        leader = self.leader()
        return leader, (leader + 1) % 3, (leader + 2) % 3

    def term(self, among: list[int] = AGENTS) -> int:
        return max(self.status(index)["term"] for index in among)
