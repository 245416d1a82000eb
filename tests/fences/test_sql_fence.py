"""`SqlFence` with each driver and framework, and the set-up and upgrade of its table."""

import asyncio
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import cache, partial
from types import SimpleNamespace

import manual
import psycopg
import pymysql
import pytest
from databases import DATABASES, IS_FULL, MariaDB, MySQL, PostgreSQL, SQLite
from leasehold import Rejected, SqlFence, StaleToken, Unavailable, UnknownEffect, _sql_statements
from orders import NEW_TOKEN, OLD_TOKEN, PATIENCE_SECONDS
from sql_stores import NAME, OLD_SET_UP, OLD_UPDATE_FENCE, UPDATE_FENCE, RollBack
from sql_users import WAYS, Session, SqlAlchemy

WRITE = "UPDATE account SET balance = balance + 1"
DATABASE_ERRORS = (sqlite3.Error, psycopg.Error, pymysql.Error)


@cache
def database_of(kind):
    return kind()


class Bank(ExitStack):
    """A database with an account and no fence. `other` is a connection with autocommit."""

    def __init__(self, kind, user=None, driver=None):
        super().__init__()
        self.database = database_of(kind)
        self.new_user = lambda **options: user(self.database, driver, **options)
        self.other = self.connect()
        self.execute = partial(self.database.execute, self.other)
        self.run("DROP TABLE IF EXISTS fence", "DROP TABLE IF EXISTS account")
        self.run("CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)", "INSERT INTO account VALUES (1, 0)")

    def run(self, *statements):
        for statement in statements:
            self.execute(statement, name=NAME)

    def connect(self):
        return self.enter_context(closing(self.database.connect()))

    def user(self, autocommit=False):
        return self.enter_context(closing(self.new_user(autocommit=autocommit)))

    def balance(self):
        return self.execute("SELECT sum(balance) FROM account").fetchall()[0][0]

    def tokens(self):
        return sorted(token for (token,) in self.execute("SELECT token FROM fence").fetchall())

    def open_behind_lock(self, connection):
        """Starts the opening of a successor, and returns when that waits."""
        opening = ThreadPoolExecutor().submit(SqlFence.open, connection, NAME, NEW_TOKEN, evict_after=None)
        while not self.database.has_waiter(self.other):
            assert not opening.done(), opening.result()
            time.sleep(0.005)
        return opening


@pytest.fixture
def bank(request):
    with Bank(*request.param) as bank:
        yield bank


def on(ways):
    names = ["-".join(getattr(part, "__name__", part) for part in way) for way in ways]
    return pytest.mark.parametrize("bank", ways, ids=names, indirect=True)


each_way = on(WAYS)
each_database = on([(kind,) for kind in DATABASES])
on_postgresql = on([(PostgreSQL,)])


@each_way
def test_opening_outlasts_a_rollback(bank):
    user = bank.user()
    old = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    new = SqlFence.open(user.connection, NAME, NEW_TOKEN)
    with suppress(RollBack), user.transaction():
        new.admit(user.connection)
        user.execute(WRITE)
        raise RollBack
    assert bank.tokens() == [NEW_TOKEN]

    with pytest.raises(StaleToken), user.transaction():
        old.admit(user.connection)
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
    with user.transaction():
        fence.admit(user.connection)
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
        with pytest.raises(Rejected, match="call `admit`"), new.transaction(user.connection):
            pytest.fail("the block has run")
        with pytest.raises(StaleToken):
            old.admit(user.connection)
        new.admit(user.connection)
        assert bank.balance() == 0
    assert bank.balance() == 1


