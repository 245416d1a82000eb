"""One interface to the connections of DB-API drivers, SQLAlchemy and Django. It needs none of these packages.

Statements and commits go through the framework, so that it raises its own errors and notices a broken connection. Only
the driver knows whether the database has really begun a transaction.
"""

from __future__ import annotations

import importlib
import inspect
import itertools
import re
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from typing import Any

from . import _sql_statements as sql
from ._errors import Rejected
from ._sql_hooks import Confirm, SqlAlchemyHooks
from ._sql_statements import MYSQL, POSTGRESQL, SQLITE, Dialect

# The DB-API can't tell whether a transaction is open, so an unknown driver is refused.
_DRIVERS = {
    "sqlite3": SQLITE,
    "psycopg": POSTGRESQL,
    "psycopg2": POSTGRESQL,
    "pg8000": POSTGRESQL,
    "pymysql": MYSQL,
    "MySQLdb": MYSQL,
    "mysql": MYSQL,
    "mariadb": MYSQL,
}
# SQLAlchemy gives these a blocking interface, inside `run_sync`.
_ASYNCIO_DRIVERS = {
    "aiosqlite": SQLITE,
    "asyncpg": POSTGRESQL,
    "psycopg": POSTGRESQL,
    "aiomysql": MYSQL,
    "asyncmy": MYSQL,
}
_PARAMETER = re.compile(r":(\w+)")
_MYSQL_TRANSACTION_IN_PROGRESS = 1568
_MARKS = itertools.count()


def adapt(connection: Any) -> Connection:
    _refuse_asyncio(connection)
    if hasattr(connection, "in_atomic_block"):
        return _Django(connection)
    if hasattr(connection, "exec_driver_sql"):
        return _SqlAlchemy(connection)
    if hasattr(connection, "get_bind"):
        return _SqlAlchemySession(connection)

    # SQLAlchemy's pool wraps the driver's connection.
    connection = getattr(connection, "dbapi_connection", connection)
    _dialect_of(connection)
    return Connection(connection)


def error_code(error: BaseException) -> object:
    """The SQLSTATE of PostgreSQL, or the error number of MySQL."""
    # The frameworks raise their error from that of the driver.
    for cause in (error, error.__cause__):
        for attribute in ("errno", "pgcode"):
            if code := getattr(cause, attribute, None):
                return code
        match getattr(cause, "args", ()):
            case [int(code), *_] | [{"C": code}]:
                return code
        if code := getattr(cause, "sqlstate", None):
            return code
    return None


