"""`SqlFence` with each driver and framework, and the set-up and upgrade of its table."""

import asyncio
import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress

import manual
import psycopg
import pymysql
import pytest
from databases import DATABASES, MariaDB, MySQL, PostgreSQL, SQLite
from leasehold import Rejected, SqlFence, StaleToken, Unavailable, UnknownEffect, _sql_statements
from orders import NEW_TOKEN, OLD_TOKEN, PATIENCE_SECONDS
from sql_bank import WRITE, each_database, each_way, on, on_postgresql
from sql_stores import ADMIT, NAME, OLD_SET_UP, OLD_UPDATE_FENCE, UPDATE_FENCE, RollBack
from sql_users import WAYS, Driver, SqlAlchemy

DATABASE_ERRORS = (sqlite3.Error, psycopg.Error, pymysql.Error)


@each_way
def test_opening_outlasts_a_rollback(bank):
    user = bank.user()
    old = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    new = SqlFence.open(user.connection, NAME, NEW_TOKEN)
    with suppress(RollBack), bank.admitted(new, user):
        user.execute(WRITE)
        raise RollBack
    assert bank.tokens() == [NEW_TOKEN]

    with pytest.raises(StaleToken), bank.admitted(old, user):
        pytest.fail("the block has run")
    with pytest.raises(StaleToken), old.transaction(user.connection):
        pytest.fail("the block has run")
    with pytest.raises(StaleToken):
        SqlFence.open(user.connection, NAME, OLD_TOKEN)

    with suppress(RollBack), new.transaction(user.connection):
        user.execute(WRITE)
        raise RollBack
    with new.transaction(user.connection):
        user.execute(WRITE)
    assert bank.balance() == 1


