"""The examples with SQL. The old holder's write arrives between its successor's first read and first write."""

import os
import runpy
import sqlite3
import subprocess
from contextlib import closing
from functools import partial

import manual
import psycopg
import pytest
from databases import IS_FULL, PostgreSQL
from leasehold import SqlFence, StaleToken
from object_users import EXAMPLES, ROOT
from orders import NEW_TOKEN, OLD_TOKEN, PATIENCE_SECONDS
from sql_stores import ADMIT, UPDATE_FENCE


def test_partitioned_table_counts_a_payment_once(tmp_path):
    example = runpy.run_path(ROOT / "bindings/python/examples/partitioned_table.py")
    consume_rows = example["consume_rows"]
    late_writes = []

    class Successor(sqlite3.Connection):
        def executemany(self, *arguments):
            with pytest.raises(sqlite3.OperationalError, match="locked") as refusal:
                consume_rows(old, 0, OLD_TOKEN)
            late_writes.append(refusal)
            return super().executemany(*arguments)

    options = {"database": tmp_path / "payments.db", "timeout": 0, "isolation_level": None}
    with closing(sqlite3.connect(**options)) as old, closing(Successor(**options)) as new:
        old.executescript(example["SCHEMA"])
        old.executescript("INSERT INTO checkpoints (shard) VALUES (0); INSERT INTO payments VALUES (1, 0, 'a', 50)")
        assert consume_rows(new, 0, NEW_TOKEN) == 1 and late_writes
        with pytest.raises(StaleToken):
            consume_rows(old, 0, OLD_TOKEN)
        assert old.execute("SELECT * FROM balances").fetchall() == [("a", 50)]


def test_rust_example_has_the_statements_of_the_manual():
    source = (ROOT / "examples/fenced_sql.rs").read_text().replace("$1", ":name").replace("$2", ":token")
    limits = [statement for statement in manual.statements("-- PostgreSQL") if statement != "COMMIT"]
    for statement in [*PostgreSQL.SET_UP, UPDATE_FENCE, ADMIT, manual.block("SELECT pg_terminate"), *limits]:
        assert " ".join(statement.split()) in " ".join(source.split())


if IS_FULL:

    def test_rust_example_takes_over_from_a_paused_holder(tmp_path):
        database = PostgreSQL()
        with closing(database.connect()) as paused, closing(database.connect()) as other:
            other.execute(PostgreSQL.SET_UP[0])
            old = SqlFence.open(other, "account", 1)
            other.execute("CREATE TABLE entry (number INTEGER)")
            with pytest.raises(psycopg.OperationalError), old.transaction(paused):
                with paused.cursor().copy("COPY entry FROM STDIN"):
                    program = subprocess.Popen(
                        [EXAMPLES / "fenced_sql", f"postgresql://test@127.0.0.1:{other.info.port}/{database.name}"],
                        env={**os.environ, "LEASEHOLD_LOCAL_DIR": str(tmp_path / "cluster")},
                        stdin=subprocess.PIPE,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.STDOUT,
                        text=True,
                    )
                    assert program.stdout.readline() == "the balance is 0\n"

            with program:
                with pytest.raises(StaleToken), old.transaction(other):
                    other.execute("UPDATE account SET balance = 50")
                print(1, file=program.stdin, flush=True)
                assert program.stdout.readline() == "the balance is 1\n"

                # Now the example is the old holder, and doesn't know it.
                SqlFence.open(other, "account", 2**63 - 1)
                assert "is stale" in program.communicate("7\n", PATIENCE_SECONDS)[0]
            assert other.execute("SELECT balance FROM account").fetchall() == [(1,)]

    def test_rust_example_creates_no_table(tmp_path):
        database = PostgreSQL()
        with closing(database.connect()) as service:
            url = f"postgresql://test@127.0.0.1:{service.info.port}/{database.name}"
            run = partial(
                subprocess.run,
                [EXAMPLES / "fenced_sql", url],
                env={**os.environ, "LEASEHOLD_LOCAL_DIR": str(tmp_path / "cluster")},
                input="",
                capture_output=True,
                text=True,
                timeout=PATIENCE_SECONDS,
            )
            refused = run()
            assert refused.returncode == 1 and PostgreSQL.SET_UP[0] in refused.stderr
            assert service.execute("SELECT FROM pg_tables WHERE tablename = 'fence'").rowcount == 0

            service.execute(PostgreSQL.SET_UP[0])
            assert run().returncode == 0

    def test_rust_example_needs_no_right_to_create_tables(tmp_path):
        database = PostgreSQL()
        role = database.name
        with closing(database.connect()) as owner:
            owner.execute(PostgreSQL.SET_UP[0])
            owner.execute("CREATE TABLE account (id INTEGER PRIMARY KEY, balance BIGINT NOT NULL)")
            owner.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'test'; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
            owner.execute(f"GRANT SELECT, INSERT, UPDATE ON fence, account TO {role}")

            subprocess.run(
                [EXAMPLES / "fenced_sql", f"postgresql://{role}:test@127.0.0.1:{owner.info.port}/{database.name}"],
                env={**os.environ, "LEASEHOLD_LOCAL_DIR": str(tmp_path / "cluster")},
                input=b"50\n",
                timeout=PATIENCE_SECONDS,
                check=True,
            )
            assert owner.execute("SELECT balance FROM account").fetchall() == [(50,)]
