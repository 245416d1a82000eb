"""`from_env`: one program for a laptop, tests and production. The library decides what the environment means."""

from __future__ import annotations

from . import _native
from ._agent import Agent
from ._client import Client, connect_as_chosen
from ._cluster import Cluster
from ._events import result, wait
from ._file_calls import in_thread


def from_env() -> Cluster:
    """The cluster that the environment names. So the same program runs on a laptop, in tests and in production.

    The first of these that applies decides:

    - `LEASEHOLD_LOCAL=true`, and no setting of a cluster: the cluster of this machine, as from `local`. It refuses the
      ttls that a fleet would: those above `LEASEHOLD_TTL_MAX`, or 10 s.
    - `LEASEHOLD_CONNECT`, a ticket, or `LEASEHOLD_LAN` without a data directory: a client, as from `Client.from_env`.
      The pytest fixture `leasehold_cluster` sets that variable.
    - `LEASEHOLD_LAN` with a data directory: an agent in this process, as from `Agent.from_env`.
    - `LEASEHOLD_DISCOVER`, `LEASEHOLD_FOUNDER` or `LEASEHOLD_JOIN`: this host's agent of a fleet, as from `per_host`.

    It doesn't wait for a quorum. Until there is one, a lock waits, and after 15 s a warning in the log says why.

    Raises `Rejected` if the environment names no cluster, or has `LEASEHOLD_LOCAL` beside a setting of one.
    """
    if (choice := _native.choose()) == "lan_member":
        return Agent.from_env()
    return Client(wait(connect_as_chosen(choice)))


async def afrom_env() -> Cluster:
    """`from_env` for asyncio."""
    if (choice := _native.choose()) == "lan_member":
        return await Agent.afrom_env()
    return Client(await result(await in_thread(lambda: connect_as_chosen(choice))))
