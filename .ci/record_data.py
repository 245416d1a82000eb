"""Lets a released program write its data, which every later release must open.

    python3 .ci/record_data.py PROGRAM tests/released/VERSION [RECORDING...]

Each recording is an archive, and a JSON file with what the program reported at the end. The default is all:

- `data`: the directory of an only agent that was killed. It has every kind of state twice: under `snapshot/` in a
  snapshot, and under `log/` in the log entries after it.
- `cluster`: the directories of three founders that were stopped. The last one lacks the lease `late`.
- `local`: the directory of a local cluster whose server was killed while a command held a lease.
- `last-sets`, `last-run`, `last-delay`: the directory of an only agent that was killed. It has no snapshot, and its log
  ends with waiting sets, with a job that still runs, or with a lock delay.
- `full-runs`: the directory of an only agent that was killed. Its snapshot has a full table of runs. In the log after
  it, a new job has taken the place of `over/0`. The slot of `over/1` is over, too.
- `certs`: an authority, and a certificate for each role.
"""

import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests/common"))
from http_agent import HttpAgent
from processes import HOLD, PRINT_TOKEN, Process, clean_environment, wait_for

DAY_MS = 24 * 60 * 60 * 1000
KINDS = ["held", "shared", "permits", "revoked", "delayed", "job", "failed-job", "größe 1"]
KINDS += ["set-a", "set-b", "tree", "tree/file", "any-a", "any-b", "free", "late-job"]
KINDS += ["group/shards/workers", "group/shards/0", "group/shards/1"]
RUNS_MAX = 10_000


def yearly_from_now() -> str:
    """A schedule whose slot has just begun. A cluster grants no slot that began before its bootstrap."""
    start = datetime.now(UTC) + timedelta(seconds=1)
    time.sleep(1)
    return start.strftime("%S %M %H %d %m *")


class Recorder:
    def __init__(self, agent: HttpAgent) -> None:
        self.http = agent.http
        self.cluster = agent.cluster
        self.lease_ids: dict[str, str] = {}
        self.cron = yearly_from_now()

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
            lease_id = self.acquire(f"{prefix}/{name}", "anna", cron=self.cron)
            self.post("release", lease_id=lease_id, exit_code=exit_code)
        self.acquire(f"{prefix}/größe 1", "jürgen")
        self.create_sets_and_shards(prefix)
        self.create_lock_delay(f"{prefix}/delayed")

    def create_lock_delay(self, name: str) -> None:
        self.acquire(name, "anna", ttl_ms=3000, lock_delay_ms=DAY_MS)
        while not self.cluster.query("holder", name)[0]["lock_delay"]:
            time.sleep(0.2)

    def create_sets_and_shards(self, prefix: str) -> None:
        self.acquire(
            f"{prefix}/set-a", "anna", names=[f"{prefix}/set-b"], subtrees=[f"{prefix}/tree"], program="p"
        )
        self.acquire(f"{prefix}/tree/file", "bert", wait_ms=1)
        self.acquire(f"{prefix}/set-b", "cleo", names=[f"{prefix}/free"], wait_ms=1, metadata="waits for two")
        for agent in ["anna", "bert", "cleo"]:
            self.acquire(f"{prefix}/any", agent, any_of=[f"{prefix}/any-a", f"{prefix}/any-b"], wait_ms=1)
        lease_id = self.acquire(f"{prefix}/late-job", "anna", cron=self.cron)
        self.post("release", lease_id=lease_id)
        # The cluster knows a shard group only as these leases.
        for number, agent in enumerate(["anna", "bert"]):
            metadata = f'{{"shards":2,"worker":"{number + 1:016x}","address":"{agent}:80"}}'
            self.acquire(f"{prefix}/group/shards/workers", agent, mode="shared", metadata=metadata)
            self.acquire(f"{prefix}/group/shards/{number}", agent, metadata=metadata)

    def end_with_waiting_sets(self) -> list[str]:
        self.acquire("a", "anna", program="holder")
        self.acquire("a", "bert", names=["b", "c"], wait_ms=1, program="backup")
        # The holder passes the set that waits for it. Another program doesn't.
        self.acquire("b", "anna", program="holder")
        self.acquire("c", "cleo", names=["d"], wait_ms=1, program="other")
        return ["a", "b", "c", "d"]

    def end_with_a_run(self) -> list[str]:
        self.post("release", lease_id=self.acquire("done", "anna", cron=self.cron), exit_code=0)
        self.acquire("running", "anna", cron=self.cron)
        return ["done", "running"]

    def end_with_a_lock_delay(self) -> list[str]:
        self.create_lock_delay("delayed")
        return ["delayed"]

    def write_two_entries(self, number: int) -> None:
        lease_id = f"f1e2d3c4b5a69788{number + 1:016x}"
        self.post("acquire", name=f"filler/{number % 64}", agent="f", lease_id=lease_id, mode="shared")
        self.post("release", lease_id=lease_id)

    def write_until_snapshot(self) -> None:
        """Commands can share a log entry, so their number doesn't say when the snapshot comes."""
        snapshots = self.cluster.data_dir(0) / "snapshots"
        earlier = set(snapshots.iterdir())
        written = 0
        with ThreadPoolExecutor(4) as pool:
            while set(snapshots.iterdir()) <= earlier:
                list(pool.map(self.write_two_entries, range(written, written + 200)))
                written += 200

    def run_numbered_job(self, number: int) -> None:
        """Each third job fails."""
        lease_id = f"b7d9f1a3c5e70246{number + 1:016x}"
        self.post("acquire", name=f"job/{number}", agent="anna", lease_id=lease_id, cron=self.cron)
        self.post("release", lease_id=lease_id, exit_code=int(number % 3 == 0))

    def end_with_a_full_table_of_runs(self) -> list[str]:
        over = ["over/0", "over/1"]
        for name in over:
            self.post("release", lease_id=self.acquire(name, "anna", cron="* * * * * *", wait_ms=5000), exit_code=0)
            time.sleep(1)

        # The horizon moves to the slot of the forgotten run, so the other jobs need a later one.
        self.cron = yearly_from_now()
        last = RUNS_MAX - len(over)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.run_numbered_job, range(last)))
        self.write_until_snapshot()
        self.run_numbered_job(last)
        return [*over, "job/0", "job/1", f"job/{last}"]


