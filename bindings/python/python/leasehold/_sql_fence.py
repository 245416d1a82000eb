"""`SqlFence`: a row in a SQL database that refuses transactions whose lease has ended.

Each transaction updates the row if it has the holder's token, and so locks it until its own end. The opening of a
successor needs that lock. So a transaction of an earlier holder has either ended before the opening, and the successor
reads what it has written, or it is refused. The opening commits, because a rollback would take the token back.

A lease on several names has a row for each. All holders lock them in sorted order, so they can't deadlock.

On PostgreSQL, the transactions of one holder queue for an advisory lock, and only the first asks for the row. If they
queued for the row, the server would hand it to each connection of a paused holder in turn. It would do so even after
the successor's opening, because an update that has waited keeps the lock of a row that no longer matches.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Container, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, overload

from . import _sql_statements as sql
from ._arguments import Duration, refuse_secret, timeout_seconds
from ._errors import Rejected, StaleToken, Unavailable, UnknownEffect
from ._lease import Lease
from ._sql_connections import Connection, adapt, error_code

_OPENING_ATTEMPTS = 4
# An evicted session takes time to end, and another connection of the same holder may get the row first.
_ATTEMPTS_WITH_EVICTION = 100
_WAIT_AFTER_EVICTION_SECONDS = 0.1
_LOCK_TIMEOUT_MS_MAX = 2**31 - 1
_LOCK_NOT_AVAILABLE = "55P03"
_INSUFFICIENT_PRIVILEGE = "42501"


class SqlFence:
    """Refuses a transaction in PostgreSQL, MariaDB, MySQL or SQLite once a larger fencing token has opened the fence.

        with client.lock("orders") as lease:
            fence = leasehold.SqlFence.open(connection, lease)
            with fence.transaction(connection):
                connection.execute("UPDATE account SET balance = balance + 1")

    A connection is one of sqlite3, psycopg, psycopg2, pg8000, PyMySQL, mysqlclient, or the connector of MySQL or
    MariaDB. It can also be a `Session` or `Connection` of SQLAlchemy 2, or `django.db.connection`. The fence keeps
    none, so threads and the connections of a pool can share it, and it can be pickled. It covers only writes on the
    connection that it is given, and so only the default bind of a session. Its transactions run one at a time.

    Errors of the database reach you as the driver or framework raises them. A serialization failure or a deadlock is no
    lost lease: repeat the transaction. If the connection breaks during a commit, the transaction may be applied.

    The tokens are in the table `fence`, which your migrations create and keep. All writers need the same table.
    Deleting a row forgets its token, and its holder gets `Rejected`. In Django, create the table with
    `migrations.RunSQL`. With SQLAlchemy, declare it in the `metadata` of your models. Alembic's autogenerate then
    creates it if necessary, and never drops it. If your configuration of Alembic already hides the table, keep that,
    and declare nothing.

    It needs PostgreSQL 11 or later, and takes an advisory lock there. On PostgreSQL, watch for two problems:

    - A long backup slows a busy holder. Each transaction writes a new version of the fence's row, and PostgreSQL keeps
      all versions while the backup's snapshot is open. After 10,000 transactions, each further transaction takes about
      seven times as long, until the backup ends. Any row that is often updated has this problem.
    - Behind a pooler such as PgBouncer, keep a holder's concurrent transactions below the size of the pool. Each
      transaction occupies a connection while it waits for its turn. If a paused holder occupies all connections, its
      successor can't reach the server to end that holder's session.

    Calls block. With an `AsyncSession` or `AsyncConnection` of SQLAlchemy, on asyncpg, psycopg, aiosqlite, aiomysql or
    asyncmy, write `await session.run_sync(fence.admit)`. Without SQLAlchemy, these drivers get a `TypeError`.
    """

    def __init__(self, *, _name: str | tuple[str, ...], _token: int) -> None:
        """Use `open`."""
        # Pickles have these attributes.
        self._name = _name
        self._token = _token

    @overload
    @classmethod
    def open(cls, connection: Any, name: Lease, *, evict_after: Duration | None = 10) -> SqlFence: ...
    @overload
    @classmethod
    def open(cls, connection: Any, name: str, token: int, *, evict_after: Duration | None = 10) -> SqlFence: ...
    @classmethod
    def open(
        cls, connection: Any, name: Lease | str, token: int | None = None, *, evict_after: Duration | None = 10
    ) -> SqlFence:
        """Stores and commits the token. From then on, no earlier holder can write, so call it before your first read.

        Give a lease to fence all of its names; a subtree, a shared lease or a permit gets `Rejected`. Or give one name
        and the token of an exclusive lease that covers it, and call `lease.check()` afterwards.

        It adds the missing rows. Without the table `fence`, it raises `Rejected` with the statement that creates it. It
        raises `LeaseLost` if the given lease has ended by the commit. After an error, it is safe to call it again. It
        expires the objects of the given `Session`, which an earlier holder may have changed.

        It waits for an earlier holder's open transaction. On PostgreSQL, it ends that holder's session after
        `evict_after`, which needs the same role or `pg_signal_backend`. If the row stays locked, it raises
        `Unavailable`. With `None`, and on other databases, it waits as long as the connection's settings allow.

        Raises `StaleToken` if a larger token is stored, and `Rejected` inside a transaction, which it would have to
        commit. So test it with Django's `TransactionTestCase`, not with `TestCase`. With pg8000, SQLAlchemy's
        `pool_pre_ping` leaves a transaction open on a `Connection`; give a `Session` there.
        """
        names, token = _names_and_token(name, token)
        fence = cls(_name=names[0] if len(names) == 1 else names, _token=token)
        patience = timeout_seconds(evict_after)
        if patience is not None and not patience >= 0:
            raise Rejected(f"`evict_after` is {evict_after}; give a duration that isn't negative, or `None`")

        database = adapt(connection)
        if database.is_in_use():
            raise Rejected(
                f"the fence {fence._label} can't be opened inside a transaction, because it must commit its token; "
                "commit or roll back first, and read your data only after the opening"
            )

        fence._store_token(database, patience)
        database.forget_reads()

        # The row may have been deleted, with the token of a successor. A lease that is still valid has had none.
        if isinstance(name, Lease):
            name.check()
        return fence

    def transaction(self, connection: Any) -> AbstractContextManager[None]:
        """Begins a transaction for a `with` block, and admits it or raises `StaleToken`.

        The end of the block commits, and an exception rolls back. Don't end the transaction inside the block, as
        `executescript` of sqlite3 and DDL on MariaDB and MySQL do. If the rest of the block may have written late,
        or if the connection was replaced inside it, its end raises `UnknownEffect`.

        Raises `Rejected` if a transaction is already open, even after a mere read. Roll back, and read in the block.
        In Django, it takes the place of `atomic()`, so with `ATOMIC_REQUESTS` the view needs `non_atomic_requests`.
        """
        return _Block(self._transaction(adapt(connection)))

    def admit(self, connection: Any) -> None:
        """Admits a transaction of SQLAlchemy that you begin and end yourself. It neither commits nor rolls back.

        Call it first in each transaction: after a read, the snapshot may lack an earlier holder's last writes.

        The database can end the transaction by itself, as MariaDB and MySQL do at `TRUNCATE` and other DDL. The fence
        then admits the rest again before the commit. If a successor has come in between, or if the connection was
        replaced, the commit raises `UnknownEffect`.

        Django and bare connections have no hook before the commit, so they get `Rejected`: use `transaction`.

        After `StaleToken`, you must roll back, as `begin()` does when the exception leaves its block. Raises
        `Rejected` with `AUTOCOMMIT`.
        """
        database = adapt(connection).for_admission()
        database.mark_session()
        self._admit(database)
        database.follow(self._mark, partial(self._confirm, database))

    def __repr__(self) -> str:
        return f"<SqlFence {self._label}, token {self._token}>"

    @property
    def _names(self) -> tuple[str, ...]:
        return (self._name,) if isinstance(self._name, str) else self._name

    @property
    def _label(self) -> str:
        first, *others = self._names
        return f"{first!r} (and {len(others)} more)" if others else repr(first)

    @property
    def _mark(self) -> str:
        """Tells this fence from the others in a transaction."""
        return f"<{hash(self._names)} {self._token}>"

    def _store_token(self, database: Connection, patience: float | None) -> None:
        attempts = 0
        attempts_max = _OPENING_ATTEMPTS
        while attempts < attempts_max:
            try:
                _check_table(database)

                # In a transaction of its own, because SQLite doesn't wait for the write lock after a read.
                with _opening_transaction(database, patience):
                    missing = {name for name in self._names if not database.execute(sql.HAS_ROW, name=name)}

                with _opening_transaction(database, patience):
                    if attempts > 0 and self._evict(database):
                        attempts_max = _ATTEMPTS_WITH_EVICTION
                        patience = _WAIT_AFTER_EVICTION_SECONDS
                        _limit_wait(database, patience)
                    self._lock_rows(database, sql.OPEN, missing)
                return
            except Exception as error:
                if patience is None or error_code(error) != _LOCK_NOT_AVAILABLE:
                    raise
            attempts += 1

        raise Unavailable(
            f"the fence {self._label} was not opened, because another transaction keeps it locked; "
            "try again, or find that session with `pg_blocking_pids` and end it"
        )

    def _evict(self, database: Connection) -> bool:
        try:
            evicted = [name for name in self._names if database.execute(sql.EVICT, name=name, token=self._token)]
        except Exception as error:
            if error_code(error) != _INSUFFICIENT_PRIVILEGE:
                raise
            raise Unavailable(
                f"the fence {self._label} was not opened, because a session that this role may not end keeps it "
                "locked; try again, and give all writers one role, or grant them `pg_signal_backend`"
            ) from error

        if evicted:
            logging.getLogger("leasehold").warning("ended a session that has kept the fence %r locked", evicted[0])
        return bool(evicted)

    @contextmanager
    def _transaction(self, database: Connection) -> Iterator[None]:
        if database.is_in_use():
            raise Rejected(
                f"the fence {self._label} can't begin a transaction, because the connection is inside one, whose "
                "reads may be outdated; roll back first, and read your data again inside the block"
            )

        with database.transaction():
            database.mark_session()
            self._admit(database)
            yield

            if not database.refuses_statements():
                self._confirm(database)

    def _confirm(self, database: Connection) -> None:
        """Makes sure that the transaction has the rows locked, and that no successor has come since the admission."""
        if database.is_replaced():
            raise UnknownEffect(
                f"the connection was replaced inside a transaction of the fence {self._label}, so only a part "
                "of the block may be applied; check the data, and reconnect only between blocks"
            )
        if database.dialect is sql.POSTGRESQL and database.execute(sql.IS_TRANSACTION_MARKED, mark=self._mark):
            return

        # If the block has committed or rolled back, the driver has begun another transaction, without the lock.
        # Only then can the token be stale here, and `StaleToken` would deny what the block has committed.
        try:
            self._admit(database)
        except (Rejected, StaleToken) as error:
            raise UnknownEffect(
                f"the block has ended its transaction, so it may have written without the fence {self._label}; "
                "use one block for each transaction"
            ) from error

    def _admit(self, database: Connection) -> None:
        if database.dialect is not sql.POSTGRESQL:
            self._lock_rows(database, sql.ADMIT)
            return

        database.execute(sql.AWAIT_TURN, name=self._names[0], token=self._token)
        self._lock_rows(database, sql.ADMIT)
        database.execute(sql.MARK_TRANSACTION, mark=self._mark)

    def _lock_rows(self, database: Connection, update: str, missing: Container[str] = ()) -> None:
        for name in self._names:
            # An upgraded table may have a required column of its owner, which fails even an insert that adds nothing.
            if name in missing:
                database.execute(database.dialect.add_row, name=name)

            changed = database.execute(update, name=name, token=self._token)
            if changed < 0:
                raise Rejected(
                    f"the fence {name!r} got no row count from the driver; call it before you enter a pipeline"
                )

            # Most drivers begin a transaction only with its first statement, so this can't be asked earlier.
            if name == self._names[0] and not database.keeps_locks():
                raise Rejected(
                    f"the fence {name!r} would protect nothing, because the connection commits each statement; "
                    "don't use SQLAlchemy's `AUTOCOMMIT`"
                )
            if not changed:
                raise self._refusal(database, name)

    def _refusal(self, database: Connection, name: str) -> Rejected | StaleToken:
        if not database.execute(sql.HAS_ROW, name=name):
            return Rejected(
                f"the fence {name!r} has no row: it was deleted, or opened in another database or after this "
                "transaction began; roll back, and acquire the lease again"
            )
        if database.execute(sql.IS_RESET, name=name, token=self._token):
            return Rejected(
                f"the fence {name!r} has lost token {self._token}, so an earlier holder may have written: its row was "
                "reset, or this connection finds another table `fence`; roll back, and acquire the lease again"
            )
        return StaleToken(
            f"token {self._token} is stale, because a larger token has opened the fence {name!r}; "
            "roll back, and acquire the lease again"
        )


class _Block:
    """One transaction. Unlike a generator's context manager, it is no decorator, whose coroutine would run unfenced."""

    def __init__(self, transaction: AbstractContextManager[None]) -> None:
        self._transaction = transaction
        self._is_used = False

    def __enter__(self) -> None:
        if self._is_used:
            raise Rejected("this fenced transaction was already used; call `fence.transaction` for each `with` block")
        self._is_used = True
        self._transaction.__enter__()

    def __exit__(self, *exception: Any) -> None:
        self._transaction.__exit__(*exception)


