"""`SqlFence`: a row in a SQL database that refuses transactions whose lease has ended.

Each transaction updates the row unless it has a larger token, and so locks it until its own end. The opening of a
successor needs that lock. So a transaction of an earlier holder has either ended before the opening, and the successor
reads what it has written, or it is refused. The opening commits, because a rollback would take the token back.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from . import _sql_statements as sql
from ._arguments import Duration, refuse_secret, timeout_seconds
from ._errors import Rejected, StaleToken, Unavailable, UnknownEffect
from ._sql_connections import Connection, adapt, error_code

# After an eviction, another connection of the same holder may get the row first.
_OPENING_ATTEMPTS = 4
# The end of an evicted session takes time, however short `evict_after` is.
_SESSION_END_TIMEOUT = "10s"
_LOCK_TIMEOUT_MS_MAX = 2**31 - 1
_LOCK_NOT_AVAILABLE = "55P03"
_INSUFFICIENT_PRIVILEGE = "42501"


class SqlFence:
    """Refuses a transaction in PostgreSQL, MariaDB, MySQL or SQLite once a larger fencing token has opened the fence.

        with client.lock("orders") as lease:
            fence = leasehold.SqlFence.open(connection, lease.name, lease.token)
            with fence.transaction(connection):
                connection.execute("UPDATE account SET balance = balance + 1")

    A connection is one of sqlite3, psycopg, psycopg2, pg8000, PyMySQL, mysqlclient, or the connector of MySQL or
    MariaDB. It can also be a `Session` or `Connection` of SQLAlchemy 2, or `django.db.connection`. The fence keeps
    none, so threads and the connections of a pool can share it, and it can be pickled. It covers only writes on the
    connection that it is given, and so only the default bind of a session.

    Errors of the database reach you as the driver or framework raises them. A serialization failure or a deadlock is no
    lost lease: repeat the transaction. If the connection breaks during a commit, the transaction may be applied.

    The tokens are in the table `fence`. Deleting a row forgets its token. Only for exclusive leases.

    Calls block, and drivers for asyncio get a `TypeError`. Run the whole transaction with `asyncio.to_thread`.
    """

    def __init__(self, *, _name: str, _token: int) -> None:
        """Use `open`."""
        self._name = _name
        self._token = _token

    @classmethod
    def open(cls, connection: Any, name: str, token: int, *, evict_after: Duration | None = 10) -> SqlFence:
        """Stores and commits the token. From then on, no earlier holder can write, so call it before your first read.

        It creates the table and the name's row if they are missing. After an error, it is safe to call it again.
        It expires the objects of the given `Session`, which an earlier holder may have changed.

        It waits for an earlier holder's open transaction. On PostgreSQL, it ends that holder's session after
        `evict_after`, which needs the same role or `pg_signal_backend`. If the row stays locked, it raises
        `Unavailable`. With `None`, and on other databases, it waits as long as the connection's settings allow.

        Raises `StaleToken` if a larger token is stored, and `Rejected` inside a transaction, which it would have to
        commit. So test it with Django's `TransactionTestCase`, not with `TestCase`. With pg8000, SQLAlchemy's
        `pool_pre_ping` leaves a transaction open on a `Connection`; give a `Session` there.
        """
        _check_arguments(name, token)
        patience = timeout_seconds(evict_after)
        if patience is not None and not patience >= 0:
            raise Rejected(f"`evict_after` is {evict_after}; give a duration that isn't negative, or `None`")

        database = adapt(connection)
        if database.is_in_use():
            raise Rejected(
                f"the fence {name!r} can't be opened inside a transaction, because it must commit its token; "
                "commit or roll back first, and read your data only after the opening"
            )

        fence = cls(_name=name, _token=token)
        for attempt in range(_OPENING_ATTEMPTS):
            try:
                _provide_table(database, patience)
                fence._store_token(database, patience, evicts=attempt > 0)
                database.forget_reads()
                return fence
            except Exception as error:
                if patience is None or error_code(error) != _LOCK_NOT_AVAILABLE:
                    raise
        raise Unavailable(
            f"the fence {name!r} was not opened, because another transaction keeps it locked; "
            "try again, or find that session with `pg_blocking_pids` and end it"
        )

    def transaction(self, connection: Any) -> AbstractContextManager[None]:
        """Begins a transaction for a `with` block, and admits it or raises `StaleToken`.

        The end of the block commits, and an exception rolls back. Don't end the transaction inside the block, as
        `executescript` of sqlite3 and DDL on MariaDB and MySQL do. If the rest of the block may have written late,
        its end raises `UnknownEffect`.

        Raises `Rejected` if a transaction is already open; `admit` is for that case.
        """
        return _Block(self._transaction(adapt(connection)))

    def admit(self, connection: Any) -> None:
        """Admits a transaction that you begin and end yourself. It neither commits nor rolls back.

        Call it first in each transaction. The admission ends with the transaction, or with a rollback to a savepoint
        from before this call. If such a savepoint is released, a successor can't find your session to end it.

        After `StaleToken`, you must roll back, as `atomic()` and `begin()` do when the exception leaves their block.
        Raises `Rejected` with autocommit outside a transaction, and in a pipeline of psycopg.
        """
        self._admit(adapt(connection))

    def __repr__(self) -> str:
        return f"<SqlFence {self._name!r}, token {self._token}>"

    def _store_token(self, database: Connection, patience: float | None, *, evicts: bool) -> None:
        # In a transaction of its own, because SQLite doesn't wait for the write lock after a read.
        with _opening_transaction(database, patience):
            has_row = database.execute(sql.HAS_ROW, name=self._name)

        with _opening_transaction(database, patience):
            if evicts:
                self._evict(database)

            # An upgraded table may have a required column of its owner, which fails even an insert that adds nothing.
            if not has_row:
                database.execute(database.dialect.add_row, name=self._name)
            self._admit(database)

    def _evict(self, database: Connection) -> None:
        try:
            has_evicted = database.execute(sql.EVICT, name=self._name, token=self._token)
        except Exception as error:
            if error_code(error) != _INSUFFICIENT_PRIVILEGE:
                raise
            raise Unavailable(
                f"the fence {self._name!r} was not opened, because a session that this role may not end keeps it "
                "locked; try again, and give all writers one role, or grant them `pg_signal_backend`"
            ) from error
        if has_evicted:
            logging.getLogger("leasehold").warning("ended a session that has kept the fence %r locked", self._name)
            database.execute(sql.LIMIT_WAIT, limit=_SESSION_END_TIMEOUT)

    @contextmanager
    def _transaction(self, database: Connection) -> Iterator[None]:
        if database.is_in_use():
            raise Rejected(
                f"the fence {self._name!r} can't begin a transaction, because the connection is inside one; "
                "commit or roll back first, or call `admit` in that transaction"
            )

        with database.transaction():
            self._admit(database)
            yield

            if database.is_replaced():
                raise self._ended_early()
            if database.refuses_statements():
                return

            # If the block has committed or rolled back, the driver has begun another transaction, without the lock.
            # Only then can the token be stale here, and `StaleToken` would deny what the block has committed.
            try:
                self._admit(database)
            except (Rejected, StaleToken) as error:
                raise self._ended_early() from error

    def _ended_early(self) -> UnknownEffect:
        return UnknownEffect(
            f"the block has ended its transaction, so it may have written without the fence {self._name!r}; "
            "use one block for each transaction"
        )

    def _admit(self, database: Connection) -> None:
        changed = database.execute(sql.ADMIT, name=self._name, token=self._token)
        if changed < 0:
            raise Rejected(
                f"the fence {self._name!r} got no row count from the driver; call it before you enter a pipeline"
            )

        # Most drivers begin a transaction only with its first statement, so this can't be asked earlier.
        if not database.keeps_locks():
            raise Rejected(
                f"the fence {self._name!r} would protect nothing, because the connection commits each statement; "
                "use `with fence.transaction(connection)` or Django's `atomic()`, and not SQLAlchemy's `AUTOCOMMIT`"
            )
        if changed:
            return

        if not database.execute(sql.HAS_ROW, name=self._name):
            raise Rejected(
                f"the fence {self._name!r} has no row: it was deleted, or opened in another database or after this "
                "transaction began; roll back, and acquire the lease again"
            )
        raise StaleToken(
            f"token {self._token} is stale, because a larger token has opened the fence {self._name!r}; "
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


def _check_arguments(name: str, token: int) -> None:
    if not isinstance(name, str):
        raise TypeError(f"the name must be a str, not {type(name).__name__}; give `lease.name`")
    refuse_secret(name, "a name")
    if not 0 < len(name.encode()) <= sql.NAME_BYTES_MAX or "\0" in name:
        raise Rejected(f"the name of a fence must have 1 to {sql.NAME_BYTES_MAX} bytes and no NUL; give `lease.name`")

    if not isinstance(token, int) or isinstance(token, bool):
        raise TypeError(f"the token must be an int, not {type(token).__name__}; give `lease.token`")
    if not 0 <= token <= sql.TOKEN_MAX:
        raise Rejected(f"the token {token} is negative or too large for a BIGINT; give `lease.token`")


@contextmanager
def _opening_transaction(database: Connection, patience: float | None) -> Iterator[None]:
    with database.transaction():
        if database.dialect is sql.POSTGRESQL:
            # At a higher level, each commit of a busy earlier holder would fail the opening.
            database.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            if patience is not None:
                # For PostgreSQL, 0 is no limit.
                limit_ms = min(max(math.ceil(patience * 1000), 1), _LOCK_TIMEOUT_MS_MAX)
                database.execute(sql.LIMIT_WAIT, limit=str(limit_ms))
        yield


def _provide_table(database: Connection, patience: float | None) -> None:
    # Even with `IF NOT EXISTS`, a writer would need the right to create tables.
    if _has_table(database):
        return

    try:
        with _opening_transaction(database, patience):
            # PostgreSQL's default search path begins with the role's own schema.
            if database.dialect is sql.POSTGRESQL and database.execute(sql.HAS_TABLE_OF_OTHER_ROLE):
                raise Rejected(
                    "the table `fence` is in a schema that this role doesn't see, and a second one would lack its "
                    "tokens; add that schema to `search_path`, or if the data is separate, create the table yourself"
                )
            database.execute(database.dialect.create_table)
    except Exception as error:
        # PostgreSQL fails the second of two simultaneous creations, with one of these codes for a duplicate.
        if error_code(error) not in ("23505", "42710", "42P07") or not _has_table(database):
            raise


def _has_table(database: Connection) -> bool:
    with _opening_transaction(database, patience=None):
        if not database.execute(database.dialect.has_table):
            return False

        # Only the operator knows to which name the token in a table without names belongs.
        if not database.execute(database.dialect.has_names):
            raise Rejected(
                "the table `fence` lacks the unique key `name`, which on MariaDB and MySQL must be a VARBINARY(512) in "
                'InnoDB; keep its tokens, and follow "Upgrading the table of 0.1.5" in the manual\'s page on fencing'
            )
    return True