@each_way
def test_successor_waits_for_an_admitted_transaction(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with bank.admitted(fence, user):
        opening = bank.open_behind_lock(bank.connect())
        user.execute(WRITE)
    opening.result(PATIENCE_SECONDS)
    assert (bank.balance(), bank.tokens()) == (1, [NEW_TOKEN])


@each_way
def test_work_of_the_caller_is_neither_committed_nor_rolled_back(bank):
    user = bank.user()
    old = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    new = SqlFence.open(bank.other, NAME, NEW_TOKEN)
    with user.transaction():
        user.execute(WRITE)
        with pytest.raises(Rejected, match="inside a transaction"):
            SqlFence.open(user.connection, NAME, NEW_TOKEN)
        with pytest.raises(Rejected, match="; roll back first"), new.transaction(user.connection):
            pytest.fail("the block has run")
        if bank.can_admit:
            with pytest.raises(StaleToken):
                old.admit(user.connection)
            new.admit(user.connection)
        assert bank.balance() == 0
    assert bank.balance() == 1


@each_way
def test_autocommit_needs_a_transaction(bank):
    user = bank.user(autocommit=True)
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    with pytest.raises(Rejected, match="protect nothing" if bank.can_admit else "only for SQLAlchemy"):
        fence.admit(user.connection)

    # With autocommit, a transaction of SQLAlchemy is none for the database.
    if hasattr(user, "engine"):
        user.connection.rollback()
        with pytest.raises(Rejected, match="protect nothing"), fence.transaction(user.connection):
            pytest.fail("the block has run")
        return

    fence = SqlFence.open(user.connection, NAME, NEW_TOKEN)
    with fence.transaction(user.connection):
        user.execute(WRITE)
        assert bank.balance() == 0
    assert bank.balance() == 1


@each_way
def test_names_are_compared_byte_for_byte(bank):
    names = ["a", "A", "a ", "ä", "a\u0308", "1", "01", "'; DROP TABLE fence; -- %s ? :token \\"]
    names += ["🔒" * 128, "🔒" * 127 + "🔑"]
    user = bank.user()
    for number, name in enumerate(names):
        SqlFence.open(user.connection, name, 100 - number)
        with pytest.raises(StaleToken):
            SqlFence.open(bank.other, name, 99 - number)
    assert len(bank.tokens()) == len(names)


@on([way for way in WAYS if way[0] is not SQLite])
def test_other_name_with_the_same_token_does_not_wait(bank):
    user = bank.user()
    with SqlFence.open(user.connection, "a", 1).transaction(user.connection):
        with SqlFence.open(bank.other, "b", 1).transaction(bank.other):
            bank.run(WRITE)
        assert bank.balance() == 1


@each_way
def test_commit_inside_a_block_is_noticed(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(UnknownEffect), fence.transaction(user.connection):
        user.execute(WRITE)
        user.execute("COMMIT")
        SqlFence.open(bank.other, NAME, NEW_TOKEN)
    assert bank.balance() == 1


@each_way
def test_commit_inside_a_block_succeeds_without_a_successor(bank):
    user = bank.user()
    with SqlFence.open(user.connection, NAME, OLD_TOKEN).transaction(user.connection):
        user.execute(WRITE)
        user.execute("COMMIT")
        user.execute("BEGIN")
        user.execute(WRITE)
    assert bank.balance() == 2


@on([way for way in WAYS if way[1] is Driver])
def test_connection_that_a_pool_replaces_commits_no_half(bank):
    class Proxy:
        def __getattr__(self, name):
            return getattr(user.connection, name)

    user = bank.new_user(autocommit=False)
    with pytest.raises(UnknownEffect, match="replaced"), SqlFence.open(Proxy(), NAME, OLD_TOKEN).transaction(Proxy()):
        user.execute(WRITE)
        user.close()
        user = bank.user()
        user.execute(WRITE)
    user.connection.commit()
    assert bank.balance() == 0


@on([way for way in WAYS if way[2] == "pymysql" and way[1] in (Driver, SqlAlchemy)])
def test_driver_that_reconnects_commits_no_half(bank):
    user = bank.user()
    driver = user.connection if isinstance(user, Driver) else user.connection.connection.dbapi_connection
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(UnknownEffect, match="replaced"), fence.transaction(user.connection):
        user.execute(WRITE)
        driver.close()
        driver.connect()
        user.execute(WRITE)
    assert bank.balance() == 0

    with fence.transaction(user.connection):
        user.execute(WRITE)
    assert bank.balance() == 1


@on([way for way in WAYS if way[2] == "pymysql" and way[1] is Driver])
def test_nested_block_does_not_hide_a_reconnect(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(UnknownEffect, match="replaced"), fence.transaction(user.connection):
        user.execute(WRITE)
        user.connection.close()
        user.connection.connect()
        with fence.transaction(user.connection):
            user.execute(WRITE)


@on([(SQLite,)])
def test_block_runs_once_and_is_no_decorator(bank):
    block = SqlFence.open(bank.other, NAME, OLD_TOKEN).transaction(bank.other)
    with block:
        bank.run(WRITE)
    with pytest.raises(Rejected, match="already used"), block:
        bank.run(WRITE)
    assert bank.balance() == 1 and not callable(block)


@each_database
def test_connection_can_be_behind_a_proxy(bank):
    class Proxy:
        def __getattr__(self, name):
            return getattr(bank.other, name)

    with SqlFence.open(Proxy(), NAME, OLD_TOKEN).transaction(Proxy()):
        bank.run(WRITE)
    assert (bank.balance(), bank.tokens()) == (1, [OLD_TOKEN])


@each_database
def test_deleted_row_is_no_lost_lease(bank):
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    bank.run("DELETE FROM fence")
    with pytest.raises(Rejected, match="has no row"), fence.transaction(bank.other):
        pytest.fail("the block has run")


@each_way
def test_holder_notices_that_its_row_was_reset(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, NEW_TOKEN)
    bank.run("DELETE FROM fence")
    SqlFence.open(bank.other, NAME, OLD_TOKEN)

    with pytest.raises(Rejected, match="was reset"), fence.transaction(user.connection):
        pytest.fail("the block has run")
    with pytest.raises(Rejected, match="was reset"), bank.admitted(fence, user):
        pytest.fail("the block has run")
    assert bank.tokens() == [OLD_TOKEN]


@each_way
def test_missing_table_is_refused_with_the_statement_that_creates_it(bank):
    user = bank.user()
    bank.drop_fence()
    for _ in range(2):
        with pytest.raises(Rejected, match="all writers need one and the same table") as refusal:
            SqlFence.open(user.connection, NAME, OLD_TOKEN)

    bank.run(re.search("`(CREATE.*?)`", str(refusal.value))[1])
    SqlFence.open(user.connection, NAME, OLD_TOKEN)
    assert bank.tokens() == [OLD_TOKEN]


@on([(kind,) for kind in DATABASES if issubclass(kind, MariaDB)])
def test_writer_in_a_second_database_is_refused(bank):
    job = bank.enter_context(closing(type(bank.database)().connect()))
    with pytest.raises(Rejected, match="connect to that database"):
        SqlFence.open(job, NAME, NEW_TOKEN)
    assert bank.database.execute(job, "SHOW TABLES").fetchall() == ()


@each_database
def test_holders_add_their_rows_at_the_same_time(bank):
    connections = [bank.connect() for _ in range(6)]
    start = threading.Barrier(len(connections))

    def take_over(token):
        start.wait()
        with suppress(StaleToken):
            SqlFence.open(connections[token], f"shard/{token % 2}", token)

    with ThreadPoolExecutor(len(connections)) as threads:
        list(threads.map(take_over, range(len(connections))))
    assert bank.tokens() == [4, 5]


@each_database
def test_upgrade_forgets_no_token(bank):
    def admits_old_writer(token):
        return bank.execute(OLD_UPDATE_FENCE, token=token).rowcount > 0

    # The set-up has run three times.
    bank.drop_fence()
    bank.run(*OLD_SET_UP, OLD_SET_UP[1])
    assert admits_old_writer(7)
    bank.run(OLD_SET_UP[1])
    with pytest.raises(Rejected, match="Upgrading the table of 0.1.5"):
        SqlFence.open(bank.other, NAME, 9)
    assert "## Upgrading the table of 0.1.5" in manual.UPGRADES

    bank.run(*bank.database.UPGRADE)
    assert bank.tokens() == [7]
    fence = SqlFence.open(bank.other, NAME, 9)
    with pytest.raises(DATABASE_ERRORS, match="upgrading"):
        SqlFence.open(bank.other, "second", 1)
    with pytest.raises(DATABASE_ERRORS):
        bank.run(OLD_SET_UP[1])
    assert not admits_old_writer(7) and admits_old_writer(11)
    with pytest.raises(StaleToken), fence.transaction(bank.other):
        pytest.fail("the block has run")

    bank.run(bank.database.END_UPGRADE)
    SqlFence.open(bank.other, "second", 1)
    # Somebody feeds everything to a shell again, which goes on after errors.
    for statement in [*bank.database.UPGRADE, *bank.database.SET_UP]:
        with suppress(*DATABASE_ERRORS):
            bank.run(statement)
    assert bank.tokens() == [1, 11]


@each_database
def test_unfinished_upgrade_is_refused(bank):
    bank.drop_fence()
    bank.run(*OLD_SET_UP, "UPDATE fence SET token = 9", OLD_SET_UP[1], bank.database.UPGRADE[0])
    bank.run("CREATE INDEX plain ON fence (name)", "CREATE UNIQUE INDEX wide ON fence (name, token)")
    if not isinstance(bank.database, MariaDB):
        bank.run("CREATE UNIQUE INDEX part ON fence (name) WHERE token > 8")

    with pytest.raises(Rejected, match="key `name`"):
        SqlFence.open(bank.other, NAME, 7)
    assert bank.tokens() == [0, 9]


@each_database
def test_old_writer_runs_during_the_upgrade(bank):
    bank.drop_fence()
    bank.run(*OLD_SET_UP)
    writer = bank.connect()
    thread = ThreadPoolExecutor(1)
    writes = []
    for token, statement in enumerate(bank.database.UPGRADE, start=1):
        # It runs beside this step, or waits for the end of the upgrade's transaction.
        writes.append(thread.submit(bank.database.execute, writer, OLD_UPDATE_FENCE, token=token))
        bank.run(statement)
    assert all(write.result(PATIENCE_SECONDS).rowcount == 1 for write in writes)
    assert bank.tokens() == [len(writes)]


@each_database
def test_table_with_its_own_key_gets_names(bank):
    text = "VARBINARY(512)" if isinstance(bank.database, MariaDB) else "TEXT"
    bank.drop_fence()
    bank.run(
        "CREATE TABLE fence (id VARCHAR(50) NOT NULL PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)",
        "INSERT INTO fence VALUES (:name, 7, 0)",
        f"ALTER TABLE fence ADD name {text}",
        "UPDATE fence SET name = id",
        "CREATE UNIQUE INDEX fence_name ON fence (name)",
    )
    SqlFence.open(bank.other, NAME, 9)
    assert bank.tokens() == [9]


@on([(kind,) for kind in DATABASES if issubclass(kind, MariaDB)])
@pytest.mark.parametrize(
    "change", [("VARBINARY", "VARCHAR"), ("512", "50"), ("PRIMARY KEY", ""), ("InnoDB", "MyISAM")], ids=str
)
def test_unsafe_table_is_refused(bank, change):
    bank.drop_fence()
    bank.run(bank.database.SET_UP[0].replace(*change))
    with pytest.raises(Rejected, match="VARBINARY"):
        SqlFence.open(bank.other, NAME, OLD_TOKEN)


@on([(kind,) for kind in DATABASES if kind in (PostgreSQL, MySQL)])
def test_table_suits_replication(bank):
    if isinstance(bank.database, MySQL):
        bank.run("SET sql_require_primary_key = ON")
    else:
        bank.run("CREATE PUBLICATION everything FOR ALL TABLES")
        bank.callback(bank.run, "DROP PUBLICATION everything")
    bank.drop_fence()
    bank.create_fence()
    SqlFence.open(bank.other, NAME, OLD_TOKEN)
    assert bank.tokens() == [OLD_TOKEN]


@on([way for way in WAYS if issubclass(way[0], PostgreSQL)])
@pytest.mark.parametrize("place", ["copy", "copy in a savepoint", "executemany"])
def test_successor_ends_the_session_of_a_paused_holder(bank, place):
    successor = bank.user()
    old = bank.connect()
    fence = SqlFence.open(old, NAME, OLD_TOKEN)

    def rows():
        yield from ([number, 1] for number in range(2, 200))
        SqlFence.open(successor.connection, NAME, NEW_TOKEN, evict_after=0)

    savepoint = old.transaction() if "savepoint" in place else nullcontext()
    with SqlFence.open(bank.other, "bystander", 1).transaction(bank.other):
        # PgBouncer adds an error of its own, and psycopg raises `ValueError` for two answers to a `COPY`.
        with pytest.raises((psycopg.OperationalError, ValueError)), fence.transaction(old), savepoint:
            if place == "executemany":
                old.cursor().executemany("INSERT INTO account VALUES (%s, %s)", rows())
            else:
                with old.cursor().copy("COPY account FROM STDIN") as copy:
                    for row in rows():
                        copy.write_row(row)
    assert (bank.balance(), bank.tokens()) == (0, [1, NEW_TOKEN])


@on([(kind,) for kind in DATABASES if issubclass(kind, PostgreSQL)])
def test_one_eviction_takes_over_from_many_paused_threads(bank):
    threads = 15
    program = f"""
import threading, leasehold, psycopg
connections = [psycopg.connect({bank.other.info.dsn!r}, prepare_threshold=None) for _ in range({threads})]
fence = leasehold.SqlFence.open(connections[0], {NAME!r}, {OLD_TOKEN})
def write(connection):
    with fence.transaction(connection):
        threading.Event().wait()
for connection in connections:
    threading.Thread(target=write, args=[connection]).start()
"""
    holder = bank.enter_context(subprocess.Popen([sys.executable, "-c", program]))
    bank.callback(holder.kill)
    sessions = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"
    while bank.execute(f"{sessions} AND wait_event_type = 'Lock'").rowcount < threads - 1:
        assert holder.poll() is None
        time.sleep(0.01)
    holder.send_signal(signal.SIGSTOP)
    os.waitpid(holder.pid, os.WUNTRACED)

    fence = SqlFence.open(bank.other, NAME, NEW_TOKEN, evict_after=0)
    assert bank.execute(f"{sessions} AND xact_start < now()").rowcount >= threads - 1
    bank.run("SELECT FROM fence FOR UPDATE NOWAIT")
    with fence.transaction(bank.other):
        bank.run(WRITE)
    assert bank.balance() == 1


@on_postgresql
def test_opening_repeats_the_eviction_for_writers_that_queue_at_the_row(bank):
    SqlFence.open(bank.other, NAME, OLD_TOKEN)
    writers = [bank.connect() for _ in range(10)]
    for writer in writers:
        writer.pgconn.send_query(b"BEGIN; UPDATE fence SET writes = writes + 1")
    waiters = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    while bank.execute(waiters).rowcount < len(writers) - 1:
        time.sleep(0.01)

    SqlFence.open(bank.other, NAME, NEW_TOKEN, evict_after=0)
    assert bank.tokens() == [NEW_TOKEN]


@on_postgresql
@pytest.mark.parametrize("token", [OLD_TOKEN, NEW_TOKEN])
def test_session_of_the_current_holder_is_never_ended(bank, token):
    with SqlFence.open(bank.other, NAME, NEW_TOKEN).transaction(bank.other):
        with pytest.raises(StaleToken if token == OLD_TOKEN else Unavailable):
            SqlFence.open(bank.connect(), NAME, token, evict_after=0)
        bank.run(WRITE)
    assert bank.balance() == 1


@on_postgresql
def test_opening_survives_a_commit_at_a_high_isolation_level(bank):
    old = bank.connect()
    new = bank.connect()
    new.execute("SET default_transaction_isolation = serializable")
    with SqlFence.open(old, NAME, OLD_TOKEN).transaction(old):
        opening = bank.open_behind_lock(new)
    opening.result(PATIENCE_SECONDS)
    assert bank.tokens() == [NEW_TOKEN]


@on_postgresql
def test_second_role_shares_the_table(bank):
    role = bank.database.name
    bank.run(f"CREATE ROLE {role}", "CREATE SCHEMA test", f"GRANT USAGE ON SCHEMA test TO {role}")
    bank.callback(bank.run, "DROP SCHEMA test CASCADE")
    bank.run("ALTER TABLE fence SET SCHEMA test")
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    bank.run(f"GRANT SELECT, INSERT, UPDATE ON fence TO {role}")

    second = bank.connect()
    second.execute(f"SET ROLE {role}")
    with pytest.raises(Rejected, match="search_path"):
        SqlFence.open(second, NAME, NEW_TOKEN)

    second.execute("SET search_path = test")
    with fence.transaction(bank.other), pytest.raises(Unavailable, match="pg_signal_backend"):
        SqlFence.open(second, NAME, NEW_TOKEN, evict_after=0)
    SqlFence.open(second, NAME, NEW_TOKEN)
    assert bank.tokens() == [NEW_TOKEN]
    assert second.execute("SHOW lock_timeout").fetchone() == ("0",)


@on_postgresql
def test_tenant_has_its_own_table(bank):
    bank.run("CREATE SCHEMA shop")
    bank.callback(bank.run, "DROP SCHEMA shop CASCADE")
    tenant = bank.connect()
    tenant.execute("SET search_path = shop")
    with pytest.raises(Rejected, match="search_path"):
        SqlFence.open(tenant, NAME, NEW_TOKEN)

    tenant.execute(bank.database.SET_UP[0])
    SqlFence.open(tenant, NAME, NEW_TOKEN)
    SqlFence.open(bank.other, NAME, OLD_TOKEN)
    assert bank.tokens() == [OLD_TOKEN]


@on_postgresql
def test_mistakes_with_psycopg_are_errors(bank):
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    with pytest.raises(Rejected, match="pipeline"), bank.other.pipeline(), fence.transaction(bank.other):
        pytest.fail("the block has run")

    # PostgreSQL answers the commit of a failed transaction with a silent rollback.
    with pytest.raises(psycopg.errors.InFailedSqlTransaction), fence.transaction(bank.other), suppress(psycopg.Error):
        bank.run("SELECT 1 / 0")

    async def admit():
        async with await psycopg.AsyncConnection.connect(bank.other.info.dsn) as connection:
            fence.admit(connection)

    with pytest.raises(TypeError, match="to_thread"):
        asyncio.run(admit())


@on([(SQLite,)])
def test_wrong_arguments_are_refused(bank):
    for name, token in [("", 1), ("ä" * 257, 1), ("a\0b", 1), (NAME, -1), (NAME, 2**63)]:
        with pytest.raises(Rejected, match="give `lease"):
            SqlFence.open(bank.other, name, token)
    for arguments in [(bank.other, b"a", 1), (bank.other, NAME, 1.0), (bank.other.cursor(), NAME, 1), (None, NAME, 1)]:
        with pytest.raises(TypeError, match="; give"):
            SqlFence.open(*arguments)
    with pytest.raises(Rejected, match="evict_after"):
        SqlFence.open(bank.other, NAME, 1, evict_after=-1)


def test_manual_has_the_statements_of_the_package():
    sql = _sql_statements
    pairs = [([sql.OPEN, sql.ADMIT, sql.EVICT], [UPDATE_FENCE, ADMIT, manual.block("SELECT pg_terminate")])]
    for dialect, kind in [(sql.SQLITE, SQLite), (sql.POSTGRESQL, PostgreSQL), (sql.MYSQL, MariaDB)]:
        pairs.append(([dialect.create_table, dialect.add_row], kind.SET_UP))
    for in_package, in_manual in pairs:
        assert " ".join(in_package).split() == " ".join(in_manual).split()


def test_statements_suit_every_driver():
    values = [value for name, value in vars(_sql_statements).items() if name.isupper()]
    dialects = [value for value in values if isinstance(value, _sql_statements.Dialect)]
    statements = [value for value in values if isinstance(value, str)]
    statements += [statement for dialect in dialects for statement in vars(dialect).values()]
    assert len(dialects) == 3
    assert [statement for statement in statements if re.search(r"::|%|\?|^\s|^select", statement)] == []