def _check_lease(lease: Lease) -> None:
    if not lease._is_exclusive:
        raise Rejected(
            f"the lease on {lease.name!r} can't open a fence, because it is shared or a permit, and the fence would "
            "refuse all holders but the newest; acquire an exclusive lease"
        )
    if lease.subtrees:
        raise Rejected(
            f"the subtree {lease.subtrees[0]!r} can't be fenced, because the holders of names in it lock other rows; "
            "call `SqlFence.open(connection, name, lease.token)` for each name that you use, then `lease.check()`"
        )


def _names_and_token(name: Lease | str, token: int | None) -> tuple[tuple[str, ...], int]:
    if isinstance(name, Lease):
        if token is not None:
            raise TypeError("a lease has its own token; give only the lease")
        _check_lease(name)
        return tuple(name.names), name.token

    if not isinstance(name, str):
        raise TypeError(f"the name must be a `Lease` or a str, not {type(name).__name__}; give the lease")
    refuse_secret(name, "a name")
    if not 0 < len(name.encode()) <= sql.NAME_BYTES_MAX or "\0" in name:
        raise Rejected(f"the name of a fence must have 1 to {sql.NAME_BYTES_MAX} bytes and no NUL; give `lease.name`")

    if not isinstance(token, int) or isinstance(token, bool):
        raise TypeError(f"the token must be an int, not {type(token).__name__}; give `lease.token`")
    if not 0 <= token <= sql.TOKEN_MAX:
        raise Rejected(f"the token {token} is negative or too large for a BIGINT; give `lease.token`")
    return (name,), token