def pack(archive: Path, folder: Path, *entries: str) -> None:
    subprocess.run(["tar", "--sparse", "-czf", archive, *entries], cwd=folder, check=True)


def record_data(stack: ExitStack, folder: Path, program: Path, archive: Path) -> dict[str, Any]:
    recorder = Recorder(HttpAgent(stack, folder, program, "released"))
    cluster = recorder.cluster
    cluster.query("memory-budget", "300")
    recorder.create_every_kind("snapshot")
    recorder.write_until_snapshot()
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
    pack(archive, folder, "data")
    return reports


def record_cluster(stack: ExitStack, folder: Path, program: Path, archive: Path) -> dict[str, Any]:
    recorder = Recorder(HttpAgent(stack, folder, program, size=3))
    cluster = recorder.cluster
    recorder.create_every_kind("log")
    statuses = cluster.query("status")

    cluster.agents[2].stop()
    recorder.acquire("late", "anna")
    names = [cluster.query("holder", name)[0] for name in [*(f"log/{kind}" for kind in KINDS), "late"]]
    for index in [1, 0]:
        cluster.agents[index].stop()

    pack(archive, folder, *cluster.names)
    return {"statuses": statuses, "names": names}


def record_local(stack: ExitStack, folder: Path, program: Path, archive: Path) -> dict[str, Any]:
    directory = folder / "local"
    variables = {"LEASEHOLD_LOCAL": "true", "LEASEHOLD_LOCAL_DIR": str(directory)}

    def output(*args: str) -> str:
        return subprocess.check_output([program, *args], env=clean_environment() | variables, text=True)

    server = Process(stack, folder / "server", program, "local-server", directory)
    wait_for("the server", (directory / "endpoint").exists)
    output("run", "job", "--cron", "@yearly", "--timezone", "UTC", "--", "true")
    holder = Process(stack, folder / "holder", program, "run", "held", "--ttl", "24h", *HOLD, variables=variables)
    holder.wait_for_output("\n")
    reports = {
        "last_token": output("run", "ended", *PRINT_TOKEN).strip(),
        "status": json.loads(output("status", "--json")),
        "names": [json.loads(output("holder", name, "--json")) for name in ["job", "held", "ended"]],
    }

    # The holder would replace a killed server. A stopped one has the same files. The reserve is only space.
    server.process.send_signal(signal.SIGSTOP)
    pack(archive, folder, "--exclude=reserve-*", "local")
    server.process.send_signal(signal.SIGCONT)
    holder.process.communicate()
    return reports


def record_end_of_log(
    write: Callable[[Recorder], list[str]], stack: ExitStack, folder: Path, program: Path, archive: Path
) -> dict[str, Any]:
    recorder = Recorder(HttpAgent(stack, folder, program, "released"))
    cluster = recorder.cluster
    names = [cluster.query("holder", name)[0] for name in write(recorder)]
    reports = {"status": cluster.query("status")[0], "names": names, "lease_ids": recorder.lease_ids}
    cluster.kill_agents()

    cluster.data_dir(0).rename(folder / "data")
    pack(archive, folder, "data")
    return reports


def record_certs(stack: ExitStack, folder: Path, program: Path, archive: Path) -> dict[str, Any]:
    def certs(*args: str) -> None:
        subprocess.run([program, "certs", *args, "--dir", "certs", "--days", "36500"], cwd=folder, check=True)

    roles = ["member", "client", "reader"]
    certs("init")
    for role in roles:
        certs("issue", f"old-{role}", "--role", role)

    pack(archive, folder, "certs")
    return {"roles": roles}


RECORDINGS: dict[str, Callable[[ExitStack, Path, Path, Path], dict[str, Any]]] = {
    "data": record_data,
    "cluster": record_cluster,
    "local": record_local,
    "last-sets": partial(record_end_of_log, Recorder.end_with_waiting_sets),
    "last-run": partial(record_end_of_log, Recorder.end_with_a_run),
    "last-delay": partial(record_end_of_log, Recorder.end_with_a_lock_delay),
    "full-runs": partial(record_end_of_log, Recorder.end_with_a_full_table_of_runs),
    "certs": record_certs,
}


def main() -> None:
    program = Path(sys.argv[1]).resolve()
    target = Path(sys.argv[2]).resolve()
    for name in sys.argv[3:] or RECORDINGS:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            reports = RECORDINGS[name](stack, folder, program, target / f"{name}.tar.gz")
        (target / f"{name}.json").write_text(json.dumps(reports, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
