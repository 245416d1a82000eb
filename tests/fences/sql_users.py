"""A program's connection to a database, through each driver and framework that `SqlFence` takes."""

import importlib
import secrets
import sqlite3
from contextlib import closing, contextmanager

from databases import DATABASES, IS_FULL, MariaDB, PgBouncer, PostgreSQL, SQLite


class Driver:
    def __init__(self, database, driver, *, autocommit):
        self.connection = connect(database, driver, autocommit)

    def execute(self, statement):
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(statement)
            if cursor.description:
                cursor.fetchall()

    @contextmanager
    def transaction(self):
        try:
            yield
        except Exception:
            self.connection.rollback()
            raise
        self.connection.commit()

    def close(self):
        self.connection.close()


class SqlAlchemy:
    def __init__(self, database, driver, *, autocommit):
        import sqlalchemy

        self.text = sqlalchemy.text
        self.engine = sqlalchemy.create_engine(
            "sqlite://" if driver == "sqlite3" else f"{backend(database)}+{driver}://",
            creator=lambda: connect(database, driver, False),
            poolclass=sqlalchemy.QueuePool,
            isolation_level="AUTOCOMMIT" if autocommit else None,
        )
        self.connection = self.connect()

    def connect(self):
        return self.engine.connect()

    def execute(self, statement):
        self.connection.execute(self.text(statement)).close()

    def transaction(self):
        return self.connection.begin()

    def close(self):
        self.connection.close()
        self.engine.dispose()


class Session(SqlAlchemy):
    def connect(self):
        from sqlalchemy import orm

        return orm.scoped_session(orm.sessionmaker(self.engine))


class Django(Driver):
    def __init__(self, database, _driver, *, autocommit):
        """Django has autocommit outside of `atomic`, whatever the test asks for."""
        from django import conf, db, setup
        from django.utils.connection import ConnectionProxy

        if not conf.settings.configured:
            conf.settings.configure()
            setup()
        settings = {"ENGINE": f"django.db.backends.{backend(database)}", "NAME": database.name}
        if not isinstance(database, SQLite):
            settings |= {"HOST": database.address["host"], "PORT": database.address["port"], "USER": "test"}

        alias = secrets.token_hex(4)
        db.connections[alias] = db.ConnectionHandler({"default": {}, alias: settings})[alias]
        self.connection = ConnectionProxy(db.connections, alias)

    def transaction(self):
        from django.db import transaction

        return transaction.atomic(self.connection.alias)


class DjangoWithoutAutocommit(Django):
    transaction = Driver.transaction

    def __init__(self, database, driver, *, autocommit):
        super().__init__(database, driver, autocommit=autocommit)
        self.connection.set_autocommit(autocommit)


def backend(database):
    if isinstance(database, SQLite):
        return "sqlite3"
    return "mysql" if isinstance(database, MariaDB) else "postgresql"


def connect(database, driver, autocommit):
    if driver == "sqlite3":
        return sqlite3.connect(database.name, isolation_level=None if autocommit else "")

    module = importlib.import_module(driver)
    if isinstance(database, MariaDB):
        return module.connect(**database.address, user="test", database=database.name, autocommit=autocommit)

    options = {"dbname": database.name} if driver == "psycopg" else {"database": database.name}
    if driver == "psycopg" and isinstance(database, PgBouncer):
        options["prepare_threshold"] = None
    connection = module.connect(**database.address, user="test", **options)
    connection.autocommit = autocommit
    return connection


def ways_to(kind):
    if kind is SQLite:
        drivers = ["sqlite3"]
    elif issubclass(kind, PostgreSQL):
        # pg8000 syncs between the parts of a statement, so with autocommit, a pooler separates them.
        drivers = ["psycopg", "psycopg2", *([] if kind is PgBouncer else ["pg8000"])]
    else:
        drivers = ["pymysql", "MySQLdb", "mysql.connector", "mariadb"]

    if not IS_FULL:
        return [(kind, Driver, drivers[0])]
    frameworks = [SqlAlchemy, Session, Django, DjangoWithoutAutocommit]
    return [(kind, Driver, driver) for driver in drivers] + [(kind, user, drivers[0]) for user in frameworks]


WAYS = [way for kind in DATABASES for way in ways_to(kind)]
