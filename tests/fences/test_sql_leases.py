"""`SqlFence.open` with real leases."""

import pickle
from contextlib import ExitStack

import leasehold
import manual
import psycopg
import pytest
from databases import SQLite
from leasehold import LeaseLost, Rejected, SqlFence, StaleToken
from sql_bank import WRITE, each_database, each_way, on, on_postgresql
from sql_stores import NAME


def ended_lease(locks, *names):
    with locks.lock_all(names, ttl=60) as lease:
        return lease


def open_and_release(connection, locks, *names):
    with locks.lock_all(names, ttl=60) as lease:
        return SqlFence.open(connection, lease)


@each_database
def test_first_snippet_of_the_manual_runs(bank, locks):
    with locks.lock(NAME, ttl=60) as lease:
        exec(manual.block("fence = leasehold"), {"leasehold": leasehold, "connection": bank.other, "lease": lease})
    assert (bank.balance(), bank.tokens()) == (1, [lease.token])


@each_way
def test_successor_on_any_name_of_a_set_stops_its_holder(bank, locks):
    user = bank.user()
    for name in "abc":
        fence = pickle.loads(pickle.dumps(open_and_release(user.connection, locks, "c", "a", "b")))
        with fence.transaction(user.connection):
            user.execute(WRITE)

        open_and_release(bank.other, locks, "0", name)
        with pytest.raises(StaleToken, match=f"'{name}'"), fence.transaction(user.connection):
            pytest.fail("the block has run")
    assert bank.balance() == 3


@each_database
def test_stale_set_stores_no_token(bank, locks):
    old = ended_lease(locks, "a", "b")
    with locks.lock("b", ttl=60) as new:
        SqlFence.open(bank.other, new)
    with pytest.raises(StaleToken):
        SqlFence.open(bank.other, old)
    assert bank.tokens() == [new.token]


@each_database
def test_ended_lease_opens_no_fence_that_has_forgotten_its_successor(bank, locks):
    old = ended_lease(locks, NAME)
    open_and_release(bank.other, locks, NAME)
    bank.run("DELETE FROM fence")
    with pytest.raises(LeaseLost):
        SqlFence.open(bank.other, old)


@on_postgresql
def test_set_evicts_the_holder_of_each_name(bank, locks):
    blocks = {name: ExitStack() for name in "bcdefg"}
    for name, block in blocks.items():
        connection = bank.connect()
        block.enter_context(open_and_release(connection, locks, name).transaction(connection))

    with locks.lock_all(["a", *blocks], ttl=60) as lease:
        SqlFence.open(bank.other, lease, evict_after=0)
    assert bank.tokens() == [lease.token] * 7
    for block in blocks.values():
        with pytest.raises(psycopg.OperationalError):
            block.close()


@on([(SQLite,)])
def test_lease_that_no_fence_can_protect_is_refused(bank, locks):
    for lock, cause in [
        (locks.lock(NAME, shared=True, ttl=60), "shared"),
        (locks.lock(NAME, permits=2, ttl=60), "permit"),
        (locks.lock_all(["a", "b"], shared=True, ttl=60), "shared"),
        (locks.lock_all(["a"], subtrees=["b"], ttl=60), "subtree 'b'"),
    ]:
        with lock as lease, pytest.raises(Rejected, match=cause):
            SqlFence.open(bank.other, lease)

    for arguments in [(ended_lease(locks, NAME), 1), (NAME,)]:
        with pytest.raises(TypeError, match="; give"):
            SqlFence.open(bank.other, *arguments)


@on([(SQLite,)])
def test_lease_on_any_name_and_shard_fence_only_their_own(bank, locks):
    with locks.lock_any(["a", "b"], ttl=60) as lease:
        SqlFence.open(bank.other, lease)
    with locks.shards("group", 1) as worker, next(worker) as shard:
        SqlFence.open(bank.other, shard)
    assert bank.execute("SELECT name FROM fence ORDER BY name").fetchall() == [(lease.name,), (shard.name,)]
