"""The web services in Rust and in Python, as shipped: no acknowledged write is lost or repeated.

Their ports are fixed, so `.ci/web-services` runs this in a network namespace of its own.
"""

import itertools
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest
from processes import HOLD, TIMEOUT_SECONDS, Process, clean_environment, repeat, wait_for

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = {
    "rust": [os.environ.get("WEB_SERVICE", "")],
    "python": [sys.executable, ROOT / "bindings/python/examples/web_service.py"],
}
LEASEHOLD = Path(sys.executable).with_name("leasehold")
CONNECT = ["--connect", "127.0.0.1:7100"]
PORTS = range(8000, 8003)
PROBATION_SECONDS = 10
WRITES = "this replica writes"

# A shell ignores SIGINT for its background jobs, and the replicas would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def send(port, note, timeout=TIMEOUT_SECONDS):
    """Returns the status. The request comes as through a proxy, and the note is its own key."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        connection.request("POST", "/notes", note, {"Idempotency-Key": note, "Via": "1.1 proxy"})
        return connection.getresponse().status


def post(port, note):
    """Whether the note is acknowledged."""
    try:
        return send(port, note, timeout=1) == 201
    except (OSError, HTTPException):
        return False


def read(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", "/notes")
        return Counter(connection.getresponse().read().decode().split())


class Service:
    def __init__(self, stack, folder, command):
        self.stack = stack
        self.folder = folder
        self.command = command
        self.replicas = {}
        self.acknowledged = []
        self.numbers = itertools.count()
        self.terms_seen = Counter()

    def start(self, number):
        self.replicas[number] = Process(self.stack, self.folder / f"replica-{number}", *self.command, str(number))
        self.terms_seen[number] = 0

    def start_all(self):
        """Returns when each replica has taken a write."""
        for number in range(3):
            self.start(number)
        for port in PORTS:
            wait_for(f"a write at port {port}", partial(post, port, "first"))
        self.acknowledged.append("first")

    def next_writer(self):
        """Waits until a replica begins to write, and then until some writes are acknowledged."""

        def find():
            for number, replica in self.replicas.items():
                terms = replica.stdout.read_text().count(WRITES)
                if terms > self.terms_seen[number]:
                    self.terms_seen[number] = terms
                    return [number]

        (writer,) = wait_for("the next writer", find)
        count = len(self.acknowledged)
        wait_for("more writes", lambda: len(self.acknowledged) >= count + 10)
        return writer

    def write_twice(self):
        """Retries at one replica after the other, as a client would. Then it acts as if the answer had been lost."""
        number = next(self.numbers)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for attempt in itertools.count(number):
            if post(8000 + attempt % 3, f"note-{number}"):
                break
            assert time.monotonic() < deadline, "no replica writes"
            time.sleep(0.05)
        self.acknowledged.append(f"note-{number}")
        post(8000 + (attempt + 1) % 3, f"note-{number}")
        time.sleep(0.02)


@pytest.fixture(params=COMMANDS)
def service(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as processes:
        yield Service(processes, tmp_path, COMMANDS[request.param])


def test_no_acknowledged_write_is_lost_or_repeated(service):
    service.start_all()
    with ExitStack() as clients:
        repeat(clients, service.write_twice, threads=3)
        while service.next_writer() != 0:
            pass

        faults = [(signal.SIGKILL, -9), (signal.SIGSTOP, -9), (signal.SIGINT, None), (signal.SIGTERM, 0)]
        for fault, exit_code in faults:
            preferred = service.replicas[0].process
            preferred.send_signal(fault)
            assert service.next_writer() != 0
            assert exit_code in (preferred.wait(TIMEOUT_SECONDS), None)

            # The substitute yields, and lives on.
            service.start(0)
            assert service.next_writer() == 0
            for replica in service.replicas.values():
                replica.assert_running()

    for port in PORTS:
        assert read(port) == Counter(service.acknowledged)
    print(f"{len(service.acknowledged)} acknowledged writes")


def test_preferred_replica_that_keeps_crashing_never_writes(service):
    service.start_all()
    service.replicas[0].kill()
    for crash in range(3):
        started = time.monotonic()
        service.start(0)
        wait_for("a write through replica 0", partial(post, 8000, f"note-{crash}"))

        # Longer than a writer needs to yield. On a busy machine, the probation may be over by then.
        time.sleep(2)
        service.replicas[0].kill()
        has_written = WRITES in service.replicas[0].stdout.read_text()
        assert not has_written or time.monotonic() - started >= PROBATION_SECONDS


def test_each_replica_takes_the_writes_of_64_callers_behind_a_proxy(service):
    def write(number):
        """A reset connection or a redirect fails the test."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (status := send(PORTS[number % 3], f"note-{number}")) == 503:
            assert time.monotonic() < deadline, "this replica takes no write"
        assert status == 201

    service.start_all()
    before = read(8000)
    with ThreadPoolExecutor(64) as callers:
        # All callers are at one replica at a time.
        list(callers.map(write, sorted(range(1536), key=lambda number: number % 3)))
    assert read(8000) - before == Counter(f"note-{number}" for number in range(1536))


def test_replica_waits_while_another_one_creates_the_file(service):
    Path("data").mkdir()
    with closing(sqlite3.connect("data/notes.db", isolation_level=None)) as first:
        first.execute("BEGIN IMMEDIATE")
        service.start(1)
        service.replicas[1].wait_for_log("waiting for the lock")

    service.start(0)
    service.start(2)
    wait_for("a write", partial(post, 8001, "note"))


def test_replicas_read_and_refuse_writes_during_a_migration(service):
    service.start_all()
    service.replicas[0].wait_for_output(WRITES)
    before = read(8000)

    run = [LEASEHOLD, "run", "notes.db", "--as", "migration", *CONNECT, *HOLD]
    migration = Process(service.stack, service.folder / "migration", *run)
    transfer = [LEASEHOLD, "transfer", "notes.db", "--to", "migration", *CONNECT]
    wait_for("the transfer", lambda: subprocess.run(transfer, env=clean_environment(), check=False).returncode == 0)
    migration.wait_for_output("\n")
    for port in PORTS:
        assert (send(port, "refused"), read(port)) == (503, before)

    migration.process.stdin.close()
    for port in PORTS:
        wait_for("a write after the migration", partial(post, port, "later"))
    assert read(8000) - before == Counter(["later"])
