"""The web services in Rust and in Python, as shipped: no acknowledged write is lost or repeated.

Their ports are fixed, so `.ci/web-services` runs this in a network namespace of its own.
"""

import itertools
import os
import signal
import sys
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from processes import TIMEOUT_SECONDS, Process, repeat, wait_for

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = {
    "rust": [os.environ.get("WEB_SERVICE", "")],
    "python": [sys.executable, ROOT / "bindings/python/examples/web_service.py"],
}
WRITES = "this replica writes"

# A shell ignores SIGINT for its background jobs, and the replicas would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def post(port, note):
    """Whether the note is acknowledged. The note is its own key."""
    for _redirect in range(3):
        try:
            with closing(HTTPConnection("127.0.0.1", port, timeout=1)) as connection:
                connection.request("POST", "/notes", note, {"Idempotency-Key": note})
                answer = connection.getresponse()
        except (OSError, HTTPException):
            return False
        if answer.status != 307:
            return answer.status == 201
        port = urlsplit(answer.headers["Location"]).port
    return False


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


@pytest.mark.parametrize("language", COMMANDS)
def test_no_acknowledged_write_is_lost_or_repeated(tmp_path, monkeypatch, language):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as processes:
        service = Service(processes, tmp_path, COMMANDS[language])
        for number in range(3):
            service.start(number)

        with ExitStack() as clients:
            repeat(clients, service.write_twice, threads=3)
            while service.next_writer() != 0:
                pass

            for fault, exit_code in [(signal.SIGKILL, -9), (signal.SIGSTOP, -9), (signal.SIGINT, None)]:
                preferred = service.replicas[0].process
                preferred.send_signal(fault)
                assert service.next_writer() != 0
                assert exit_code in (preferred.wait(TIMEOUT_SECONDS), None)

                # The substitute yields, and lives on.
                service.start(0)
                assert service.next_writer() == 0
                for replica in service.replicas.values():
                    replica.assert_running()

        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for port in range(8000, 8003):
            with without_proxy.open(f"http://127.0.0.1:{port}/notes") as notes:
                assert Counter(notes.read().decode().split()) == Counter(service.acknowledged)
        print(f"{len(service.acknowledged)} acknowledged writes")
