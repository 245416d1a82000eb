"""A fleet of processes sums up a partitioned table, while workers come, leave and crash.

    python examples/partitioned_table.py

Each row of the table `payments` belongs to the shard of its account. The owner of a shard adds its new rows to the
table `balances`, and moves the shard's checkpoint in the same transaction. The checkpoint has the owner's token, so the
database refuses an earlier owner. At the end, the program checks that each payment was counted exactly once.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import sqlite3
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from multiprocessing.process import BaseProcess
from pathlib import Path

import leasehold

GROUP, SHARDS = "payments", 12
ROWS_PER_TRANSACTION = 20
PATIENCE_SECONDS = 120

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE payments (id INTEGER PRIMARY KEY, shard INTEGER, account TEXT, amount INTEGER);
CREATE INDEX payments_by_shard ON payments (shard, id);
CREATE TABLE balances (account TEXT PRIMARY KEY, amount INTEGER);
CREATE TABLE checkpoints (shard INTEGER PRIMARY KEY, token INTEGER DEFAULT 0, last_id INTEGER DEFAULT 0);
"""


def open_database(path: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(path, timeout=PATIENCE_SECONDS, isolation_level=None))


@contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    database.execute("BEGIN IMMEDIATE")
    with database:
        yield


def consume_rows(database: sqlite3.Connection, shard: int, token: int) -> int:
    """Adds the next payments of a shard to the balances. Returns their number."""
    with transaction(database):
        # The fence. It also stops a worker that was paused for so long that its shard has moved.
        fence = "UPDATE checkpoints SET token = :token WHERE shard = :shard AND token <= :token"
        if database.execute(fence, {"token": token, "shard": shard}).rowcount == 0:
            raise leasehold.StaleToken(f"shard {shard} has a later owner than that with token {token}")
        rows = database.execute(
            """SELECT id, account, amount FROM payments JOIN checkpoints USING (shard)
               WHERE shard = ? AND id > last_id ORDER BY id LIMIT ?""",
            (shard, ROWS_PER_TRANSACTION),
        ).fetchall()
        if rows:
            add = "INSERT INTO balances VALUES (?, ?) ON CONFLICT DO UPDATE SET amount = amount + excluded.amount"
            database.executemany(add, [(account, amount) for _, account, amount in rows])
            database.execute("UPDATE checkpoints SET last_id = ? WHERE shard = ?", (rows[-1][0], shard))
    return len(rows)


def consume(shard: leasehold.Shard, path: Path) -> None:
    """Works on one shard until it is recalled. The return gives it back."""
    with open_database(path) as database:
        while not shard.recalled.is_set():
            if consume_rows(database, shard.index, shard.token) == 0:
                shard.recalled.wait(0.2)


def work(name: str, path: Path) -> None:
    """The program of every worker. On several machines, use `leasehold.from_env()` instead of `local`."""
    with leasehold.local(name=name) as client:
        client.shards(GROUP, SHARDS, lambda shard: consume(shard, path), ttl=5)
        client.wait()  # until SIGTERM or Ctrl-C; then it gives the shards back


def add_payments(database: sqlite3.Connection, count: int) -> None:
    accounts = [f"account-{random.randrange(200)}" for _ in range(count)]
    rows = [(leasehold.shard_of(account, SHARDS), account, random.randint(1, 100)) for account in accounts]
    with transaction(database):
        database.executemany("INSERT INTO payments (shard, account, amount) VALUES (?, ?, ?)", rows)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def run_fleet(client: leasehold.Client, database: sqlite3.Connection, path: Path) -> None:
    """Changes the fleet while it has work to do."""
    processes: dict[str, BaseProcess] = {}

    def start(*names: str) -> None:
        for name in names:
            processes[name] = multiprocessing.get_context("spawn").Process(target=work, args=(name, path))
            processes[name].start()

    def owners() -> Counter[str]:
        leases = client.leases(f"{GROUP}/shards/")
        return Counter(holder.agent for name, holder in leases if name.rpartition("/")[2].isdigit())

    def step(what: str, change: Callable[[], None], workers: str) -> None:
        add_payments(database, 3000)
        change()
        even = dict.fromkeys(workers, SHARDS // len(workers))
        wait_until("the shards are even", lambda: dict(owners()) == even)
        add_payments(database, 1000)
        left = "SELECT count(*) FROM payments JOIN checkpoints USING (shard) WHERE id > last_id"
        wait_until("all payments are consumed", lambda: database.execute(left).fetchone() == (0,))
        print(f"{what}: the workers have {even} shards", flush=True)

    try:
        step("a, b and c start", lambda: start("a", "b", "c"), "abc")
        step("d joins", lambda: start("d"), "abcd")
        step("a leaves", lambda: processes["a"].terminate(), "bcd")
        step("b crashes", lambda: processes["b"].kill(), "cd")
    finally:
        for process in processes.values():
            process.terminate()
        for process in processes.values():
            process.join()


def check(database: sqlite3.Connection) -> None:
    expected = database.execute("SELECT account, sum(amount) FROM payments GROUP BY account").fetchall()
    assert dict(database.execute("SELECT * FROM balances")) == dict(expected), "a payment is missing or counted twice"
    (token,) = database.execute("SELECT token FROM checkpoints WHERE shard = 0").fetchone()
    try:
        consume_rows(database, 0, token - 1)
    except leasehold.StaleToken:
        (count,) = database.execute("SELECT count(*) FROM payments").fetchone()
        print(f"Each of {count} payments was counted once, and the database refuses an earlier owner.")
    else:
        raise AssertionError("the database has accepted an earlier owner")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        os.environ["LEASEHOLD_LOCAL_DIR"] = f"{folder}/cluster"  # A cluster for this example alone.
        path = Path(folder, "payments.db")
        with leasehold.local() as client, open_database(path) as database:
            database.executescript(SCHEMA)
            database.executemany("INSERT INTO checkpoints (shard) VALUES (?)", [(n,) for n in range(SHARDS)])
            run_fleet(client, database, path)
            check(database)


if __name__ == "__main__":
    main()
