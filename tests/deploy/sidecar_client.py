"""A program beside an agent in a sidecar. It answers on port 8080 as examples/replica.rs does."""

import math
import signal
import socket
import sys
import threading
from contextlib import suppress

import leasehold

lease = None


def serve():
    listener = socket.create_server(("", 8080))
    while True:
        with suppress(ConnectionError), listener.accept()[0] as connection:
            if (held := lease) is not None and held.owned():
                connection.sendall(f"{socket.gethostname()} has token {held.token}\n".encode())


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
threading.Thread(target=serve, daemon=True).start()
with leasehold.Client.from_env(connect_within=math.inf) as client:
    while True:
        with suppress(leasehold.LeaseLost), client.lock("scheduler") as lease:
            lease.lost.wait()
