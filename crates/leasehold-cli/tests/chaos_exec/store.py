"""A store that appends each line to a ledger, and jobs without a fence."""

import itertools
import os
import socket
import socketserver
import sys
import threading
import time

ADDRESS = ("service", 5000)


class Store(socketserver.StreamRequestHandler):
    """Answers each line with the last word of the ledger."""

    timeout = float(os.environ.get("IDLE", "600"))
    last = b"0"

    def handle(self) -> None:
        for line in self.rfile:
            if line != b"read\n":
                with open("ledger", "ab") as ledger:
                    ledger.write(line)
                Store.last = line.split()[-1]
            self.wfile.write(Store.last)


def serve() -> None:
    socketserver.ThreadingTCPServer(ADDRESS, Store).serve_forever()


def ask(line: str) -> bytes:
    """Retries after a reset."""
    while True:
        try:
            with socket.create_connection(ADDRESS) as store:
                store.sendall(f"{line}\n".encode())
                return store.recv(100)
        except ConnectionResetError:
            pass


def read() -> None:
    while ask("read"):
        time.sleep(0.1)


def write() -> None:
    """Continues the numbers of the ledger."""
    for number in itertools.count(int(ask("read")) + 1):
        is_answered = ask(f"{os.environ['LEASEHOLD_TOKEN']} {number}")
        time.sleep(0.3 if is_answered else 600)


def read_and_write() -> None:
    threading.Thread(target=read, daemon=True).start()
    write()


def forward() -> None:
    """Writes the tokens of its input, and outlives their leases. Gives a token up if the store hangs up."""
    for token, copies in itertools.groupby(sys.stdin):
        for _ in copies:
            if not ask(token.strip()):
                break


{"serve": serve, "write": write, "read-and-write": read_and_write, "forward": forward}[sys.argv[1]]()
