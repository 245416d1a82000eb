"""A cluster for the tests of your program. It grants leases at once, and a test can break it.

With pytest, the fixture `leasehold_cluster` is a `TestCluster` of three agents:

    def test_holder_stops_when_it_is_cut_off(leasehold_cluster):
        lease = leasehold_cluster.agent(0).lock("orders.db", ttl=2).acquire()
        leasehold_cluster.partition(0)
        assert lease.lost.wait(timeout=30)

For other sizes, use `@pytest.mark.parametrize("leasehold_cluster", [1, 5], indirect=True)`. Without pytest, import
`leasehold.testing`, and use `with leasehold.testing.TestCluster(5) as cluster:`.

The fixture sets `LEASEHOLD_CONNECT`, and hides the variables of other clusters. So `leasehold.from_env()` reaches it,
also in a child process. Delays are in seconds.

A watchdog kills the process of pytest, and so ends all tests. So a test must release a lease with a watchdog as soon as
that lease is lost. When the fixture ends, it disarms the watchdogs of leases from its methods `agent` and `client`. It
doesn't disarm those of a client that you have made with `leasehold.connect`.
"""

from __future__ import annotations

import operator
from types import TracebackType
from typing import TYPE_CHECKING

from . import _native
from ._agent import Agent
from ._arguments import Duration, seconds
from ._client import Client
from ._events import wait
from ._greenlets import refuse_eventlet
from ._processes import close_listener_after_fork

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["TestCluster"]


class TestCluster:
    """A cluster of 1 to 9 agents in this process, on free ports of 127.0.0.1. `with` closes it.

    The agents have the indexes 0 to `size - 1`, and the names `agent-0` and so on. They run on threads of their own, so
    they serve asyncio, gevent and other processes alike. Their data is in a temporary directory.

    As a fleet does, they refuse a ttl above `ttl_max`. Its default is `LEASEHOLD_TTL_MAX`, or 10 s.
    """

    __test__ = False  # pytest would collect it.

    def __init__(self, size: int = 3, *, ttl_max: Duration | None = None) -> None:
        refuse_eventlet()
        if not 1 <= operator.index(size) <= 9:
            raise ValueError(f"a test cluster can't have {size} agents; choose 1 to 9")
        self._native = wait(_native.TestCluster.start(size, None if ttl_max is None else seconds(ttl_max)))
        self._agents = [Agent._of(self._native.agent(index)) for index in range(size)]
        self._clients: list[Client] = []
        self._close_ports_after_fork()

    @property
    def addresses(self) -> list[str]:
        """The address of each agent, for `leasehold.connect`, also in another process. A restart keeps it."""
        return self._native.addresses()

    def agent(self, index: int) -> Agent:
        """The agent with this index. After `restart`, that is a new one."""
        return self._agents[self._checked(index)]

    def client(self, name: str | None = None) -> Client:
        """A new client of all agents, which is closed with the cluster. The default name is `client-0`, and so on."""
        client = Client(wait(self._native.client(f"client-{len(self._clients)}" if name is None else name)))
        self._clients.append(client)
        return client

    def leader(self) -> int:
        """The index of the agent that leads a majority. Waits for an election.

        Raises `Unavailable` if kills, partitions and cut links have left no majority.
        """
        return wait(self._native.leader())

    def partition(self, *indexes: int) -> None:
        """Cuts these agents off from the others, until `heal`. They still reach each other, and clients reach them."""
        self._native.partition([self._checked(index) for index in indexes])

    def partition_client(self, name: str) -> None:
        """Cuts the clients with this name off from all agents, until `heal`. They may be in other processes."""
        self._native.partition_client(name)

    def cut_link(self, one: int, other: int) -> None:
        """Cuts the link between two agents, until `heal_link`. Both still reach all other agents."""
        self.cut_link_one_way(one, other)
        self.cut_link_one_way(other, one)

    def cut_link_one_way(self, sender: int, receiver: int) -> None:
        """Holds back the messages from one agent to another, until `heal_link`. That includes its answers."""
        self._native.cut_link_one_way(self._checked(sender), self._checked(receiver))

    def delay_link(self, one: int, other: int, delay: Duration) -> None:
        """Delays each message between two agents, until `heal_link`. A round trip takes twice this delay."""
        self._native.delay_link(self._checked(one), self._checked(other), seconds(delay))

    def heal_link(self, one: int, other: int) -> None:
        """Ends the cuts and the delay of the link between two agents. A partition stays."""
        self._native.heal_link(self._checked(one), self._checked(other))

    def slow_disk(self, index: int, delay: Duration) -> None:
        """Makes each write to the agent's disk take this much longer, until `heal_disk`."""
        self._native.slow_disk(self._checked(index), seconds(delay))

    def stall_disk(self, index: int) -> None:
        """Lets no write to the agent's disk finish, until `heal_disk`."""
        self._native.stall_disk(self._checked(index))

    def heal_disk(self, index: int) -> None:
        """Ends the delay or the stall of the agent's disk. The writes that have waited finish at once."""
        self._native.heal_disk(self._checked(index))

    def heal(self) -> None:
        """Ends all partitions, and all faults of links and disks. Killed agents stay dead."""
        self._native.heal()

    def kill(self, index: int) -> None:
        """Ends the agent as a crash does: it releases no lease, and tells nobody."""
        wait(self._native.kill(self._checked(index)))

    def restart(self, index: int) -> Agent:
        """Starts the agent again with its data, and returns the new one. If it still runs, it is killed first.

        Waits until the agent is ready, if it reaches a majority and no disk is stalled.
        """
        self._agents[index] = Agent._of(wait(self._native.restart(self._checked(index))))
        self._close_ports_after_fork()
        return self._agents[index]

    def close(self) -> None:
        """Closes the clients, and stops the agents. Then it disarms the watchdogs of their leases.

        So a lease that a failed test has left behind doesn't kill the other tests. `kill` and `restart` disarm nothing.
        """
        # Closing a client can take seconds, and the kill doesn't wait for that.
        if self._native.has_armed_watchdog():
            wait(self._native.close())

        self.heal()  # A client that is cut off would try for a while to release its leases.
        for client in self._clients:
            client._handle.give_up_leases()
            client.close()
        wait(self._native.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _checked(self, index: int) -> int:
        if not 0 <= operator.index(index) < len(self._agents):
            raise IndexError(f"there is no agent {index}; the indexes are 0 to {len(self._agents) - 1}")
        return index

    def _close_ports_after_fork(self) -> None:
        for address in self.addresses:
            close_listener_after_fork(int(address.rpartition(":")[2]))
