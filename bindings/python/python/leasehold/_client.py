"""`Client`, and the functions that connect one."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from . import _native
from ._arguments import LONGEST_TIMEOUT, Duration, address_list, timeout_seconds
from ._cluster import Cluster, Tls, check_name, checked_cluster_name, warn_of_unknown_variables
from ._errors import Rejected
from ._events import result, wait
from ._file_calls import in_thread
from ._greenlets import refuse_eventlet
from ._peers import Peers, native_lists
from ._program import installed_program
from ._secret import Secret, Ticket, given_secret, given_ticket

if TYPE_CHECKING:
    from typing_extensions import Self


class Client(Cluster):
    """A client of a cluster that runs elsewhere. Made by `connect`, `local`, `per_host` and `from_env`."""

    @classmethod
    def from_env(
        cls, agents: str | Iterable[str] = (), *, name: str | None = None, connect_within: Duration | None = None
    ) -> Self:
        """Connects with the settings in the environment. The arguments replace them.

        The variables are those of the command line, such as `LEASEHOLD_CONNECT`, `LEASEHOLD_SECRET`, `LEASEHOLD_TICKET`
        and `LEASEHOLD_LAN` or `LEASEHOLD_LOCAL`. An unknown variable that begins with `LEASEHOLD_` gets a warning in
        the log.
        """
        return cls(wait(_connect_from_env(agents, name, connect_within)))

    @classmethod
    async def afrom_env(
        cls, agents: str | Iterable[str] = (), *, name: str | None = None, connect_within: Duration | None = None
    ) -> Self:
        """`from_env` for asyncio."""
        return cls(await result(await in_thread(lambda: _connect_from_env(agents, name, connect_within))))


def _client_settings(
    agents: str | Iterable[str],
    name: str | None,
    connect_within: Duration | None,
    tls: Tls | None = None,
    danger_plaintext: bool = False,
    secret: Secret | None = None,
    ticket: Ticket | None = None,
    cluster_name: str | None = None,
    peers: Peers | Iterable[Peers] = (),
    lan: bool = False,
) -> dict[str, Any]:
    refuse_eventlet()
    check_name(name)
    if ticket is not None and (secret is not None or tls is not None):
        raise Rejected("there is a ticket, and also a secret or certificates; give only one of them")
    limit = timeout_seconds(connect_within)
    return {
        "from_env": False,
        "in_background": False,
        "agents": address_list(agents),
        "peers": native_lists(peers),
        "lan": lan,
        "name": name,
        "cluster_name": None if cluster_name is None else checked_cluster_name(cluster_name),
        "connect_within": LONGEST_TIMEOUT if limit is None else limit,
        "tls": tls and tls._fields(),
        "secret": secret,
        "ticket": ticket,
        "danger_plaintext": danger_plaintext,
    }


def _connect_from_env(
    agents: str | Iterable[str], name: str | None, connect_within: Duration | None
) -> _native.Call[_native.Handle]:
    warn_of_unknown_variables()
    settings = _client_settings(agents, name, connect_within) | {"from_env": True}
    if connect_within is None:
        settings["connect_within"] = None
    if not settings["agents"] and _native.is_local():
        return _connect_local(name, settings["connect_within"])
    return _native.connect(settings)


def connect(
    agents: str | Iterable[str] = (),
    *,
    name: str | None = None,
    connect_within: Duration = 5.0,
    secret: str | Secret | None = None,
    secret_file: str | os.PathLike[str] | None = None,
    ticket: str | Ticket | None = None,
    ticket_file: str | os.PathLike[str] | None = None,
    tls: Tls | None = None,
    danger_plaintext: bool = False,
    cluster_name: str | None = None,
    peers: Peers | Iterable[Peers] = (),
    lan: bool = False,
) -> Client:
    """Connects to a cluster.

    - `agents`: the addresses of one or more agents, as a list or separated by commas: `"10.0.0.1:7101,10.0.0.2:7101"`.
      The client follows a DNS name as its addresses change. The default is those in the ticket.
    - `name`: the name that others see as the holder. The default is the one in the ticket or the certificate, or host
      and process id.
    - `connect_within`: after how many seconds the call raises `Unavailable`.
    - `secret`, `secret_file`: the secret of the cluster, which gives all rights.
    - `ticket`, `ticket_file`: instead of the secret, a ticket, which gives the rights of its role.
    - `tls`: instead of these, certificates. Without any of them, every address must be on loopback, and the agents
      must belong to this user.
    - `danger_plaintext`: uses no encryption, on any address. Only if you trust the network, and all of its users.
    - `cluster_name`: the client connects only to agents that have this one. The default is the one in the ticket.
    - `peers`: beside or instead of `agents`, lists of `Peers` that the program keeps current. They need `cluster_name`.
    - `lan`: beside or instead of `agents`, mDNS finds agents that have `lan`, too. A ticket can also say so.
    """
    secret, ticket = given_secret(secret, secret_file), given_ticket(ticket, ticket_file)
    settings = _client_settings(
        agents, name, connect_within, tls, danger_plaintext, secret, ticket, cluster_name, peers, lan
    )
    return Client(wait(_native.connect(settings)))


async def aconnect(
    agents: str | Iterable[str] = (),
    *,
    name: str | None = None,
    connect_within: Duration = 5.0,
    secret: str | Secret | None = None,
    secret_file: str | os.PathLike[str] | None = None,
    ticket: str | Ticket | None = None,
    ticket_file: str | os.PathLike[str] | None = None,
    tls: Tls | None = None,
    danger_plaintext: bool = False,
    cluster_name: str | None = None,
    peers: Peers | Iterable[Peers] = (),
    lan: bool = False,
) -> Client:
    """`connect` for asyncio."""
    secret, ticket = await in_thread(lambda: (given_secret(secret, secret_file), given_ticket(ticket, ticket_file)))
    settings = _client_settings(
        agents, name, connect_within, tls, danger_plaintext, secret, ticket, cluster_name, peers, lan
    )
    return Client(await result(await in_thread(lambda: _native.connect(settings))))


def _program(purpose: str) -> str:
    if (program := installed_program()) is None:
        raise Rejected(
            f"{purpose} needs the program `leasehold`, which this installation of the package lacks; "
            "install the package with pip, on Linux or macOS, and keep its `.dist-info` folder; PATH is not searched"
        )
    return program


def _connect_local(
    name: str | None, within: float | None = None, like_a_fleet: bool = False
) -> _native.Call[_native.Handle]:
    refuse_eventlet()
    check_name(name)
    # Without the program, the library would run the agent in this process, where a fork would inherit its locks.
    program = _program("the cluster of this machine")
    return _native.connect_local(name, program, within, like_a_fleet)


def local(*, name: str | None = None) -> Client:
    """Connects to the cluster of this user on this machine, and starts it if it doesn't run.

    All processes of the user share its locks, also `leasehold run --local`. They exclude nothing on other machines.
    `name` is what others see as the holder. The default is host and process id.
    """
    return Client(wait(_connect_local(name)))


async def alocal(*, name: str | None = None) -> Client:
    """`local` for asyncio."""
    return Client(await result(await in_thread(lambda: _connect_local(name))))


def _connect_per_host(name: str | None) -> _native.Call[_native.Handle]:
    refuse_eventlet()
    check_name(name)
    warn_of_unknown_variables()
    return _native.connect_per_host(name, _program("the agent of this host"))


def per_host(*, name: str | None = None) -> Client:
    """Connects to this host's agent of a fleet, and starts it if it doesn't run.

    For the worker processes of gunicorn, uWSGI, uvicorn and Celery: call it in each. The agent is a process of its
    own, so they can come and go. Its settings are the variables of `leasehold agent`, such as `LEASEHOLD_DISCOVER`,
    `LEASEHOLD_EXPECT` and `LEASEHOLD_SECRET`. There is one agent for each user, network namespace and
    `LEASEHOLD_DISCOVER`. So on one machine, several hosts need a container or a user each, or start the other agents
    with `leasehold agent`. The agent's messages go to the logger `leasehold` of one worker process.

    It doesn't wait for the other hosts: until they have formed a cluster, a lock does. `name` is what others see as the
    holder. The default is host and process id.

    - When a worker process ends, its leases are released, or expire after `kill -9`. The cluster stays as it is.
    - The last worker process that closes its client, or exits, waits until the agent has given its vote to other hosts.
      So a container can stop. The agent stays a member, and takes a vote again with the next worker process.
    - The agent can't tell a reload of all worker processes from the end of its container. So until the first new
      worker process connects, a fleet in memory has shrunk as after a stop, and only one of three hosts votes. If that
      host crashes then, the leases are lost. Data directories or a fourth host prevent that.
    - After a minute without a worker process, the agent ends.
    - If the agent is killed, the worker processes use the other hosts, and start it again. With one host and no data
      directory, a new cluster forms.
    - If a worker process has other settings, it replaces an agent that has no worker processes.

    It needs Linux or macOS, and the agent runs as `leasehold host-agent`. With `--threads` and `--max-requests`, uWSGI
    2.0.21 can hang a worker before its exit hooks run. Its leases then expire after uWSGI has killed it.

    Raises `Rejected` if the agent can't start, or if it has worker processes with other settings. It refuses
    `LEASEHOLD_LAN`: on a LAN, run `leasehold agent --lan` on each host, and use `connect`.
    """
    return Client(wait(_connect_per_host(name)))


async def aper_host(*, name: str | None = None) -> Client:
    """`per_host` for asyncio."""
    return Client(await result(await in_thread(lambda: _connect_per_host(name))))


def connect_as_chosen(choice: str) -> _native.Call[_native.Handle]:
    """Connects the client of the package's `from_env`, without a wait for a quorum."""
    if choice == "member":
        return _connect_per_host(None)

    warn_of_unknown_variables()
    if choice == "local":
        return _connect_local(None, like_a_fleet=True)
    return _native.connect(_client_settings((), None, None) | {"from_env": True, "in_background": True})


