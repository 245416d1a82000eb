"""The hooks through which `SqlFence.admit` follows a transaction of SQLAlchemy to its end.

SQLAlchemy can believe in a transaction that the database has ended. For example, `TRUNCATE` commits on MySQL, which
unlocks the fence's row. The next `INSERT` begins a new transaction, and a successor may have come in between.

So each admission has a function that *confirms* it before the commit: it locks the rows again if they may have been
unlocked, and raises an error if that fails, or if the session is another one.
"""

from __future__ import annotations

import importlib
import weakref
from collections.abc import Callable, Hashable
from typing import Any

Confirm = Callable[[], None]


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
