"""The database of a test of `SqlFence`, and the marks that choose its server and driver."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial

import pytest
from databases import DATABASES, PostgreSQL
from leasehold import SqlFence
from orders import NEW_TOKEN
from sql_stores import NAME
from sql_users import WAYS, SqlAlchemy

WRITE = "UPDATE account SET balance = balance + 1"


@cache
def database_of(kind):
    return kind()


def can_admit(_kind, user, _driver):
    return user is not None and issubclass(user, SqlAlchemy)


class Bank(ExitStack):
    """A database with an account and an empty table `fence`. `other` is a connection with autocommit."""

    def __init__(self, kind, user=None, driver=None):
        super().__init__()
        self.database = database_of(kind)
        self.new_user = lambda **options: user(self.database, driver, **options)
        self.can_admit = can_admit(kind, user, driver)
        self.other = self.connect()
        self.execute = partial(self.database.execute, self.other)
        self.run("DROP TABLE IF EXISTS fence", "DROP TABLE IF EXISTS account")
        self.run("CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)", "INSERT INTO account VALUES (1, 0)")
        self.create_fence()

    def create_fence(self):
        self.run(self.database.SET_UP[0])

    def drop_fence(self):
        self.run("DROP TABLE fence")

    def run(self, *statements):
        for statement in statements:
            self.execute(statement, name=NAME)

    def connect(self):
        return self.enter_context(closing(self.database.connect()))

    def user(self, autocommit=False):
        return self.enter_context(closing(self.new_user(autocommit=autocommit)))

    @contextmanager
    def admitted(self, fence, user):
        """The user's own transaction with `admit`, or that of the fence where `admit` is refused."""
        with user.transaction() if self.can_admit else fence.transaction(user.connection):
            if self.can_admit:
                fence.admit(user.connection)
            yield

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


def on(ways):
    names = ["-".join(getattr(part, "__name__", part) for part in way) for way in ways]
    return pytest.mark.parametrize("bank", ways, ids=names, indirect=True)


each_way = on(WAYS)
each_database = on([(kind,) for kind in DATABASES])
on_postgresql = on([(PostgreSQL,)])
