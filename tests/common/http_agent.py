"""An agent on loopback, with leases over HTTP. By default, it is the only one of its cluster."""

import secrets
import uuid
from contextlib import ExitStack, closing
from pathlib import Path

from http_client import HttpClient
from loopback_cluster import LoopbackCluster, free_addresses

# Longer than any test.
TTL_MS = 600_000


class HttpAgent:
    """It is ready at once. The end of the `ExitStack` kills it."""

    def __init__(self, stack: ExitStack, folder: Path, program: Path, name: str = "agent-0", size: int = 1) -> None:
        (self.address,) = free_addresses(1)
        self.url = f"http://{self.address}"
        self.token = secrets.token_hex(16)
        self.url_with_password = f"http://me:{self.token}@{self.address}"
        port = int(self.address.rpartition(":")[2])
        self.http = stack.enter_context(closing(HttpClient(None, port, self.token)))

        (folder / "token").write_text(self.token)
        self.cluster = LoopbackCluster(stack, folder, program, size)
        self.cluster.names[0] = name
        self.cluster.spawn_founder(0, "--http", self.address, "--http-token-file", str(folder / "token"))
        for index in range(1, size):
            self.cluster.spawn_founder(index)
        self.cluster.wait_for_agents()

    def post(self, path: str, status: int, **body: object) -> None:
        found, answer = self.http.request(path, body)
        assert found == status, f"{found}: {answer}"

    def acquire(self, agent: str, status: int = 200, **options: object) -> str:
        """Returns the lease id."""
        lease_id = str(uuid.uuid4())
        self.post("/v1/acquire", status, agent=agent, lease_id=lease_id, ttl_ms=TTL_MS, **options)
        return lease_id

    def queue(self, agent: str, **options: object) -> str:
        return self.acquire(agent, 423, wait_ms=1, **options)

    def release(self, lease_id: str, exit_code: int = 0) -> None:
        self.post("/v1/release", 204, lease_id=lease_id, exit_code=exit_code)
