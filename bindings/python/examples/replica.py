"""One replica of a service, with an embedded agent: a program for `deploy/kubernetes/embedded/`.

One replica at a time holds the lease `scheduler`, and each answers on port 8080 whether it does.
The agent's settings come from the environment. For a cluster of one:

    LEASEHOLD_DISCOVER=127.0.0.1:7100 LEASEHOLD_EXPECT=1 python replica.py
"""

import logging
import socket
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

    def schedule(self, lease: leasehold.Lease) -> None:
        self.lease = lease
        print(f"this replica runs the scheduler, with token {lease.token}", flush=True)
        lease.recalled.wait()  # your work runs until then


def main() -> None:
    logging.basicConfig(level=logging.INFO)

    # Not `with agent`, which would wait for a cluster before the port can open.
    with closing(leasehold.Agent.from_env()) as agent:
        replica = Replica(agent)
        threading.Thread(target=replica.serve, daemon=True).start()
        agent.singleton("scheduler", replica.schedule)
        agent.wait()  # until SIGTERM, or until the agent stops itself


if __name__ == "__main__":
    main()