@each_way
def test_autocommit_needs_a_transaction(bank):
    user = bank.user(autocommit=True)
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    with pytest.raises(Rejected, match="protect nothing"):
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
def test_earlier_snapshot_admits_no_stale_token(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(Exception, match="is stale|could not serialize"), user.transaction():
        user.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        user.execute("SELECT * FROM fence")
        SqlFence.open(bank.other, NAME, NEW_TOKEN)
        fence.admit(user.connection)


@each_way
def test_commit_inside_a_block_is_noticed(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(UnknownEffect), fence.transaction(user.connection):
        user.execute(WRITE)
        user.execute("COMMIT")
        SqlFence.open(bank.other, NAME, NEW_TOKEN)
    assert bank.balance() == 1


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


@each_database
def test_holders_create_the_table_at_the_same_time(bank):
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
    bank.run(*OLD_SET_UP, OLD_SET_UP[1])
    assert admits_old_writer(7)
    bank.run(OLD_SET_UP[1])
    with pytest.raises(Rejected, match="Upgrading the table of 0.1.5"):
        SqlFence.open(bank.other, NAME, 9)
    assert "### Upgrading the table of 0.1.5" in manual.PAGE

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
    bank.run(*OLD_SET_UP, "UPDATE fence SET token = 9", OLD_SET_UP[1], bank.database.UPGRADE[0])
    bank.run("CREATE INDEX plain ON fence (name)", "CREATE UNIQUE INDEX wide ON fence (name, token)")
    if not isinstance(bank.database, MariaDB):
        bank.run("CREATE UNIQUE INDEX part ON fence (name) WHERE token > 8")

    with pytest.raises(Rejected, match="key `name`"):
        SqlFence.open(bank.other, NAME, 7)
    assert bank.tokens() == [0, 9]


@each_database
def test_old_writer_runs_during_the_upgrade(bank):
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
        with pytest.raises((psycopg.OperationalError, ValueError)), old.transaction(), savepoint:
            fence.admit(old)
            if place == "executemany":
                old.cursor().executemany("INSERT INTO account VALUES (%s, %s)", rows())
            else:
                with old.cursor().copy("COPY account FROM STDIN") as copy:
                    for row in rows():
                        copy.write_row(row)
    assert (bank.balance(), bank.tokens()) == (0, [1, NEW_TOKEN])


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
def test_mistakes_with_psycopg_are_errors(bank):
    fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
    with pytest.raises(Rejected, match="pipeline"), bank.other.transaction(), bank.other.pipeline():
        fence.admit(bank.other)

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
    pairs = [([sql.ADMIT, sql.EVICT], [UPDATE_FENCE, manual.block("SELECT pg_terminate")])]
    for dialect, kind in [(sql.SQLITE, SQLite), (sql.POSTGRESQL, PostgreSQL), (sql.MYSQL, MariaDB)]:
        pairs.append(([dialect.create_table, dialect.add_row], kind.SET_UP))
    for in_package, in_manual in pairs:
        assert " ".join(in_package).split() == " ".join(in_manual).split()


@each_database
def test_first_snippet_of_the_manual_runs(bank):
    lease = SimpleNamespace(name=NAME, token=OLD_TOKEN)
    exec(f"import leasehold\n{manual.block('fence = ')}", {"connection": bank.other, "lease": lease})
    assert (bank.balance(), bank.tokens()) == (1, [OLD_TOKEN])


if IS_FULL:
    from sqlalchemy import exc, orm

    each_session = on([way for way in WAYS if way[1] is Session])

    @orm.registry().mapped_as_dataclass
    class Account:
        __tablename__ = "account"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        balance: orm.Mapped[int]

    @each_session
    def test_snippet_for_sqlalchemy_refuses_a_late_write(bank):
        session = bank.user().connection
        names = {"session": session, "Account": Account, "fence": SqlFence.open(session, NAME, OLD_TOKEN)}
        exec(manual.block("with session"), names)
        SqlFence.open(bank.other, NAME, NEW_TOKEN)
        with pytest.raises(StaleToken):
            exec(manual.block("with session"), names)
        assert bank.balance() == 1

    @on([way for way in WAYS if issubclass(way[1], SqlAlchemy)])
    def test_commit_of_sqlalchemy_ends_a_block(bank):
        user = bank.user()
        with SqlFence.open(user.connection, NAME, OLD_TOKEN).transaction(user.connection):
            user.execute(WRITE)
            user.connection.commit()
            with pytest.raises(exc.InvalidRequestError):
                user.execute(WRITE)
        assert bank.balance() == 1

    @each_session
    def test_session_that_is_removed_inside_a_block_is_noticed(bank):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect), fence.transaction(user.connection):
            user.connection.remove()
            user.execute(WRITE)

    @each_session
    def test_opening_expires_earlier_reads(bank):
        with orm.Session(bank.user().engine, expire_on_commit=False) as session:
            with session.begin():
                account = session.get(Account, 1)
            bank.run(WRITE)
            with SqlFence.open(session, NAME, NEW_TOKEN).transaction(session):
                account.balance += 1
            assert bank.balance() == 2

            # The expiry must not drop a change of the caller.
            account.balance = 5
            with pytest.raises(Rejected, match="inside a transaction"):
                SqlFence.open(session, NAME, NEW_TOKEN)

    @each_session
    def test_opening_sees_work_that_only_sqlalchemy_knows(bank):
        user = bank.user()
        user.connection.add(Account(id=2, balance=1))
        with user.engine.begin() as outer:
            for session in (user.connection, orm.Session(outer)):
                with pytest.raises(Rejected, match="inside a transaction"):
                    SqlFence.open(session, NAME, OLD_TOKEN)

        with closing(user.engine.raw_connection()) as pooled:
            SqlFence.open(pooled, NAME, OLD_TOKEN)
        assert (bank.balance(), bank.tokens()) == (0, [OLD_TOKEN])
