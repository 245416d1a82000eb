"""The hooks through which `SqlFence.admit` follows a transaction of SQLAlchemy or Django to its end.

The framework can believe in a transaction that the database has ended. For example, `TRUNCATE` commits on MySQL, which
unlocks the fence's row. The next `INSERT` begins a new transaction, and a successor may have come in between.

So each admission has a function that *confirms* it: it locks the rows again if they may have been unlocked, and raises
an error if that fails, or if the session is another one. SQLAlchemy has an event before the commit, where that is
enough. Django has none, so there it runs before each statement that may follow the end of the transaction, and
after a commit that may follow it.
"""

from __future__ import annotations

import importlib
import re
import weakref
from collections.abc import Callable, Hashable
from contextlib import nullcontext
from typing import Any

from ._errors import UnknownEffect

Confirm = Callable[[], None]

_KEEPS_TRANSACTION = re.compile(r"[\s(]*(SELECT|INSERT|UPDATE|DELETE|REPLACE|WITH|SAVEPOINT|RELEASE)\b[^;]*;?\s*", re.I)
"""A single statement that ends no transaction, unless it fails."""
_ROLLBACK = re.compile(r"\s*ROLLBACK\b", re.I)
_NEEDS_NO_FENCE = re.compile(
    r"\s*(ROLLBACK\b|UNLOCK TABLES|SHOW (WARNINGS|ERRORS)|SELECT (ROW_COUNT|FOUND_ROWS)\(\))[^;]*;?\s*", re.I
)
"""Statements that write nothing. They must run even after a refusal, or they ask about the statement before them."""


class SqlAlchemyHooks:
    """The listeners of one `Connection`. They stay, because a listener can't remove itself."""

    # Only the connection keeps its hooks alive, because they refer to it.
    _of: weakref.WeakKeyDictionary[Any, weakref.ref[SqlAlchemyHooks]] = weakref.WeakKeyDictionary()

    def __init__(self, connection: Any) -> None:
        self._admissions: dict[Hashable, Confirm] = {}
        listen = importlib.import_module("sqlalchemy.event").listen
        for event in ("begin", "begin_twophase"):
            listen(connection, event, self._forget)
        for event in ("commit", "prepare_twophase", "commit_twophase"):
            listen(connection, event, self._confirm)

    @classmethod
    def follow(cls, connection: Any, fence: Hashable, confirm: Confirm) -> None:
        known = cls._of.get(connection)
        hooks = (known and known()) or cls(connection)
        cls._of[connection] = weakref.ref(hooks)
        hooks._admissions.setdefault(fence, confirm)

    def _forget(self, *_: object) -> None:
        self._admissions = {}

    def _confirm(self, connection: Any, *_: object) -> None:
        admissions, self._admissions = self._admissions, {}
        try:
            for confirm in admissions.values():
                confirm()
        except BaseException:
            # SQLAlchemy takes a failed commit for a rollback. The connection's next commit would include the writes.
            try:
                connection.connection.rollback()
            except Exception:
                connection.invalidate()
            raise


class DjangoHooks:
    """An execute wrapper of one connection of Django. It stays, and does nothing while no transaction is admitted."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._admissions: dict[Hashable, Confirm] = {}
        self._is_intact: Callable[[], bool] = lambda: False
        self._atomic_blocks: list[object] = []
        """Django's own list of open blocks. `connect` replaces it, and leaves this one as it was."""
        self._is_committed_by_atomic = False
        self._may_have_ended = False
        self._is_confirming = False

        # First, because the end of the program's own `execute_wrapper` block removes the last one.
        connection.execute_wrappers.insert(0, self)
        importlib.import_module("django.db.backends.signals").connection_created.connect(self._notice_connection)

    @classmethod
    def follow(cls, connection: Any, fence: Hashable, confirm: Confirm, is_intact: Callable[[], bool]) -> None:
        """`is_intact` tells cheaply whether the driver's connection is the same, and is inside a transaction."""
        hooks = next((each for each in connection.execute_wrappers if isinstance(each, cls)), None) or cls(connection)
        if not hooks._admissions:
            hooks._is_intact = is_intact
            hooks._atomic_blocks = connection.atomic_blocks
            hooks._is_committed_by_atomic = connection.in_atomic_block and connection.commit_on_exit
            hooks._may_have_ended = False
        hooks._admissions.setdefault(fence, confirm)

        # Without autocommit, `commit` runs no callbacks, and only sets this flag.
        connection.run_commit_hooks_on_set_autocommit_on = False
        if not hooks._has_callback():
            hooks._add_callback()

    def __call__(self, execute: Callable[..., Any], statement: object, *arguments: Any) -> Any:
        if not self._admissions or self._is_confirming or self._is_reconnecting():
            return execute(statement, *arguments)
        if self._connection.run_commit_hooks_on_set_autocommit_on or not self._has_callback():
            self._forget()
            return execute(statement, *arguments)

        # psycopg also takes objects, which count as any statement.
        text = statement if isinstance(statement, str) else ""
        if not _NEEDS_NO_FENCE.fullmatch(text):
            self._confirm_if_necessary()

        had_doubt, self._may_have_ended = self._may_have_ended, True
        result = execute(statement, *arguments)
        self._may_have_ended = had_doubt or not _KEEPS_TRANSACTION.fullmatch(text)

        # Django now drops the callbacks since the savepoint, but the transaction goes on.
        if _ROLLBACK.match(text):
            self._add_callback()
        return result

    def _confirm_if_necessary(self) -> None:
        self._is_confirming = True
        try:
            if self._may_have_ended or not self._is_intact():
                # After an error here, the next statement is refused, too.
                self._may_have_ended = True
                for confirm in self._admissions.values():
                    confirm()
                self._may_have_ended = False
        finally:
            self._is_confirming = False

    def _forget(self) -> None:
        self._admissions = {}

    def _after_commit(self) -> None:
        admissions = self._admissions
        self._forget()

        # Calls such as `callproc` pass no wrapper, so they may have written since the last statement.
        if admissions and self._may_have_ended and self._is_committed_by_atomic:
            with self._atomic():
                for confirm in admissions.values():
                    confirm()

    def _atomic(self) -> Any:
        return importlib.import_module("django.db.transaction").atomic(self._connection.alias, savepoint=False)

    def _add_callback(self) -> None:
        # Without autocommit, Django takes a callback only inside `atomic`. This one sends no statement.
        with nullcontext() if self._connection.in_atomic_block else self._atomic():
            self._connection.on_commit(self._after_commit)

    def _has_callback(self) -> bool:
        """A rollback has no hook, but it drops the callbacks."""
        return any(entry[1] == self._after_commit for entry in self._connection.run_on_commit)

    def _is_reconnecting(self) -> bool:
        return self._connection.closed_in_transaction or self._connection.atomic_blocks is not self._atomic_blocks

    def _notice_connection(self, connection: Any, **_: object) -> None:
        if connection is not self._connection or not self._admissions:
            return
        self._forget()

        # Django has forgotten these blocks, so the rest of them would run with autocommit.
        if self._atomic_blocks:
            raise UnknownEffect(
                "the connection was replaced inside a transaction that a fence has admitted, so its writes are lost; "
                "repeat the transaction, and reconnect only between transactions"
            )
