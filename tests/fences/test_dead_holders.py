"""A holder's machine dies while it has locked the fence's row. The manual's limits must free the row."""

import os
import socket
import subprocess
from contextlib import closing, contextmanager

import pytest
from databases import IS_FULL, MariaDB, MySQL, PostgreSQL
from orders import NEW_TOKEN, OLD_TOKEN
from sql_stores import NAME, UPDATE_FENCE

LARGE_RESULT = {
    PostgreSQL: b"SELECT pg_sleep(0.01), repeat('x', 1000000) FROM generate_series(1, 1000)",
    MariaDB: b"SELECT sleep(0.01), repeat('x', 1000000) FROM seq_1_to_1000",
    MySQL: b"SELECT sleep(0.01), repeat('x', 1000000) FROM information_schema.collations",
}
# The successor gives up before each default of the servers would end the dead session.
GIVE_UP = {PostgreSQL: "SET lock_timeout = '28s'", MariaDB: "SET innodb_lock_wait_timeout = 28"}
GIVE_UP[MySQL] = GIVE_UP[MariaDB]


def query_packet(kind, query):
    if kind is PostgreSQL:
        return b"Q" + (len(query) + 5).to_bytes(4, "big") + query + b"\0"
    return (len(query) + 1).to_bytes(4, "little") + b"\x03" + query


@contextmanager
def cut_off(link):
    """No packet reaches this socket, so it neither acknowledges nor resets."""
    assert "WITH_STORES_IS_ISOLATED" in os.environ, "this test changes the firewall; run it with .ci/fences"
    port = link.getsockname()[1]
    rule = f"tcp sport {link.getpeername()[1]} tcp dport {port} drop"
    table = f"table ip dead{port}"
    subprocess.check_call(["nft", f"{table} {{ chain cut {{ type filter hook input priority 0; {rule}; }}; }}"])
    try:
        yield
    finally:
        subprocess.check_call(["nft", f"delete {table}"])


@pytest.mark.parametrize("moment", ["between statements", "inside a request", "inside an answer"])
@pytest.mark.parametrize("kind", [PostgreSQL, MariaDB, *([MySQL] if IS_FULL else [])])
def test_successor_gets_the_row_of_a_dead_holder(kind, moment):
    database = kind()
    with closing(database.connect_with_limits()) as old, closing(database.connect()) as new:
        for statement in [*kind.SET_UP, GIVE_UP[kind]]:
            database.execute(new, statement, name=NAME)
        database.execute(old, "BEGIN")
        assert database.execute(old, UPDATE_FENCE, name=NAME, token=OLD_TOKEN).rowcount == 1

        packet = query_packet(kind, LARGE_RESULT[kind])
        last_bytes = {"between statements": b"", "inside a request": packet[:-1], "inside an answer": packet}[moment]
        descriptor = old.fileno() if kind is PostgreSQL else old._sock.fileno()
        with socket.socket(fileno=os.dup(descriptor)) as link, cut_off(link):
            link.send(last_bytes)
            assert database.execute(new, UPDATE_FENCE, name=NAME, token=NEW_TOKEN).rowcount == 1

        # The dead holder's transaction was rolled back.
        assert database.execute(new, "SELECT token, writes FROM fence").fetchone() == (NEW_TOKEN, 1)
