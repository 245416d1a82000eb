"""An application that connects in the master of uWSGI, and again in each worker that gets a request."""

import asyncio
import atexit
import logging
import os
from functools import cache

import leasehold

NAME = os.environ["NAME"]
logging.basicConfig(format="logged by %(process)d: %(message)s")


def connect():
    return leasehold.connect(os.environ["ADDRESSES"], connect_within=120)


def wait_for_own_lease(client, name):
    """Makes the native half warn."""
    lease = client.lock(name, ttl=600).acquire()
    client.lock(name).acquire(blocking_timeout=2)
    return lease


@cache
def worker():
    client = connect()
    client.lock(f"{NAME}/{os.getpid()}/kept", ttl=600).acquire()
    atexit.register(wait_for_own_lease(client, f"{NAME}/{os.getpid()}/released").release)
    return client


async def view(client):
    async with client.lock(NAME):
        return str(os.getpid())


def application(environ, start_response):
    start_response("200 OK", [])
    return [asyncio.run(view(worker())).encode()]


wait_for_own_lease(connect(), f"{NAME}/{os.getpid()}/import")
