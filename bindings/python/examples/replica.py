"""One replica of a service, with an embedded agent: a program for `deploy/kubernetes/embedded/`.

One replica at a time holds the lease `scheduler`, and each answers on port 8080 whether it does.
The agent's settings come from the environment. For a cluster of one:

    LEASEHOLD_DISCOVER=127.0.0.1:7100 LEASEHOLD_EXPECT=1 python replica.py
"""

import logging
import signal
import socket
import sys
import threading
import time
from contextlib import closing, suppress

import leasehold

PORT = 8080


class Replica:
    def __init__(self, agent: leasehold.Agent) -> None:
        self.agent = agent
        self.lease: leasehold.Lease | None = None

    def serve(self) -> None:
        # The readiness probe connects to the port. A program with a probe of its own adds this condition to it instead.
        while not self.agent.allows_rollout():
            time.sleep(0.2)

        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        listener = socket.create_server(("", PORT), family=family, dualstack_ipv6=has_ipv6)
        while True:
            # A probe hangs up without reading.
            with suppress(ConnectionError), listener.accept()[0] as connection:
                connection.sendall(self.describe().encode())

    def describe(self) -> str:
        lease = self.lease
        if lease is not None and lease.owned():
            return f"{self.agent.name} has token {lease.token}\n"
        return f"{self.agent.name} stands by\n"

    def schedule(self) -> None:
        """Waits for the lease, and again whenever it is lost. Raises `Rejected` when the agent has stopped."""
        while True:
            self.agent.ready()
            with (
                suppress(leasehold.LeaseLost, leasehold.Unavailable, leasehold.UnknownEffect),
                self.agent.lock("scheduler") as lease,
            ):
                self.lease = lease
                print(f"this replica runs the scheduler, with token {lease.token}", flush=True)
                lease.lost.wait()  # your work runs until then


def main() -> None:
    logging.basicConfig(level=logging.INFO)
    # As the first process of a container, Python would ignore the signal, and be killed with its vote.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())

    # Not `with agent`, which would wait for a cluster before the port can open.
    with closing(leasehold.Agent.from_env()) as agent:
        replica = Replica(agent)
        threading.Thread(target=replica.serve, daemon=True).start()
        replica.schedule()


if __name__ == "__main__":
    main()
