"""The manual's script for Redis, as a store for `orders.py`."""

import re
import secrets

import manual
import redis
from databases import address_of
from orders import FIRST_ENTRY, FIRST_TOKEN, Refused

SCRIPT = manual.block("-- KEYS")
KEYS = re.match(r"-- KEYS: (.*?)\.", SCRIPT)[1].split(", ")


class RedisStore:
    def __init__(self, server="REDIS"):
        self.client = redis.Redis(**address_of(server), decode_responses=True)

    def create_resource(self):
        name = secrets.token_hex(8)
        self.keys = [key.replace("orders", name) for key in KEYS]
        self.run_script(FIRST_TOKEN, FIRST_ENTRY)

    def run_script(self, *arguments):
        if self.client.eval(SCRIPT, len(self.keys), *self.keys, *arguments) == 0:
            raise Refused

    def observe(self):
        return int(self.client.get(self.keys[0])), self.entries()

    def entries(self):
        return [line.split()[1] for line in self.client.lrange(self.keys[1], 0, -1)]

    def session(self, holder):
        return RedisSession(self, holder)

    def close(self):
        self.client.close()


class RedisSession:
    def __init__(self, store, holder):
        self.store = store
        self.holder = holder

    def send_token_and_read(self):
        with self.holder.request("send the token", is_write=True):
            self.store.run_script(self.holder.token)
        with self.holder.request("read"):
            return self.store.entries()

    def write(self, entries):
        with self.holder.request("write", is_write=True):
            self.store.run_script(self.holder.token, entries[-1])

    def close(self):
        """Redis keeps nothing for a connection."""
