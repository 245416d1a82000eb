"""A WSGI application that locks the name in the query."""

import os
import time
from collections.abc import Callable
from functools import cache
from typing import Any
from urllib.parse import unquote

import leasehold


@cache
def client() -> leasehold.Client:
    return leasehold.connect(os.environ["ADDRESSES"], connect_within=120)


def respond(path: str, lock: leasehold.Lock) -> str:
    if path == "/lock":
        with lock as lease:
            time.sleep(0.01)
            return "protected" if lease.owned() else "unprotected"
    import gevent

    timeout = gevent.Timeout(0.05)
    try:
        if path == "/timeout_while_waiting":
            timeout.start()
        with lock:
            if path == "/timeout_in_block":
                timeout.start()
                time.sleep(600)
            return "entered"
    except gevent.Timeout:
        return "timeout"
    finally:
        timeout.close()


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    lock = client().lock(unquote(environ["QUERY_STRING"]), ttl=600)
    text = respond(environ["PATH_INFO"], lock)
    start_response("200 OK", [])
    return [text.encode()]
