"""`SqlFence` with what only SQLAlchemy has: sessions, asyncio and Alembic."""

import ast
import asyncio
from contextlib import closing

import leasehold
import manual
import psycopg
import pytest
from databases import IS_FULL, MariaDB, PostgreSQL, SQLite
from leasehold import Rejected, SqlFence, StaleToken, UnknownEffect
from orders import NEW_TOKEN, OLD_TOKEN
from sql_bank import WRITE, on, on_postgresql
from sql_stores import NAME
from sql_users import WAYS, Session, SqlAlchemy

ASYNCIO_DRIVERS = {
    "sqlite+aiosqlite": SQLite,
    "postgresql+asyncpg": PostgreSQL,
    "postgresql+psycopg": PostgreSQL,
    "mysql+aiomysql": MariaDB,
    "mysql+asyncmy": MariaDB,
}
each_asyncio_driver = pytest.mark.parametrize(
    ("bank", "driver"),
    [pytest.param((kind,), driver, id=driver) for driver, kind in ASYNCIO_DRIVERS.items()],
    indirect=["bank"],
)

if IS_FULL:
    import sqlalchemy
    from alembic import autogenerate, migration, operations
    from sqlalchemy import URL, MetaData, NullPool, exc, orm, text
    from sqlalchemy.dialects import mysql
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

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

    @on([way for way in WAYS if way[1] is SqlAlchemy])
    @pytest.mark.parametrize("has_table", [False, True])
    def test_alembic_creates_and_keeps_the_table_of_the_manual(bank, has_table):
        if not has_table:
            bank.drop_fence()
        bank.run("DROP TABLE account")
        metadata = MetaData()
        exec(manual.block("import sqlalchemy"), {"metadata": metadata})

        # The second migration finds a token.
        connection = bank.user().connection
        for _ in range(2):
            with connection.begin():
                context = migration.MigrationContext.configure(connection)
                steps = autogenerate.produce_migrations(context, metadata).upgrade_ops
                script = autogenerate.render_python_code(steps, migration_context=context)
                names = {"op": operations.Operations(context), "sa": sqlalchemy, "mysql": mysql}
                exec(f"def upgrade():\n    {script}\nupgrade()", names)
            SqlFence.open(connection, NAME, NEW_TOKEN)

        assert steps.is_empty()
        with pytest.raises(StaleToken):
            SqlFence.open(connection, NAME, OLD_TOKEN)

    def async_engine(bank, driver, **options):
        server = {} if isinstance(bank.database, SQLite) else {"username": "test", **bank.database.address}
        url = URL.create(driver, database=bank.database.name, **server)
        return create_async_engine(url, poolclass=NullPool, **options)

    @each_asyncio_driver
    def test_snippet_for_asyncio_refuses_a_late_write(bank, driver, locks):
        snippet = compile(manual.block("fence = await"), "manual", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

        async def work():
            async with locks.lock(NAME, ttl=60) as lease, AsyncSession(async_engine(bank, driver)) as session:
                names = {"leasehold": leasehold, "session": session, "lease": lease, "Account": Account}
                await eval(snippet, names)
                with pytest.raises(TypeError, match="run_sync"):
                    names["fence"].admit(session)

                SqlFence.open(bank.other, NAME, lease.token + 1)
                with pytest.raises(StaleToken):
                    await session.run_sync(names["fence"].admit)

        asyncio.run(work())
        assert bank.balance() == 1

    @each_asyncio_driver
    def test_async_connection_keeps_the_row_or_is_refused(bank, driver):
        def write(connection, fence):
            with fence.transaction(connection):
                connection.exec_driver_sql(WRITE)
                return bank.open_behind_lock(bank.connect())

        async def work():
            async with async_engine(bank, driver).connect() as connection:
                fence = await connection.run_sync(SqlFence.open, NAME, OLD_TOKEN)
                opening = await connection.run_sync(write, fence)

            async with async_engine(bank, driver, isolation_level="AUTOCOMMIT").connect() as connection:
                with pytest.raises(Rejected, match="protect nothing"):
                    await connection.run_sync(opening.result().admit)

        asyncio.run(work())
        assert (bank.balance(), bank.tokens()) == (1, [NEW_TOKEN])

    @each_asyncio_driver
    def test_async_session_commits_nothing_after_the_end_of_its_admission(bank, driver):
        async def work():
            async with AsyncSession(async_engine(bank, driver)) as session:
                fence = await session.run_sync(SqlFence.open, NAME, OLD_TOKEN)
                with pytest.raises(UnknownEffect):
                    async with session.begin():
                        await session.run_sync(fence.admit)
                        await session.execute(text("COMMIT"))
                        SqlFence.open(bank.other, NAME, NEW_TOKEN)
                        await session.execute(text("BEGIN"))
                        session.add(Account(id=2, balance=1))

        asyncio.run(work())
        assert bank.balance() == 0

    @on([(MariaDB, Session, "pymysql")])
    def test_admission_is_confirmed_before_a_two_phase_commit(bank):
        fence = SqlFence.open(bank.other, NAME, OLD_TOKEN)
        with orm.Session(bank.user().engine, twophase=True) as session:
            with session.begin():
                fence.admit(session)
                session.execute(text(WRITE))

            with pytest.raises(UnknownEffect), session.begin():
                fence.admit(session)
                session.execute(text(WRITE))
                session.execute(text("DELETE FROM fence"))
        assert bank.balance() == 1

    @on_postgresql
    @pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg"])
    def test_async_session_evicts_a_paused_holder(bank, driver):
        async def take_over():
            async with AsyncSession(async_engine(bank, driver)) as session:
                await session.run_sync(SqlFence.open, NAME, NEW_TOKEN, evict_after=0)

        old = bank.connect()
        with pytest.raises(psycopg.OperationalError), SqlFence.open(old, NAME, OLD_TOKEN).transaction(old):
            asyncio.run(take_over())
        assert bank.tokens() == [NEW_TOKEN]
