"""For chaos_exec.rs: a store that appends each line to a ledger, and a job without a fence that retries."""

import itertools
import os
import socket
import socketserver
import sys
import time


class Store(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            with open("ledger", "ab") as ledger:
                ledger.write(line)
            self.wfile.write(b".")


if sys.argv[1] == "serve":
    socketserver.ThreadingTCPServer(("service", 5000), Store).serve_forever()
for number in itertools.count():
    while True:
        try:
            with socket.create_connection(("service", 5000)) as store:
                store.sendall(f"{os.environ['LEASEHOLD_TOKEN']} {number}\n".encode())
                store.recv(1)
                break
        except ConnectionResetError:
            pass
    time.sleep(0.3)
