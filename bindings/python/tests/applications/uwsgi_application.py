"""An application that connects in the master of uWSGI, and again in each worker that gets a request."""

import asyncio
import atexit
import logging
import os
import threading
from functools import cache

import leasehold
import uwsgi

NAME = os.environ["NAME"]
logging.basicConfig(format="logged by %(process)d: %(message)s")
all_threads = threading.Barrier(uwsgi.cores)
connecting = threading.Lock()


def connect():
    return leasehold.connect(os.environ["ADDRESSES"], connect_within=120)


def wait_for_own_lease(client, name):
    """Makes the native half warn."""
    lease = client.lock(name, ttl=600).acquire()
    # The warning and the cause in the error both need an answer of the cluster before the end of the wait.
    while True:
        try:
            client.lock(name, blocking_timeout=2).__enter__()
        except (leasehold.NotAcquired, leasehold.Unavailable, leasehold.UnknownEffect) as error:
            if "holds it itself" in str(error):
                return lease


@cache
def worker():
    client = connect()
    atexit.register(wait_for_own_lease(client, f"{NAME}/{os.getpid()}/released").release)
    return client


async def view(client):
    async with client.lock(NAME):
        return str(os.getpid())


def application(environ, start_response):
    # So each thread gets a request.
    all_threads.wait()
    with connecting:
        client = worker()

    # The exit would leave the lease of another thread to expire, because for Python that thread still runs.
    if threading.get_native_id() == os.getpid():
        client.lock(f"{NAME}/{os.getpid()}/kept", ttl=600).acquire()

    start_response("200 OK", [])
    return [asyncio.run(view(client)).encode()]


wait_for_own_lease(connect(), f"{NAME}/{os.getpid()}/import")
