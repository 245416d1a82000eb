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


class SQLite:
    def __init__(self):
        self.folder = tempfile.TemporaryDirectory()
        self.is_busy = False

    def connect(self):
        path = f"{self.folder.name}/database"
        connection = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
        self.execute(connection, "PRAGMA synchronous = OFF")
        return connection

    def execute(self, connection, statement, **values):
        """Waits for a lock as SQLite's own handler does, but visibly."""
        has_waited = False
        while True:
            try:
                cursor = connection.execute(statement, values)
                break
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise
            self.is_busy = has_waited = True
            time.sleep(0.001)
        if has_waited:
            self.is_busy = False
        return cursor

    def has_waiter(self, _connection):
        return self.is_busy


class Server:
    def __init__(self):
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
        connection = self.open(self.name)
        # Most drivers begin a transaction by themselves, and a pool rolls it back.
        for statement in ["BEGIN", *manual.statements(f"-- {type(self).__name__}"), "ROLLBACK"]:
            self.execute(connection, statement)
        return connection

    def execute(self, connection, statement, **values):
        cursor = connection.cursor()
        cursor.execute(re.sub(r":(\w+)", r"%(\1)s", statement), values or None)
        return cursor


class PostgreSQL(Server):
    def open(self, name):
        address = address_of("POSTGRES")
        return psycopg.connect(**address, user="test", dbname=name or "postgres", sslmode="disable", autocommit=True)

    def has_waiter(self, connection):
        waiters = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND pg_blocking_pids(pid) <> '{}'"
        return self.execute(connection, waiters).rowcount > 0


class MariaDB(Server):
    def open(self, name):
        return pymysql.connect(**address_of("MARIADB"), user="test", database=name, ssl_disabled=True, autocommit=True)

    def has_waiter(self, connection):
        """The tables about locks are cached for 100 ms, and this report isn't."""
        report = self.execute(connection, "SHOW ENGINE INNODB STATUS").fetchone()[2]
        return re.search(rf"`{self.name}`.* waiting", report) is not None