class Connection:
    """The connection of a driver."""

    def __init__(self, given: Any) -> None:
        self._given = given
        self._marked_objects: list[Any] = []
        self._mark = next(_MARKS)

    @property
    def dialect(self) -> Dialect:
        return _dialect_of(self._driver())

    def execute(self, statement: str, **values: object) -> int:
        """Returns the number of rows that the statement has changed or found, or -1 if the driver doesn't know it."""
        # As text, a name would depend on the connection's character set. aiomysql can fail at a parameter of bytes.
        if self.dialect is MYSQL and isinstance(name := values.get("name"), str):
            statement = statement.replace(":name", "UNHEX(:name)")
            values["name"] = name.encode().hex()
        return self._execute(statement, values)

    def is_in_use(self) -> bool:
        """Whether the caller has begun a transaction, which may have work in it."""
        driver = self._driver()
        if not self._is_always_in_transaction():
            return self._is_in_transaction()

        # SQLite refuses a checkpoint once the transaction has read or written, in every journal mode.
        try:
            driver.execute("PRAGMA wal_checkpoint").close()
        except driver.OperationalError as error:
            if error.sqlite_errorname != "SQLITE_LOCKED":
                raise
            return True
        return False

    def keeps_locks(self) -> bool:
        """After a write: whether its locks last until the caller commits."""
        if self.dialect is MYSQL and self.execute(sql.IS_AUTOCOMMIT_OFF):
            return True
        return self._is_in_transaction()

    def transaction(self) -> AbstractContextManager[object]:
        """Commits at the end of the block, and rolls back after an exception. The connection must not be in use."""
        begins_itself = self.dialect is POSTGRESQL and not self._driver().autocommit
        return self._transaction(is_explicit=not (begins_itself or self._is_always_in_transaction()))

    def refuses_statements(self) -> bool:
        """Inside `transaction`: whether the caller has ended it, and the rest of the block can't write."""
        return False

    def mark_session(self) -> None:
        """Remembers the session for `is_replaced`."""
        # PostgreSQL's own id of the session won't do: behind a pooler, it changes with each commit.
        self._marked_objects = _objects_behind(self._driver())

        # Only the drivers of MySQL reconnect inside the same object.
        if self.dialect is MYSQL:
            self.execute(sql.MARK_SESSION, mark=self._mark)

    def is_replaced(self) -> bool:
        """Whether the caller's statements go to another session than at `mark_session`."""
        if _objects_behind(self._driver()) != self._marked_objects:
            return True
        return self.dialect is MYSQL and not self.execute(sql.IS_SESSION_MARKED, mark=self._mark)

    def forget_reads(self) -> None:
        """Drops the rows that a framework keeps between transactions."""

    def for_admission(self) -> _SqlAlchemy:
        """The connection of the caller's own transaction, which stays the same until its end."""
        raise Rejected(
            "`admit` is only for SQLAlchemy: with Django or a bare connection, a commit, DDL or a reconnect would end "
            "the admission unnoticed; use `with fence.transaction(connection)`"
        )

    @contextmanager
    def _transaction(self, *, is_explicit: bool) -> Iterator[None]:
        # With autocommit, some drivers ignore their methods `commit` and `rollback`.
        try:
            if is_explicit:
                self.execute("BEGIN")
                yield
                self.execute("COMMIT")
            else:
                yield
                self._given.commit()
        except BaseException:
            # If the connection is broken, the first error says more.
            with suppress(Exception):
                if is_explicit:
                    self.execute("ROLLBACK")
                else:
                    self._given.rollback()
            raise

    def _is_always_in_transaction(self) -> bool:
        return self.dialect is SQLITE and getattr(self._driver(), "autocommit", None) is False

    def _is_in_transaction(self) -> bool:
        driver = getattr(self._driver(), "driver_connection", self._driver())
        if self.dialect is SQLITE:
            return bool(driver.in_transaction)
        if self.dialect is POSTGRESQL and hasattr(driver, "is_in_transaction"):
            return bool(driver.is_in_transaction())
        if self.dialect is POSTGRESQL and hasattr(driver, "info"):
            # A closed connection is left to the next statement, for which the driver has an error.
            return not driver.closed and bool(driver.info.transaction_status)
        if self.dialect is POSTGRESQL:
            # pg8000 has no public way.
            return bool(driver._in_transaction)

        # MySQL has no variable for it, and most drivers hide its flag or don't update it after a query.
        try:
            self.execute(sql.FAIL_IN_TRANSACTION)
        except Exception as error:
            if error_code(error) != _MYSQL_TRANSACTION_IN_PROGRESS:
                raise
            return True
        return False

    def _driver(self) -> Any:
        return self._given

    def _placeholder(self) -> str:
        return "?" if self.dialect is SQLITE else "%s"

    def _execute(self, statement: str, values: dict[str, object]) -> int:
        parameters = tuple(values[name] for name in _PARAMETER.findall(statement))
        with closing(self._given.cursor()) as cursor:
            cursor.execute(_PARAMETER.sub(self._placeholder(), statement), parameters)
            return len(cursor.fetchall()) if statement.startswith("SELECT") else int(cursor.rowcount)


class _Django(Connection):
    def is_in_use(self) -> bool:
        return self._given.in_atomic_block or super().is_in_use()

    def transaction(self) -> AbstractContextManager[object]:
        # Without autocommit, `atomic` only makes a savepoint.
        if not self._given.get_autocommit():
            return self._transaction(is_explicit=False)
        django = importlib.import_module("django.db.transaction")
        block: AbstractContextManager[object] = django.atomic(using=self._given.alias)
        return block

    def _driver(self) -> Any:
        self._given.ensure_connection()
        return self._given.connection

    def _placeholder(self) -> str:
        return "%s"


