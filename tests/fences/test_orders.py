"""The one test of all fences. `orders.py` has the search and its checks."""

from collections import Counter
from contextlib import closing
from functools import partial

import pytest
from databases import DATABASES, IS_FULL, PostgreSQL, SQLite
from file_store import FileStore
from gated_s3 import InPython, InRust, S3Store, TokenInMetadata
from orders import Violation, try_every_order
from redis_store import RedisStore
from sql_stores import Package, Released, SingleRow, SingleStatement, SqlStore, Transaction, WithoutOpening

S3_SERVERS = ["MINIO", "SEAWEEDFS", *(["CEPH"] if IS_FULL else [])]
STORES = {
    "file": partial(FileStore, has_cleaner=False),
    "file-with-cleaner": partial(FileStore, has_cleaner=True),
    "redis": RedisStore,
    "PostgreSQL-SingleStatement": partial(SqlStore, PostgreSQL, SingleStatement),
}
if IS_FULL:
    STORES["redis-cluster"] = partial(RedisStore, "REDISCLUSTER")
for database in DATABASES:
    STORES[f"{database.__name__}-SingleRow"] = partial(SqlStore, database, SingleRow)
    STORES[f"{database.__name__}-Transaction-Package"] = partial(SqlStore, database, Transaction, Package)
for server in S3_SERVERS:
    for old, new in ((InPython, InRust), (InRust, InPython)):
        STORES[f"{server}-{old.__name__}-{new.__name__}"] = partial(S3Store, server, old=old, new=new)


def check(store, **search):
    with closing(store):
        outcomes = Counter(try_every_order(store, **search))
    print(f"{outcomes.total()} orders; the old holder: {dict(outcomes)}")
    assert outcomes["written"] and outcomes["refused"]
    assert outcomes["dead"] or not search["with_faults"]


@pytest.mark.parametrize("new_adds", [True, False], ids=["new_adds", "new_repeats"])
@pytest.mark.parametrize("old_adds", [True, False], ids=["old_adds", "old_repeats"])
@pytest.mark.parametrize("name", STORES)
def test_fence_holds_in_every_order(name, old_adds, new_adds):
    store = STORES[name]()
    # All orders with faults take minutes, most of all on an S3 server.
    with_faults = IS_FULL or (old_adds and new_adds and not isinstance(store, S3Store))
    check(store, old_adds=old_adds, new_adds=new_adds, with_faults=with_faults)


@pytest.mark.parametrize("server", S3_SERVERS)
def test_holders_create_an_object_in_every_order(server):
    store = S3Store(server, old=InRust, new=InPython, exists=False)
    check(store, old_adds=True, new_adds=True, with_faults=False)


# Ceph refuses the quoted ETags of this recipe.
@pytest.mark.parametrize("server", ["MINIO", "SEAWEEDFS"])
def test_token_in_the_metadata_is_caught(server):
    store = S3Store(server, old=TokenInMetadata, new=TokenInMetadata)
    with pytest.raises(Violation, match="the stored token has fallen"):
        check(store, old_adds=True, new_adds=False, with_faults=False)


@pytest.mark.parametrize(("old", "new"), [(Package, Transaction), (Released, Package), (Package, Released)])
@pytest.mark.parametrize("database", DATABASES)
def test_different_writers_share_a_table_in_every_order(database, old, new):
    check(SqlStore(database, old, new), old_adds=True, new_adds=True, with_faults=IS_FULL)


def test_token_that_is_rolled_back_is_caught():
    with pytest.raises(Violation, match="a stored entry is lost"):
        check(SqlStore(SQLite, WithoutOpening), old_adds=True, new_adds=True, with_faults=False)
