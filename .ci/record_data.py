"""Lets a released program write a data directory, which every later release must open.

    python3 .ci/record_data.py PROGRAM tests/released/VERSION

Writes `data.tar.gz`, and `data.json` with what the program reported just before it was killed. The directory has every
kind of state twice: under `snapshot/` in a snapshot, and under `log/` in the log entries after it.
"""

import json
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests/common"))
from http_agent import HttpAgent

DAY_MS = 24 * 60 * 60 * 1000
KINDS = ["held", "shared", "permits", "revoked", "delayed", "job", "failed-job", "größe 1"]
KINDS += ["set-a", "set-b", "tree", "tree/file", "any-a", "any-b", "free", "late-job"]
KINDS += ["group/shards/workers", "group/shards/0", "group/shards/1"]


class Recorder:
    def __init__(self, agent: HttpAgent) -> None:
        self.http = agent.http
        self.cluster = agent.cluster
        self.lease_ids: dict[str, str] = {}

    def post(self, path: str, **body: object) -> None:
        status, answer = self.http.request(f"/v1/{path}", body)
        assert 200 <= status < 300 or answer["state"] == "waiting", answer

    def acquire(self, name: str, agent: str, **options: object) -> str:
        lease_id = self.lease_ids[f"{name} {agent}"] = f"a5c3e1f7b9d24680{len(self.lease_ids) + 1:016x}"
        request = {"name": None if "any_of" in options else name, "ttl_ms": DAY_MS, **options}
        self.post("acquire", agent=agent, lease_id=lease_id, **request)
        return lease_id

    def create_every_kind(self, prefix: str) -> None:
        self.acquire(f"{prefix}/held", "anna", metadata="row 7 of 9")
        self.acquire(f"{prefix}/held", "bert", wait_ms=1)
        self.acquire(f"{prefix}/held", "cleo", wait_ms=1, mode="shared")
        for agent in ["anna", "bert"]:
            self.acquire(f"{prefix}/shared", agent, mode="shared")
        for agent in ["anna", "bert", "cleo"]:
            self.acquire(f"{prefix}/permits", agent, mode="permits", permits=2, wait_ms=1)
        self.acquire(f"{prefix}/revoked", "anna")
        self.cluster.query("revoke", f"{prefix}/revoked", "--reason", "maintenance", "--as", "operator")
        for name, exit_code in [("job", 0), ("failed-job", 3)]:
            lease_id = self.acquire(f"{prefix}/{name}", "anna", once_per_ms=366 * DAY_MS)
            self.post("release", lease_id=lease_id, exit_code=exit_code)
        self.acquire(f"{prefix}/größe 1", "jürgen")
        self.create_sets_and_shards(prefix)
        self.acquire(f"{prefix}/delayed", "anna", ttl_ms=3000, lock_delay_ms=DAY_MS)
        while not self.cluster.query("holder", f"{prefix}/delayed")[0]["lock_delay"]:
            time.sleep(0.2)

    def create_sets_and_shards(self, prefix: str) -> None:
        self.acquire(
            f"{prefix}/set-a", "anna", names=[f"{prefix}/set-b"], subtrees=[f"{prefix}/tree"], program="p"
        )
        self.acquire(f"{prefix}/tree/file", "bert", wait_ms=1)
        self.acquire(f"{prefix}/set-b", "cleo", names=[f"{prefix}/free"], wait_ms=1, metadata="waits for two")
        for agent in ["anna", "bert", "cleo"]:
            self.acquire(f"{prefix}/any", agent, any_of=[f"{prefix}/any-a", f"{prefix}/any-b"], wait_ms=1)
        lease_id = self.acquire(f"{prefix}/late-job", "anna", once_per_ms=366 * DAY_MS, late_ms=5000)
        self.post("release", lease_id=lease_id)
        # The cluster knows a shard group only as these leases.
        for number, agent in enumerate(["anna", "bert"]):
            metadata = f'{{"shards":2,"worker":"{number + 1:016x}","address":"{agent}:80"}}'
            self.acquire(f"{prefix}/group/shards/workers", agent, mode="shared", metadata=metadata)
            self.acquire(f"{prefix}/group/shards/{number}", agent, metadata=metadata)

    def write_two_entries(self, number: int) -> None:
        lease_id = f"f1e2d3c4b5a69788{number + 1:016x}"
        self.post("acquire", name=f"filler/{number % 64}", agent="f", lease_id=lease_id, mode="shared")
        self.post("release", lease_id=lease_id)


def main() -> None:
    program = Path(sys.argv[1]).resolve()
    target = Path(sys.argv[2]).resolve()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        recorder = Recorder(HttpAgent(stack, folder, program, "released"))
        cluster = recorder.cluster
        cluster.query("memory-budget", "300")
        recorder.create_every_kind("snapshot")

        # Commands can share a log entry, so their number doesn't say when the snapshot comes.
        written = 0
        with ThreadPoolExecutor(4) as pool:
            while not any((cluster.data_dir(0) / "snapshots").iterdir()):
                list(pool.map(recorder.write_two_entries, range(written, written + 200)))
                written += 200
        recorder.create_every_kind("log")

        names = [f"{prefix}/{kind}" for prefix in ["snapshot", "log"] for kind in KINDS]
        reports = {
            "status": cluster.query("status")[0],
            "names": [cluster.query("holder", name)[0] for name in names],
            "history": cluster.query("history", "snapshot/job"),
            "lease_ids": recorder.lease_ids,
        }
        cluster.kill_agents()

        cluster.data_dir(0).rename(folder / "data")
        (target / "data.json").write_text(json.dumps(reports, indent=1, ensure_ascii=False) + "\n")
        subprocess.run(["tar", "--sparse", "-czf", target / "data.tar.gz", "data"], cwd=folder, check=True)


if __name__ == "__main__":
    main()
