"""Three replicas of a web service share one SQLite file. Each reads, one writes, and the others send it writes.

    python web_service.py 0    # and 1, and 2, each in a terminal of its own
    curl --retry 10 -H 'Idempotency-Key: 1' -d 'hello' http://127.0.0.1:8001/notes
    curl http://127.0.0.1:8002/notes

Replica 0 writes once it has run for 10 s. If it stops, dies or is paused, another replica takes over, and yields when
replica 0 has run for that time again. While no replica can write, the answer is 503, also during a migration under
`leasehold run notes.db`. A write that is repeated with the same key has one effect.

On Linux, the watchdog kills a writer that is paused for most of its ttl, so run each replica under a supervisor.
"""

from __future__ import annotations

import logging
import signal
import sqlite3
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import leasehold

FILE = "data/notes.db"
ELECTION = "notes.db"
# Only one replica: two that prefer each other would take turns for ever.
PREFERRED = "replica-0"
# The preferred replica campaigns only after this time. So a release that crashes soon after each start never writes.
PROBATION_SECONDS = 10
# Marks a write that a replica has forwarded. Not `Via`, which every proxy adds.
FORWARDED = "Notes-Forwarded"
FORWARD_SECONDS = 3
NOTE_BYTES_MAX = 1 << 20
TABLES = """
    PRAGMA journal_mode = WAL; -- so that a paused reader can't block the writer
    CREATE TABLE IF NOT EXISTS note (text TEXT);
    CREATE TABLE IF NOT EXISTS written (id TEXT PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS writer (token INTEGER);
"""


class Writer:
    """The only way from a request to the connection that writes. That connection is open while this replica leads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: tuple[sqlite3.Connection, leasehold.Lease] | None = None

    @contextmanager
    def opened(self, lease: leasehold.Lease) -> Iterator[None]:
        """At its end, this waits for the write that has begun. So no request writes after the lease is given up."""
        with closing(sqlite3.connect(FILE, check_same_thread=False)) as db:
            self._open = db, lease
            try:
                yield
            finally:
                with self._lock:
                    self._open = None

    def write(self, key: str | None, text: str) -> bool:
        """Returns false if this replica doesn't write. Then nothing has happened."""
        with self._lock:
            if self._open is None:
                return False
            db, lease = self._open
            if lease.recalled.is_set():
                return False

            try:
                return insert_note(db, lease.token, key, text)
            except sqlite3.Error:
                # The effect is unknown. The next writer opens the file anew, and the client's retry finds out.
                db.close()
                self._open = None
                lease.release()
                raise


def create_tables() -> None:
    """Retries, because SQLite doesn't wait for its lock when several replicas switch a new file to WAL."""
    while True:
        try:
            with closing(sqlite3.connect(FILE)) as db:
                db.executescript(TABLES)
            return
        except sqlite3.OperationalError as error:
            if "database is locked" not in str(error):
                raise
            logging.info("waiting for the lock of %s", FILE)
            time.sleep(0.1)


def insert_note(db: sqlite3.Connection, token: int, key: str | None, text: str) -> bool:
    """Returns false if a leader with a larger token has written: without a watchdog, this process may have paused."""
    with db:
        db.execute("INSERT INTO writer SELECT 0 WHERE NOT EXISTS (SELECT * FROM writer)")
        if not db.execute("UPDATE writer SET token = ? WHERE token <= ?", [token, token]).rowcount:
            return False
        if key is None or db.execute("INSERT OR IGNORE INTO written VALUES (?)", [key]).rowcount:
            db.execute("INSERT INTO note VALUES (?)", [text])
    return True


def write_when_elected(agent: leasehold.Agent, url: str, writer: Writer) -> None:
    """Starts the loop that asks for the lease, and again after each loss or yield."""
    if agent.name == PREFERRED:
        time.sleep(PROBATION_SECONDS)

    def write(lease: leasehold.Lease) -> None:
        with writer.opened(lease):
            print(f"this replica writes, with token {lease.token}", flush=True)
            lease.recalled.wait()

    # No write outlives this process, so a crash needn't cost the ttl.
    is_linux = sys.platform == "linux"
    agent.singleton(
        ELECTION,
        write,
        metadata=url,
        watchdog=is_linux,
        ends_with_process=is_linux,
        yield_to=lambda waiter: waiter.agent == PREFERRED,
    )


class Server(ThreadingHTTPServer):
    request_queue_size = 1024  # with the default of 5, a burst of callers gets its connections reset

    def __init__(self, port: int, agent: leasehold.Agent) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{port}/notes"
        self.agent = agent
        self.writer = Writer()


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        with closing(sqlite3.connect(FILE)) as db:
            notes = db.execute("SELECT text FROM note ORDER BY rowid").fetchall()
        self.answer(HTTPStatus.OK, "".join(f"{text}\n" for (text,) in notes))

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > NOTE_BYTES_MAX:
            self.answer(HTTPStatus.BAD_REQUEST, f"give a Content-Length of at most {NOTE_BYTES_MAX}\n")
            return
        body = self.rfile.read(int(length))
        if len(body) < int(length):
            return  # The sender has died.

        key = self.headers.get("Idempotency-Key")
        try:
            is_written = self.server.writer.write(key, body.decode(errors="replace")) or self.forward(key, body)
        except (leasehold.Error, sqlite3.Error, OSError, HTTPException) as error:
            self.log_error("a write has failed: %s", error)
            is_written = False

        if is_written:
            self.answer(HTTPStatus.CREATED, "")
        else:
            self.answer(HTTPStatus.SERVICE_UNAVAILABLE, "no replica can write now; try again\n")

    def forward(self, key: str | None, body: bytes) -> bool:
        """Sends the write to the leader, but only once: two replicas can take each other for the leader."""
        if FORWARDED in self.headers:
            return False
        leader = self.server.agent.election(ELECTION).leader()
        url = "" if leader is None else leader.proposal.decode(errors="replace")

        # A holder without a URL is no replica, but for example a migration.
        if not url.startswith("http://") or url == self.server.url:
            return False

        request = urllib.request.Request(url, body, {FORWARDED: "1"})
        if key is not None:
            request.add_header("Idempotency-Key", key)
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        without_proxy.open(request, timeout=FORWARD_SECONDS).close()
        return True

    def answer(self, status: HTTPStatus, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    if sys.argv[1:] not in (["0"], ["1"], ["2"]):
        sys.exit("give the number of this replica: 0, 1 or 2")
    number = int(sys.argv[1])
    logging.basicConfig(level=logging.INFO)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # also before the `wait`, for a graceful stop

    # Without `with`, which would wait for the other replicas. Reads work before they run.
    agents = [f"127.0.0.1:710{each}" for each in range(3)]
    agent = leasehold.Agent(
        f"replica-{number}", listen=agents[number], founders=agents, data_dir=f"data/replica-{number}"
    )
    create_tables()

    server = Server(8000 + number, agent)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    write_when_elected(agent, server.url, server.writer)
    agent.wait()


if __name__ == "__main__":
    main()
