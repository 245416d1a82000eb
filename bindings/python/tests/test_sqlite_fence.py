"""`SqlFence` in each mode of sqlite3, which differ between versions of Python. tests/fences/ has its other tests."""

import sqlite3
import sys
from contextlib import closing

import pytest
from leasehold import Rejected, SqlFence, StaleToken

MODES = [{}, {"isolation_level": None}]
if sys.version_info >= (3, 12):
    MODES += [{"autocommit": True}, {"autocommit": False}]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@pytest.mark.parametrize("mode", MODES, ids=str)
def test_fence_commits_only_its_own_transactions(tmp_path, mode, journal):
    path = tmp_path / "database"
    with closing(sqlite3.connect(path)) as other, closing(sqlite3.connect(path, **mode)) as connection:
        other.executescript(f"PRAGMA journal_mode = {journal}; CREATE TABLE note (text)")
        other.execute("CREATE TABLE fence (name TEXT PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)")
        fence = SqlFence.open(connection, "notes", 7)
        with fence.transaction(connection):
            connection.execute("INSERT INTO note VALUES ('committed')")

        SqlFence.open(other, "notes", 9)
        with pytest.raises(StaleToken), fence.transaction(connection):
            connection.execute("INSERT INTO note VALUES ('late')")

        connection.execute("SAVEPOINT work")
        connection.execute("INSERT INTO note VALUES ('pending')")
        with pytest.raises(Rejected, match="inside a transaction"):
            SqlFence.open(connection, "notes", 11)
        assert other.execute("SELECT * FROM note").fetchall() == [("committed",)]
        assert connection.execute("SELECT * FROM note").fetchall() == [("committed",), ("pending",)]
