"""A replica of a program whose job books an entry once a second, in PostgreSQL or Redis. verify_service.sh checks them.

    job.py postgres|redis VARIANT

unfenced-MS      has no fence, and writes this many milliseconds after its check
two-statements   reads the largest token, and then writes
read-first       fences each write, but counts the entries before it sends its token
retry            gives each attempt a new id, so that a retry isn't idempotent
correct          has none of these bugs, and takes each of the windows in turn
"""

import itertools
import signal
import sys
import time
import uuid
from contextlib import closing
from pathlib import Path

import leasehold
import psycopg
import redis

VARIANTS = ["correct", "unfenced-0", "unfenced-5", "unfenced-300", "two-statements", "read-first", "retry"]
HERE = Path(__file__).parent


class Postgres:
    def __init__(self) -> None:
        self.connection = psycopg.connect("host=service user=app dbname=postgres")

    def largest_token(self) -> int:
        return int(self.connection.execute("SELECT coalesce(max(token), 0) FROM ledger").fetchall()[0][0])

    def count(self) -> int:
        return int(self.connection.execute("SELECT count(*) FROM ledger").fetchall()[0][0])

    def append(self, token: int, entry: str) -> None:
        self.connection.execute("INSERT INTO ledger (token, id) VALUES (%s, %s) ON CONFLICT DO NOTHING", (token, entry))
        self.connection.commit()

    def append_fenced(self, token: int, entry: str) -> None:
        values = {"name": "ledger", "token": token, "id": entry}
        is_inserted = self.connection.execute((HERE / "fence.sql").read_bytes(), values).rowcount == 1
        # A repeated id changes no row either.
        if not is_inserted and self.connection.execute("SELECT FROM ledger WHERE id = %(id)s", values).rowcount == 0:
            raise leasehold.StaleToken(f"token {token} is stale")
        self.connection.commit()


class Redis:
    def __init__(self) -> None:
        self.connection = redis.Redis("service")

    def largest_token(self) -> int:
        return max((int(line.split()[0]) for line in self.connection.lrange("ledger", 0, -1)), default=0)

    def count(self) -> int:
        return int(self.connection.llen("ledger"))

    def append(self, token: int, entry: str) -> None:
        script = "return redis.call('LPOS', KEYS[1], ARGV[1]) or redis.call('RPUSH', KEYS[1], ARGV[1])"
        self.connection.eval(script, 1, "ledger", f"{token} {entry}")

    def append_fenced(self, token: int, entry: str) -> None:
        keys = ["{ledger}:fence", "ledger", "{ledger}:ids"]
        if self.connection.eval((HERE / "fence.lua").read_text(), len(keys), *keys, token, entry) == 0:
            raise leasehold.StaleToken(f"token {token} is stale")


def take_over(store: Postgres | Redis, variant: str, token: int) -> int:
    """Returns the number of the next entry."""
    if variant == "correct":
        store.append_fenced(token, f"start-{token}")
    return store.count()


def write(store: Postgres | Redis, variant: str, token: int, job: str, number: int, attempt: int) -> None:
    if variant in ("correct", "read-first"):
        store.append_fenced(token, f"{job} {number}")
    elif variant == "retry":
        store.append_fenced(token, f"{job}/{attempt}")
    elif variant.startswith("unfenced") or store.largest_token() <= token:
        store.append(token, job)


def run_jobs(lease: leasehold.Lease, service: type[Postgres | Redis], variant: str) -> None:
    windows_ms = [int(variant.removeprefix("unfenced-"))] if variant.startswith("unfenced") else [0]
    windows = itertools.cycle(ms / 1000 for ms in ([0, 5, 300] if variant == "correct" else windows_ms))
    job = uuid.uuid4().hex
    number = None
    for attempt in itertools.count():
        try:
            store = service()
            with closing(store.connection):
                if number is None:
                    number = take_over(store, variant, lease.token)
                for window in windows:
                    lease.check()
                    time.sleep(window)
                    write(store, variant, lease.token, job, number, attempt)
                    print(f"job {job} is done")
                    job = uuid.uuid4().hex
                    number += 1
                    time.sleep(1 - window)
        except (psycopg.OperationalError, redis.ConnectionError, redis.TimeoutError) as error:
            print(f"job {job} is tried again: {error}")


def main(service: type[Postgres | Redis], variant: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with leasehold.Agent.from_env() as agent:
        while True:
            try:
                with agent.lock("ledger") as lease:
                    run_jobs(lease, service, variant)
            except leasehold.Error as error:
                print(error)


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("postgres", "redis") or sys.argv[2] not in VARIANTS:
        sys.exit(__doc__)
    main(Postgres if sys.argv[1] == "postgres" else Redis, sys.argv[2])
