"""An empty database on each SQL server, and connections with the limits of the manual."""

import os
import re
import secrets
import sqlite3
import tempfile
import time
from contextlib import closing

import manual
import psycopg
import pymysql
from orders import PATIENCE_SECONDS


def address_of(server):
    host, port = os.environ[f"LEASEHOLD_{server}"].split(":")
    return {"host": host, "port": int(port)}


# The servers and drivers that only `.ci/full fences` has.
IS_FULL = "FENCES_WITH_ALL_FAULTS" in os.environ


class WaitingCursor(sqlite3.Cursor):
    def execute(self, *arguments):
        """Waits for a lock as SQLite's own handler does, but visibly."""
        try:
            while True:
                try:
                    return super().execute(*arguments)
                except sqlite3.OperationalError as error:
                    if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                        raise
                self.connection.waiters.add(self)
                time.sleep(0.001)
        finally:
            self.connection.waiters.discard(self)


class WaitingConnection(sqlite3.Connection):
    def cursor(self):
        return super().cursor(WaitingCursor)


class SQLite:
    SET_UP = manual.statements("CREATE TABLE")
    UPGRADE = manual.statements("-- Upgrade on SQLite")
    END_UPGRADE = manual.span("DROP INDEX")

    def __init__(self):
        self.folder = tempfile.TemporaryDirectory()
        self.name = f"{self.folder.name}/database"
        self.waiters = set()

    def connect(self):
        connection = WaitingConnection(self.name, timeout=0, isolation_level=None, check_same_thread=False)
        connection.waiters = self.waiters
        self.execute(connection, "PRAGMA synchronous = OFF")
        return connection

    def execute(self, connection, statement, **values):
        return connection.cursor().execute(statement, values)

    def has_waiter(self, _connection):
        return bool(self.waiters)


class Server:
    END_UPGRADE = manual.span("ALTER TABLE fence DROP")

    def __init__(self):
        self.address = address_of(self.SERVER)
        self.name = f"fences_{secrets.token_hex(4)}"
        with closing(self.connect_when_started()) as connection:
            self.execute(connection, f"CREATE DATABASE {self.name}")

    def connect_when_started(self):
        """A server opens its port before it accepts sessions."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return self.open(None)
            except (psycopg.OperationalError, pymysql.OperationalError):
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)

    def connect(self):
        return self.open(self.name)

    def connect_with_limits(self):
        connection = self.connect()
        # Most drivers begin a transaction by themselves, and a pool rolls it back.
        for statement in ["BEGIN", *manual.statements(f"-- {type(self).__name__}"), "ROLLBACK"]:
            self.execute(connection, statement)
        return connection

    def execute(self, connection, statement, **values):
        cursor = connection.cursor()
        cursor.execute(re.sub(r":(\w+)", r"%(\1)s", statement), values or None)
        return cursor


class PostgreSQL(Server):
    SERVER = "POSTGRES"
    SET_UP = manual.statements("CREATE TABLE")
    UPGRADE = manual.statements("-- Upgrade on PostgreSQL")

    def open(self, name):
        name = name or "postgres"
        return psycopg.connect(**self.address, user="test", dbname=name, sslmode="disable", autocommit=True)

    def has_waiter(self, connection):
        waiters = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND pg_blocking_pids(pid) <> '{}'"
        return self.execute(connection, waiters).rowcount > 0


class PgBouncer(PostgreSQL):
    SERVER = "PGBOUNCER"

    def open(self, name):
        connection = super().open(name)
        # The next transaction may get another session.
        connection.prepare_threshold = None
        return connection


class MariaDB(Server):
    SERVER = "MARIADB"
    SET_UP = manual.statements("-- For MariaDB")
    UPGRADE = manual.statements("-- Upgrade on MariaDB")

    def open(self, name):
        return pymysql.connect(**self.address, user="test", database=name, ssl_disabled=True, autocommit=True)

    def has_waiter(self, connection):
        """The tables about locks are cached for 100 ms, and this report isn't."""
        report = self.execute(connection, "SHOW ENGINE INNODB STATUS").fetchone()[2]
        return re.search(rf"`{self.name}`.* waiting", report) is not None


class MySQL(MariaDB):
    SERVER = "MYSQL"


DATABASES = [SQLite, PostgreSQL, MariaDB, *([MySQL, PgBouncer] if IS_FULL else [])]
