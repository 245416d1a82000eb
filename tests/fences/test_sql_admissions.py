"""`SqlFence.admit` in a transaction that ends before SQLAlchemy commits, and what gets no `admit`."""

from contextlib import nullcontext, suppress

import pytest
from databases import IS_FULL, MariaDB, MySQL, PostgreSQL, SQLite
from leasehold import Rejected, SqlFence, UnknownEffect
from orders import NEW_TOKEN, OLD_TOKEN
from sql_bank import WRITE, can_admit, on
from sql_stores import NAME, RollBack
from sql_users import WAYS, Django, Session

INSERT = "INSERT INTO account VALUES (2, 10)"


def driver_of(user):
    connection = user.connection.connection() if isinstance(user, Session) else user.connection
    return connection.connection.dbapi_connection


def end_transaction(bank, user, how):
    if how == "driver":
        driver_of(user).commit()
    elif how == "chain" and isinstance(bank.database, PostgreSQL):
        user.execute("SELECT 1; COMMIT AND CHAIN")
    elif how == "chain" and isinstance(bank.database, MariaDB):
        user.execute("COMMIT AND CHAIN")
    else:
        user.execute("TRUNCATE account" if isinstance(bank.database, MariaDB) else "COMMIT")


@on([way for way in WAYS if not can_admit(*way)])
def test_connection_without_a_hook_before_the_commit_is_sent_to_transaction(bank):
    user = bank.user()
    fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
    with pytest.raises(Rejected, match=r"fence\.transaction"):
        fence.admit(user.connection)

    with fence.transaction(user.connection):
        user.execute(WRITE)
    assert bank.balance() == 1


if IS_FULL:
    FRAMEWORKS = [way for way in WAYS if can_admit(*way)]
    each_framework = on(FRAMEWORKS)

    @each_framework
    @pytest.mark.parametrize("how", ["statement", "driver", "chain"])
    def test_write_after_the_end_of_the_admission_is_not_committed(bank, how):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect), bank.admitted(fence, user):
            end_transaction(bank, user, how)
            new = SqlFence.open(bank.other, NAME, NEW_TOKEN)
            with suppress(UnknownEffect):
                user.execute(INSERT)
            user.execute(WRITE)
        assert not bank.balance()

        # The connection still works, and keeps nothing of the refused transaction.
        with bank.admitted(new, user):
            user.execute("INSERT INTO account VALUES (3, 1)")
        assert bank.balance() == 1

    @on([way for way in FRAMEWORKS if way[0] is not SQLite])
    def test_rest_of_the_transaction_is_admitted_without_a_successor(bank):
        user = bank.user()
        with bank.admitted(SqlFence.open(user.connection, NAME, OLD_TOKEN), user):
            end_transaction(bank, user, "statement")
            user.execute(INSERT)
        assert bank.balance() == 10

    @on([way for way in FRAMEWORKS if way[0] is not SQLite])
    def test_each_fence_of_a_transaction_is_confirmed(bank):
        user = bank.user()
        first, second = (SqlFence.open(user.connection, name, OLD_TOKEN) for name in ("a", "b"))
        with pytest.raises(UnknownEffect, match="'b'"), bank.admitted(first, user):
            second.admit(user.connection)
            end_transaction(bank, user, "statement")
            SqlFence.open(bank.other, "b", NEW_TOKEN)
            user.execute(INSERT)
        assert not bank.balance()

    @each_framework
    @pytest.mark.parametrize("fails", [False, True])
    def test_later_transaction_is_not_fenced(bank, fails):
        user = bank.user()
        with suppress(RollBack), bank.admitted(SqlFence.open(user.connection, NAME, OLD_TOKEN), user):
            user.execute("DROP TABLE IF EXISTS scratch")
            if fails:
                raise RollBack
        SqlFence.open(bank.other, NAME, NEW_TOKEN)

        with user.transaction():
            user.execute(WRITE)
        assert bank.balance() == 1

    @on([way for way in FRAMEWORKS if way[2] == "pymysql"])
    def test_driver_that_reconnects_commits_no_half(bank):
        user = bank.user()
        with pytest.raises(UnknownEffect, match="replaced"):
            with bank.admitted(SqlFence.open(user.connection, NAME, OLD_TOKEN), user):
                user.execute(WRITE)
                session = driver_of(user).thread_id()
                bank.run(f"KILL {session}")
                driver_of(user).close()
                driver_of(user).connect()
                user.execute(INSERT)
        assert bank.balance() == 0

    @on([way for way in FRAMEWORKS if way[0] is PostgreSQL])
    def test_rollback_to_an_earlier_savepoint_is_noticed(bank):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect), user.transaction():
            with suppress(RollBack), user.connection.begin_nested():
                fence.admit(user.connection)
                raise RollBack
            SqlFence.open(bank.other, NAME, NEW_TOKEN)
            user.execute(INSERT)
        assert bank.balance() == 0

    @on([way for way in FRAMEWORKS if way[0] is PostgreSQL])
    def test_admitted_transaction_can_change_its_search_path(bank):
        user = bank.user()
        with bank.admitted(SqlFence.open(user.connection, NAME, OLD_TOKEN), user):
            user.execute("SET LOCAL search_path = ''")
            user.execute("UPDATE public.account SET balance = 1")
        assert bank.balance() == 1

    @each_framework
    @pytest.mark.parametrize("has_successor", [False, True])
    def test_commit_reports_an_admission_that_the_last_statement_has_ended(bank, has_successor):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect) if has_successor else nullcontext(), bank.admitted(fence, user):
            user.execute(WRITE)
            user.execute("DROP TABLE IF EXISTS scratch" if isinstance(bank.database, MariaDB) else "COMMIT")
            if has_successor:
                SqlFence.open(bank.other, NAME, NEW_TOKEN)
        assert bank.balance() == 1

    @on([way for way in FRAMEWORKS if way[0] is not SQLite])
    def test_earlier_snapshot_admits_no_stale_token(bank):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(Exception, match="is stale|could not serialize"), user.transaction():
            user.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            user.execute("SELECT * FROM fence")
            SqlFence.open(bank.other, NAME, NEW_TOKEN)
            fence.admit(user.connection)

    on_django = [way for way in WAYS if issubclass(way[1], Django)]

    # The MariaDB of the tests has no table for procedures.
    @on([way for way in on_django if way[0] is MySQL])
    def test_django_commits_no_write_after_a_procedure_has_ended_the_transaction(bank):
        user = bank.user()
        bank.run("DROP PROCEDURE IF EXISTS finish", "CREATE PROCEDURE finish() COMMIT")
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect), fence.transaction(user.connection):
            with user.connection.cursor() as cursor:
                cursor.callproc("finish")
            SqlFence.open(bank.other, NAME, NEW_TOKEN)
            user.execute(INSERT)
        assert bank.balance() == 0

    @on(on_django)
    @pytest.mark.parametrize("closes", [False, True])
    def test_django_commits_nothing_after_it_reconnects_inside_a_block(bank, closes):
        user = bank.user()
        fence = SqlFence.open(user.connection, NAME, OLD_TOKEN)
        with pytest.raises(UnknownEffect, match="replaced"), fence.transaction(user.connection):
            user.execute(WRITE)
            (user.connection if closes else user.connection.connection).close()
            user.connection.connect()
        assert bank.balance() == 0