@contextmanager
def _opening_transaction(database: Connection, patience: float | None) -> Iterator[None]:
    with database.transaction():
        if database.dialect is sql.POSTGRESQL:
            # At a higher level, each commit of a busy earlier holder would fail the opening.
            database.execute(sql.READ_COMMITTED)
            if patience is not None:
                _limit_wait(database, patience)
        yield


def _limit_wait(database: Connection, seconds: float) -> None:
    # For PostgreSQL, 0 is no limit.
    limit_ms = min(max(math.ceil(seconds * 1000), 1), _LOCK_TIMEOUT_MS_MAX)
    database.execute(sql.LIMIT_WAIT, limit=str(limit_ms))


def _check_table(database: Connection) -> None:
    with _opening_transaction(database, patience=None):
        # A new table would admit every token, and the real one may be in another database, or was dropped.
        if not database.execute(database.dialect.has_table):
            raise Rejected(
                "this connection finds no table `fence`; all writers need one and the same table, so if another "
                "database or schema has it, connect to that database or add the schema to `search_path`; otherwise "
                f"stop all writers, and run `{' '.join(database.dialect.create_table.split())}` in a migration"
            )

        # Only the operator knows to which name the token in a table without names belongs.
        if not database.execute(database.dialect.has_safe_key):
            raise Rejected(
                "the table `fence` lacks the unique key `name`, which on MariaDB and MySQL must be a VARBINARY(512) in "
                'InnoDB; keep its tokens, and follow "Upgrading the table of 0.1.5" in the manual\'s page on upgrades'
            )
