"""The correct job of job.py, with `SqlFence` in the transactions of a framework. verify_service.sh checks its entries.

    orm_job.py django|sqlalchemy

A holder counts the entries once, and numbers its own from there. So a late write after that count shows.
"""

import signal
import sys
import time
import uuid

import django
import leasehold
import sqlalchemy
from django.conf import settings
from django.db import connection, models
from sqlalchemy import orm

LIMITS = (
    "-c idle_in_transaction_session_timeout=10s -c tcp_user_timeout=10s "
    "-c tcp_keepalives_idle=5s -c tcp_keepalives_interval=1s"
)


class Django:
    def __init__(self) -> None:
        database = {"HOST": "service", "USER": "app", "NAME": "postgres", "OPTIONS": {"options": LIMITS}}
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
        django.setup()

        class Entry(models.Model):
            id = models.TextField(primary_key=True)
            token = models.BigIntegerField()

            class Meta:
                app_label = db_table = "ledger"

        self.entries = Entry.objects

    def take_over(self, lease: leasehold.Lease) -> int:
        self.fence = leasehold.SqlFence.open(connection, lease)
        return int(self.entries.count())

    def append(self, token: int, entry: str) -> None:
        with self.fence.transaction(connection):
            self.entries.get_or_create(id=entry, token=token)

    def disconnect(self) -> None:
        connection.close()


class SqlAlchemy:
    @orm.registry().mapped_as_dataclass
    class Entry:
        __tablename__ = "ledger"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        token: orm.Mapped[int] = orm.mapped_column(sqlalchemy.BigInteger)

    def __init__(self) -> None:
        url = "postgresql+psycopg://app@service/postgres"
        self.engine = sqlalchemy.create_engine(url, connect_args={"options": LIMITS})

    def take_over(self, lease: leasehold.Lease) -> int:
        # The end of this block rolls back.
        with orm.Session(self.engine) as session:
            self.fence = leasehold.SqlFence.open(session, lease)
            return session.query(self.Entry).count()

    def append(self, token: int, entry: str) -> None:
        with orm.Session(self.engine) as session, session.begin():
            self.fence.admit(session)
            session.merge(self.Entry(id=entry, token=token))

    def disconnect(self) -> None:
        self.engine.dispose()


def run_jobs(lease: leasehold.Lease, store: Django | SqlAlchemy) -> None:
    job = uuid.uuid4().hex
    number = None
    while True:
        try:
            lease.check()
            if number is None:
                number = store.take_over(lease)
            else:
                store.append(lease.token, f"{job} {number}")
                print(f"job {job} is done")
                job = uuid.uuid4().hex
                number += 1
        except (django.db.Error, sqlalchemy.exc.DBAPIError) as error:
            print(f"job {job} is tried again: {error}")
            store.disconnect()
        time.sleep(1)


def main(store: Django | SqlAlchemy) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with leasehold.Agent.from_env() as agent:
        while True:
            try:
                with agent.lock("ledger") as lease:
                    run_jobs(lease, store)
            except leasehold.Error as error:
                print(error)


if __name__ == "__main__":
    if sys.argv[1:] not in (["django"], ["sqlalchemy"]):
        sys.exit(__doc__)
    main(Django() if sys.argv[1] == "django" else SqlAlchemy())