class _SqlAlchemy(Connection):
    def is_in_use(self) -> bool:
        if self._given.in_transaction():
            return True

        # A statement through SQLAlchemy would begin a transaction.
        try:
            return Connection(self._driver()).is_in_use()
        except self._given.dialect.dbapi.Error:
            # The connection is broken. SQLAlchemy must find that out itself, at the next statement.
            return False

    def transaction(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._given.begin()
        return block

    def refuses_statements(self) -> bool:
        return not self._given.in_transaction()

    def for_admission(self) -> _SqlAlchemy:
        return _SqlAlchemy(self._connection())

    def follow(self, fence: Hashable, confirm: Confirm) -> None:
        """Calls `confirm` before the commit, because the writes may lack the fence."""
        SqlAlchemyHooks.follow(self._given, fence, confirm)

    def _connection(self) -> Any:
        return self._given

    def _driver(self) -> Any:
        return self._connection().connection.dbapi_connection

    def _execute(self, statement: str, values: dict[str, object]) -> int:
        result = self._connection().execute(importlib.import_module("sqlalchemy").text(statement), values)
        return len(result.fetchall()) if result.returns_rows else int(result.rowcount)


class _SqlAlchemySession(_SqlAlchemy):
    """A session has a connection only inside a transaction, so even `dialect` begins one."""

    def __init__(self, given: Any) -> None:
        # A `scoped_session` returns the session of this thread, and a new one after `remove`.
        self._current_session = given if callable(given) else lambda: given
        super().__init__(self._current_session())

    def refuses_statements(self) -> bool:
        return self._current_session() is self._given and super().refuses_statements()

    def is_replaced(self) -> bool:
        return self._current_session() is not self._given or super().is_replaced()

    def forget_reads(self) -> None:
        self._given.expire_all()

    def is_in_use(self) -> bool:
        # A session that joins the transaction of a connection commits nothing.
        bind = self._given.get_bind()
        return self._given.in_transaction() or (hasattr(bind, "in_transaction") and _SqlAlchemy(bind).is_in_use())

    def _connection(self) -> Any:
        return self._given.connection()


def _refuse_asyncio(connection: Any) -> None:
    if any(inspect.iscoroutinefunction(getattr(connection, method, None)) for method in ("commit", "execute")):
        raise TypeError(
            f"`SqlFence` can't use {_type_name(connection)}, which is for asyncio; with SQLAlchemy, call it through "
            "`run_sync`, and otherwise run the whole transaction on a blocking connection, with `asyncio.to_thread`"
        )


def _objects_behind(connection: Any) -> list[Any]:
    """Pools and tracing libraries have proxies, which pass on `__class__` or some methods of the real connection."""
    methods = [getattr(connection, name, None) for name in ("cursor", "rollback", "close")]
    return [connection, *(getattr(method, "__self__", None) for method in methods)]


def _dialect_of(connection: Any) -> Dialect:
    is_adapted = hasattr(connection, "run_async")
    drivers = _ASYNCIO_DRIVERS if is_adapted else _DRIVERS
    owners = _objects_behind(connection.driver_connection if is_adapted else connection)

    for base in (base for owner in owners for base in owner.__class__.__mro__):
        dialect = drivers.get(base.__module__.partition(".")[0])
        if dialect is not None and hasattr(connection, "commit"):
            return dialect
    raise TypeError(
        f"`SqlFence` can't use {_type_name(connection)}; give it a blocking connection of sqlite3, psycopg, psycopg2, "
        "pg8000, PyMySQL, mysqlclient, or the connector of MySQL or MariaDB, or with one of these drivers, "
        "a `Session` or `Connection` of SQLAlchemy, or `django.db.connection`"
    )


def _type_name(value: object) -> str:
    return f"`{type(value).__module__}.{type(value).__name__}`"
