"""`SqlFence` and the manual's recipes for SQL, as stores for `orders.py`."""

from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import leasehold
import manual
from orders import FIRST_ENTRY, FIRST_TOKEN, Refused

NAME = "orders"
UPDATE_FENCE, ADMIT = manual.statements("UPDATE fence")
SEND_TO_ROW, WRITE_TO_ROW = manual.statements("UPDATE account")
(FENCE_AND_INSERT,) = manual.statements("WITH admitted")
# From the manual of release 0.1.5.
OLD_SET_UP = ["CREATE TABLE fence (token BIGINT NOT NULL, writes BIGINT NOT NULL)", "INSERT INTO fence VALUES (0, 0)"]
OLD_UPDATE_FENCE = "UPDATE fence SET token = :token, writes = writes + 1 WHERE token <= :token"


class SqlStore:
    def __init__(self, database, recipe, new_recipe=None):
        self.database = database()
        self.recipe = recipe
        self.recipes = {"old": recipe, "new": new_recipe or recipe}
        self.connections = {"observer": self.database.connect()}
        self.execute = partial(self.database.execute, self.connections["observer"])

        upgrade = [*OLD_SET_UP, *self.database.UPGRADE] if Released in self.recipes.values() else []
        for statement in [*upgrade, *self.database.SET_UP, *self.database.SET_UP, recipe.CREATE]:
            self.execute(statement, name=NAME)

    def create_resource(self):
        for statement in ["BEGIN", "UPDATE fence SET token = :token", *self.recipe.RESET, "COMMIT"]:
            self.execute(statement, token=FIRST_TOKEN, entry=FIRST_ENTRY)

    def observe(self):
        return self.execute(self.recipe.TOKEN).fetchall()[0][0], self.recipe.entries(self.execute)

    def has_waiter(self):
        return self.database.has_waiter(self.connections["observer"])

    def session(self, holder):
        if holder.name not in self.connections:
            self.connections[holder.name] = self.database.connect()
        return self.recipes[holder.name](self, holder)

    def close(self):
        for connection in self.connections.values():
            connection.close()


class Recipe:
    CREATE = "CREATE TABLE account (id INTEGER PRIMARY KEY, balance TEXT, token BIGINT, writes BIGINT)"
    RESET = ("DELETE FROM account", "INSERT INTO account VALUES (1, :entry, :token, 0)")
    SEND = UPDATE_FENCE
    READ = "SELECT balance FROM account"
    TOKEN = "SELECT token FROM fence"

    def __init__(self, store, holder):
        self.store = store
        self.holder = holder
        self.connection = store.connections[holder.name]
        self.execute = partial(store.database.execute, self.connection, name=NAME, token=holder.token, id=1)

    @classmethod
    def entries(cls, execute):
        return execute(cls.READ).fetchall()[0][0].split()

    def send_token_and_read(self):
        with self.holder.request("send the token", is_write=True):
            if self.execute(self.SEND).rowcount == 0:
                raise Refused
        with self.holder.request("read"):
            return self.entries(self.execute)

    def close(self):
        if self.holder.is_dead:
            self.store.connections.pop(self.holder.name).close()


class Transaction(Recipe):
    """Reads in a transaction that it rolls back, as the end of a session of SQLAlchemy does."""

    ADMIT = ADMIT

    def open(self):
        if self.execute(self.SEND).rowcount == 0:
            raise Refused

    @contextmanager
    def transaction(self):
        self.execute("BEGIN")
        try:
            if self.execute(self.ADMIT).rowcount == 0:
                raise Refused
            yield
        except Exception:
            self.execute("ROLLBACK")
            raise
        self.execute("COMMIT")

    def send_token_and_read(self):
        with self.holder.request("open", is_write=True):
            self.open()
        with self.holder.request("read and roll back"), suppress(RollBack), self.transaction():
            entries = self.entries(self.execute)
            raise RollBack
        return entries

    def write(self, entries):
        with ExitStack() as transaction:
            with self.holder.request("update the fence"):
                transaction.enter_context(self.transaction())
            with self.holder.request("write and commit", is_write=True, has_lock=True):
                self.execute("UPDATE account SET balance = :balance", balance=" ".join(entries))
                transaction.close()


class RollBack(Exception):
    """Ends a transaction."""


class WithoutOpening(Transaction):
    ADMIT = UPDATE_FENCE

    def open(self):
        """The mistake: only the transaction that reads sends the token."""


class Released(Transaction):
    SEND = ADMIT = OLD_UPDATE_FENCE


class Package(Transaction):
    def open(self):
        try:
            self.fence = leasehold.SqlFence.open(self.connection, NAME, self.holder.token, evict_after=None)
        except leasehold.StaleToken as error:
            raise Refused from error

    @contextmanager
    def transaction(self):
        try:
            with self.fence.transaction(self.connection):
                yield
        except leasehold.StaleToken as error:
            raise Refused from error


class SingleRow(Recipe):
    SEND = SEND_TO_ROW
    TOKEN = "SELECT token FROM account"

    def write(self, entries):
        with self.holder.request("write", is_write=True):
            if self.execute(WRITE_TO_ROW, balance=" ".join(entries)).rowcount == 0:
                raise Refused


class SingleStatement(Recipe):
    CREATE = "CREATE TABLE ledger (position SERIAL, token BIGINT, id TEXT PRIMARY KEY)"
    RESET = ("DELETE FROM ledger", "INSERT INTO ledger (token, id) VALUES (:token, :entry)")
    READ = "SELECT string_agg(id, ' ' ORDER BY position) FROM ledger"

    def write(self, entries):
        with self.holder.request("insert", is_write=True):
            is_inserted = self.execute(FENCE_AND_INSERT, id=entries[-1]).rowcount == 1
            # A repeated id changes no row either.
            if not is_inserted and self.execute(UPDATE_FENCE).rowcount == 0:
                raise Refused
