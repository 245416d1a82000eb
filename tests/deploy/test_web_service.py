"""The web service of the Python README under gunicorn, in containers that are scaled and reloaded.

The containers mount this machine's Python, which must have the package and gunicorn.
"""

import os
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from support import ROOT, docker, inspect, run, wait_for, wait_for_cluster

# The job counts up in two steps, so two schedulers at once would write one number twice. It has no fence, so a second
# scheduler also shows as a token that goes back.
JOB = """
import sqlite3, time

def job(lease):
    with sqlite3.connect("/service/counter.db", timeout=30) as db:
        (last,) = db.execute("SELECT coalesce(max(number), 0) FROM writes").fetchone()
        time.sleep(0.05)
        lease.check()
        db.execute("INSERT INTO writes VALUES (?, ?, ?)", (last + 1, lease.token, client.name))
"""


def readme_service():
    _, section = (ROOT / "bindings/python/README.md").read_text().split("## Servers with worker processes\n")
    code = re.search(r"```python\n(.*?)```", section, re.S)[1]
    code, jobs = re.subn(r"print\(.*", "job(lease)", code)
    assert jobs == 1
    return JOB + code


def test_one_scheduler_writes_while_replicas_are_scaled_and_reloaded(image, network, tmp_path):
    (tmp_path / "service.py").write_text(readme_service())

    def query(statement):
        with closing(sqlite3.connect(tmp_path / "counter.db", timeout=30, isolation_level=None)) as db:
            return db.execute(statement).fetchall()

    query("CREATE TABLE writes (number, token, writer)")
    folders = {"/usr", "/lib", "/lib64", sys.prefix, sys.base_prefix}
    options = [f"--volume={folder}:{folder}:ro" for folder in folders if Path(folder).exists()]
    options += [f"--volume={tmp_path}:/service", "--workdir=/service", "--tmpfs=/tmp", "--tmpfs=/var/tmp", "--user=0"]
    secret = run(os.environ["LEASEHOLD_PROGRAM"], "secret")
    variables = [f"LEASEHOLD_SECRET={secret}", "LEASEHOLD_DISCOVER=web:7100", "LEASEHOLD_EXPECT=3"]
    options += [f"--env={variable}" for variable in [*variables, f"PATH={sys.prefix}/bin"]]
    command = ["--entrypoint=gunicorn", image, "--workers=4", "--bind=0.0.0.0:8000", "service:app"]

    def start(count):
        return [network.start("web", *options, *command) for _ in range(count)]

    def serving(replicas):
        """Waits for their cluster and for more writes. Returns its id."""
        cluster, before = wait_for_cluster(replicas), len(query("SELECT * FROM writes"))
        wait_for("more writes", lambda: len(query("SELECT * FROM writes")) >= before + 2)
        return cluster

    def reload(replicas):
        before = query("SELECT max(token) FROM writes")
        docker("kill", "--signal=HUP", *replicas)
        wait_for("a new worker's write", lambda: query("SELECT max(token) FROM writes") > before)

    replicas = start(3)
    cluster = serving(replicas)
    replicas += start(2)
    assert serving(replicas) == cluster
    reload(replicas)
    assert serving(replicas) == cluster
    kept, stopped = replicas[-1:], replicas[:-1]
    docker("stop", "--time=30", *stopped)
    assert [inspect(replica)["State"]["ExitCode"] for replica in stopped] == [0] * 4
    assert serving(kept) == cluster
    reload(kept)
    assert serving(kept) == cluster

    numbers, tokens = zip(*query("SELECT number, token FROM writes ORDER BY rowid"), strict=True)
    assert list(numbers) == list(range(1, len(numbers) + 1)), "a write was doubled or lost"
    assert list(tokens) == sorted(tokens) and len(set(tokens)) >= 3