_INIT_WITHIN = 5.0


def _with_time_for_hints(settings: dict[str, Any], connect_within: Duration) -> dict[str, Any]:
    """Without the caller's own limit, the library's applies, which is longer with hints."""
    return settings | {"connect_within": None} if connect_within is _INIT_WITHIN else settings


def init(
    agents: str | Iterable[str] = (),
    *,
    connect_within: Duration = _INIT_WITHIN,
    secret: str | Secret | None = None,
    secret_file: str | os.PathLike[str] | None = None,
    tls: Tls | None = None,
    danger_plaintext: bool = False,
    cluster_name: str | None = None,
    peers: Peers | Iterable[Peers] = (),
    lan: bool = False,
    holders_gone: bool = False,
) -> str:
    """Makes agents that wait with `discover`, `peers` or `lan` form a cluster, as `Agent.init` does. Returns its id.

    The other arguments are those of `connect`. It needs the secret, or the certificate of a member. With hints or
    `lan`, the default of `connect_within` is 30 s.
    """
    secret = given_secret(secret, secret_file)
    settings = _client_settings(
        agents, None, connect_within, tls, danger_plaintext, secret, None, cluster_name, peers, lan
    )
    return wait(_native.init_cluster(_with_time_for_hints(settings, connect_within), holders_gone))


async def ainit(
    agents: str | Iterable[str] = (),
    *,
    connect_within: Duration = _INIT_WITHIN,
    secret: str | Secret | None = None,
    secret_file: str | os.PathLike[str] | None = None,
    tls: Tls | None = None,
    danger_plaintext: bool = False,
    cluster_name: str | None = None,
    peers: Peers | Iterable[Peers] = (),
    lan: bool = False,
    holders_gone: bool = False,
) -> str:
    """`init` for asyncio."""
    secret = await in_thread(lambda: given_secret(secret, secret_file))
    settings = _client_settings(
        agents, None, connect_within, tls, danger_plaintext, secret, None, cluster_name, peers, lan
    )
    settings = _with_time_for_hints(settings, connect_within)
    return await result(await in_thread(lambda: _native.init_cluster(settings, holders_gone)))
