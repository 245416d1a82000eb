"""The manual's script for Redis must not start again with an empty fence."""

import subprocess
import time
from contextlib import closing

import manual
import pytest
import redis
from databases import IS_FULL
from orders import NEW_TOKEN, OLD_TOKEN, Refused
from redis_store import KEYS, SCRIPT, RedisStore


@pytest.fixture
def cache(tmp_path):
    """A server of its own, because the tests fill it."""
    command = ["redis-server", "--port", "0", "--unixsocket", "socket", "--save", "", "--maxmemory", "3mb"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        assert any("ready to accept" in line.lower() for line in server.stdout)
        with redis.Redis(unix_socket_path=str(tmp_path / "socket")) as client:
            yield client
        server.kill()


def write(cache, token):
    return cache.eval(SCRIPT, len(KEYS), *KEYS, token, "entry")


def fill(cache):
    for _ in range(100):
        cache.set(f"page:{time.monotonic_ns()}", bytes(50_000), ex=600)


def test_volatile_policy_spares_the_fence(cache):
    cache.config_set("maxmemory-policy", "volatile-random")
    assert write(cache, NEW_TOKEN) == 1
    fill(cache)
    assert cache.info()["evicted_keys"] > 0
    assert write(cache, OLD_TOKEN) == 0


def test_evicted_fence_admits_nobody(cache):
    assert write(cache, NEW_TOKEN) == 1
    cache.config_set("maxmemory-policy", "allkeys-random")
    while cache.exists(KEYS[0]):
        fill(cache)
    with pytest.raises(redis.ResponseError, match="noeviction"):
        write(cache, OLD_TOKEN)


if IS_FULL:

    def test_fence_without_a_tag_keeps_its_key_in_a_cluster():
        with closing(RedisStore("REDISCLUSTER")) as store:
            store.keys = ["fence", manual.span("{fence}:ledger"), manual.span("{fence}:ids")]
            store.client.set("fence", NEW_TOKEN)
            with pytest.raises(Refused):
                store.run_script(OLD_TOKEN, "late")
            store.run_script(NEW_TOKEN, "new")
            assert store.entries() == ["new"]
