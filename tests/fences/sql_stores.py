"""The manual's three recipes for SQL, as stores for `orders.py`."""

from functools import partial

import manual
from orders import FIRST_ENTRY, FIRST_TOKEN, Refused

CREATE_FENCE = manual.statements("CREATE TABLE fence")
(UPDATE_FENCE,) = manual.statements("UPDATE fence")
SEND_TO_ROW, WRITE_TO_ROW = manual.statements("UPDATE account")
(FENCE_AND_INSERT,) = manual.statements("WITH admitted")


class SqlStore:
    def __init__(self, database, recipe):
        self.database = database()
        self.recipe = recipe
        self.connections = {"observer": self.database.connect()}
        self.execute = partial(self.database.execute, self.connections["observer"])
        for statement in [*CREATE_FENCE, recipe.CREATE]:
            self.execute(statement)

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
        return self.recipe(self, holder)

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
        self.execute = partial(store.database.execute, store.connections[holder.name], token=holder.token, id=1)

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
    def write(self, entries):
        with self.holder.request("update the fence"):
            self.execute("BEGIN")
            if self.execute(UPDATE_FENCE).rowcount == 0:
                self.execute("ROLLBACK")
                raise Refused
        with self.holder.request("write and commit", is_write=True, has_lock=True):
            self.execute("UPDATE account SET balance = :balance", balance=" ".join(entries))
            self.execute("COMMIT")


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
