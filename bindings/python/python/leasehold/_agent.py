"""`Agent`: a member of the cluster in this process."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal

from . import _native
from ._arguments import Duration, refuse_secret, seconds, timeout_seconds
from ._cluster import Cluster, Tls, check_name, checked_cluster_name, warn_of_unknown_variables
from ._coroutines import begins_even_if_cancelled
from ._events import result, wait
from ._file_calls import in_thread
from ._greenlets import refuse_eventlet
from ._guesses import question, refuse_await, refuse_blocking_loop
from ._owners import Owner
from ._peers import Peers, native_lists
from ._processes import close_after_fork, close_at_exit, close_listener_after_fork
from ._secret import Secret, given_secret

if TYPE_CHECKING:
    from typing_extensions import Self

_DURATIONS = ("ttl", "ttl_max", "dead_after", "forget_after")


def _text(name: str, value: Any) -> str:
    """An argument of `Agent` as the text of its flag, which the library reads."""
    if name == "data_dir":
        return refuse_secret(os.fsdecode(value), "a path")
    if name == "cluster_name":
        return checked_cluster_name(value)
    if isinstance(value, str):
        return refuse_secret(value, f"the argument `{name}`")
    if name in _DURATIONS:
        return f"{seconds(value):.9f}s"
    if name == "quotas" and isinstance(value, Mapping):
        return _text(name, [f"{quota}={number}" for quota, number in value.items()])
    if not isinstance(value, Iterable):
        return str(value)

    # Its parts would be admitted as two names.
    items = list(value)
    if name.startswith("allow_") and any("," in item for item in items):
        raise ValueError(f"a name in `{name}` has a comma; give each name as an item of its own")
    return _text(name, ",".join(items))


def _start_agent(from_env: bool, arguments: dict[str, Any]) -> _native.Handle:
    """Starts an agent with these arguments of `Agent`. A missing one has its default, or comes from the environment."""
    refuse_eventlet()
    given = {name: value for name, value in arguments.items() if value is not None}
    check_name(given.get("name"))

    tls = given.pop("tls", None)
    settings = {
        "from_env": from_env,
        "peers": native_lists(given.pop("peers", ())),
        "secret": given.pop("secret", None),
        "start_within": timeout_seconds(given.pop("start_within", None)),
        "tls": tls and tls._fields(),
    }
    texts = {name: _text(name, value) for name, value in given.items()}

    # Before the start, because a signal can end the process during it.
    close_at_exit()
    wait(_native.finish_stops(False))
    handle = wait(_native.start_agent(settings | {"texts": list(texts.items())}))
    if (port := handle.port()) is not None:
        close_listener_after_fork(port)
    variable = os.environ.get("LEASEHOLD_DATA_DIR", "") if from_env else ""
    if data_dir := _native.path_from_text(texts.get("data_dir", variable)):
        close_after_fork(data_dir)
    return handle


class Agent(Cluster):
    """An agent in this process: a member of the cluster, which needs no server.

    The constructor opens the port and the data directory. Then the agent starts in the background, together with the
    others. `with`, `async with` and `ready` wait until it can acquire leases. An event loop waits for the constructor,
    but not for `afrom_env`.

    Identical replicas need only `discover`, `expect` and the secret. A server with several worker processes uses
    `per_host` instead. Only `from_env` reads environment variables.

    The readiness probe of a pod needs `allows_rollout()`. An agent stops for good if its disk fails, so let the
    liveness probe fail when `stopped(0)` returns a reason. `serve_http` serves both probes, and metrics.

    On one LAN, agents and clients need only the secret. They find each other with mDNS:

        agent = leasehold.Agent(lan=True, secret_file="secret", data_dir="data")  # on each machine
        leasehold.init(lan=True, secret_file="secret")  # once, or agent.init()
        client = leasehold.connect(lan=True, secret_file="secret")

    `Peers` has an example for a program that knows its peers.

    Most arguments have the names of the flags of `leasehold agent`:

    - `name`: the name that others see as the holder. Give each agent its own. The default is the name in the
      certificate, or that of the host.
    - `discover`: DNS names or addresses of all agents, `host:port`. The agent asks them again and again.
    - `peers`: one or more lists of `Peers` that the program keeps current. They need `cluster_name` and `listen`.
    - `lan`: whether mDNS finds the other agents on this machine's links. It needs only the secret, and `init` once.
      `name`, `listen` and `cluster_name` have defaults then.
    - `expect`: with `discover` or a complete list, so many agents form the cluster. Otherwise they wait for `init`.
      It is refused with hints and with `lan`.
    - `cluster_name`: a name for this deployment. The agent refuses agents and clients that have another one.
    - `secret`, `secret_file`: the secret of the cluster, which encrypts all connections.
    - `ttl_max`: the longest ttl. It is also the bootstrap wait: a new cluster grants nothing for so long, because
      leases of an earlier cluster may still be held. The default is 10 seconds. With `data_dir` and without `expect`,
      the default sets only the wait.
    - `leave_on_stop`: whether `close` and the end of the process leave the cluster for good, as `leave` does.
    - `listen`: the address to listen on, `host:port`. With `discover`, the default is the first free port in that list.
    - `advertise`: the address at which the others reach this agent, if it differs.
    - `founders`: short for `discover` with `expect` of all its entries. List every agent that may vote.
    - `join`: short for `discover` without `expect`. The list must have this agent, unless it is `learner_only`.
    - `data_dir`: the directory for the agent's log. Without one, the agent keeps everything in memory.
    - `profile`: the timing of the cluster, the same for all agents. `"wan"` is for agents that are far apart.
    - `quotas`: limits what clients may use, as in `{"leases": 50_000}`. `leasehold agent --help` lists them.
    - `ttl`: the default ttl of this agent's leases, in seconds.
    - `memory_ttl_max`: refused; use `ttl_max`.
    - `learner_only`: whether the agent never votes.
    - `zone`: the agent's machine, rack or site. The votes spread over the zones. The default is its address's host.
    - `voters_max`: the largest number of voters.
    - `voters_min`: with data directories, so many voters stay when agents stop or die. Any majority of them can restart
      the cluster, and fewer grant nothing.
    - `dead_after`: after how many seconds a silent voter loses its vote. The default is 30, or about 3 if a learner can
      take the vote.
    - `forget_after`: after how many seconds a silent learner is removed. The default is 300.
    - `danger_holders_gone`: skips the bootstrap wait. You vouch that no lease of an earlier cluster is held whenever
      this agent forms a new one. For tests; it needs `data_dir`.
    - `start_within`: after how many seconds the start fails. Without it, the agent waits for the others.
    - `tls`: certificates instead of the secret. Without either, every address must be on loopback, and only
      this user's processes can connect.
    - `allow_members`, `allow_clients`, `allow_readers`: the names that may connect. The default is every certificate.
      An empty list is refused.
    - `danger_plaintext`: uses no encryption, on any address. Only if you trust the network, and all of its users.
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        discover: str | Iterable[str] = (),
        peers: Peers | Iterable[Peers] = (),
        lan: bool = False,
        expect: int | None = None,
        cluster_name: str | None = None,
        secret: str | Secret | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        ttl_max: Duration | None = None,
        leave_on_stop: bool = False,
        listen: str | None = None,
        founders: str | Iterable[str] = (),
        join: str | Iterable[str] = (),
        advertise: str | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        profile: Literal["default", "fast-lan", "fast_lan", "wan"] = "default",
        quotas: str | Mapping[str, int] | None = None,
        ttl: Duration | None = None,
        memory_ttl_max: Duration | None = None,
        learner_only: bool = False,
        zone: str | None = None,
        voters_max: int | None = None,
        voters_min: int | None = None,
        dead_after: Duration | None = None,
        forget_after: Duration | None = None,
        danger_holders_gone: bool = False,
        start_within: Duration | None = None,
        tls: Tls | None = None,
        allow_members: str | Iterable[str] | None = None,
        allow_clients: str | Iterable[str] | None = None,
        allow_readers: str | Iterable[str] | None = None,
        danger_plaintext: bool = False,
    ) -> None:
        # Tools for errors record the local variables of each frame.
        secret, secret_file = given_secret(secret, secret_file), None
        given = {key: value for key, value in locals().items() if key not in ("self", "__class__")}
        super().__init__(_start_agent(False, given))

    @classmethod
    def from_env(cls, **settings: Any) -> Self:
        """An agent with the settings in the environment. Arguments are those of `Agent`, and replace them.

        The variables are those of `leasehold agent`: `LEASEHOLD_` and the flag in capitals, such as
        `LEASEHOLD_DISCOVER` and `LEASEHOLD_SECRET`. The name is in `LEASEHOLD_AGENT_NAME`. An unknown variable that
        begins with `LEASEHOLD_` gets a warning in the log. So does one that has no effect here, such as
        `LEASEHOLD_HTTP`: only `serve_http` opens that port. A misspelt variable such as `LEASEHOLD_DATADIR` raises
        `Rejected`, unless the right one is set.
        """
        inspect.signature(Agent).bind(**settings)  # Raises `TypeError` for an unknown argument.
        settings["secret"] = given_secret(settings.pop("secret", None), settings.pop("secret_file", None))
        warn_of_unknown_variables()
        for warning in _native.unread_agent_variables():
            logging.getLogger("leasehold").warning("%s", warning)
        return cls._of(_start_agent(True, settings))

    @classmethod
    async def afrom_env(cls, **settings: Any) -> Self:
        """`from_env` for asyncio: the event loop goes on while the agent opens its port and its data directory."""
        # Tools for errors record the local variables of each frame.
        settings["secret"] = given_secret(settings.get("secret"), None)
        return await in_thread(lambda: cls.from_env(**settings))

    @classmethod
    def _of(cls, handle: _native.Handle) -> Self:
        agent = cls.__new__(cls)
        Cluster.__init__(agent, handle)
        return agent

    @question
    def waiting_for(self) -> str | None:
        """For whom the agent waits, and why. `None` once it has started; then see `has_quorum`."""
        return self._handle.waiting_for()

    def serve_http(
        self, address: str, *, token: str | None = None, danger_plaintext: bool = False, danger_open_reads: bool = False
    ) -> str:
        """Serves what `leasehold agent --http` does: `/livez`, `/readyz`, `/metrics`, the dashboard, and leases.

        Opens the port at `address`, `host:port`, and returns that address at once. With port 0, the system chooses.
        The port answers in the background until the agent is closed, also while the agent waits for the others. The
        metrics are those of the whole process, so monitor one agent in each process.

        Requests need a bearer token or a certificate, also to read. The probes are open, and so is `/metrics` on
        loopback. On a loopback address there is no TLS. Other addresses use the agent's secret or certificates.

        - `token`: the bearer token, of at least 16 characters. It permits to read, acquire and release every lease.
          It is also the password of the dashboard.
        - `danger_open_reads`: lets every user of the machine, and every caller of a proxy there, read all leases.
        - `danger_plaintext`: allows other addresses without encryption. Only for fully trusted networks.

        Raises `Rejected` if the port can't be opened, or if other machines could reach it without protection.
        """
        try:
            if not isinstance(address, str):
                raise TypeError(f"an address is a str, not {type(address).__name__}; write it as '127.0.0.1:7180'")
            address = refuse_secret(address, "an address").strip()
            call = self._handle.serve_http(address, token, danger_plaintext, danger_open_reads)
        finally:
            del token  # Tools for errors record the local variables of each frame.

        listening = wait(call)
        close_listener_after_fork(int(listening.rpartition(":")[2]))
        return listening

    def init(self, *, holders_gone: bool = False) -> str:
        """Forms a cluster of the agents that `discover`, `peers` or `lan` finds. Returns its id.

        It first waits until hints have had no new address for 3 seconds. Every listed agent must answer. The
        cluster grants after `ttl_max`, or at once with `holders_gone`: then you vouch that no lease of an earlier
        cluster is held.

        With hints, call it once, as an operator, and never at each start: a cluster may run out of reach. Raises
        `AlreadyFormed` if an agent knows a cluster.
        """
        return wait(self._handle.init(holders_gone))

    async def ainit(self, *, holders_gone: bool = False) -> str:
        """`init` for asyncio."""
        return await result(self._handle.init(holders_gone))

    @question
    def ready(self, timeout: Duration | None = None) -> None:
        """Waits until the agent can acquire leases. Raises `TimeoutError` after `timeout` seconds.

        Raises `Rejected` if the agent has `stopped`.
        """
        refuse_await("ready")
        try:
            wait(self._handle.ready(), timeout_seconds(timeout))
        except TimeoutError as error:
            if (reason := self.waiting_for()) is not None:
                error.args = (f"the agent is not ready: {reason}",)
            raise

    async def aready(self) -> None:
        """`ready` for asyncio."""
        await result(self._handle.ready())

    @question
    def stopped(self, timeout: Duration | None = None) -> str | None:
        """Waits until the agent has stopped for good, and returns why: its storage failed, or it was closed.

        Returns `None` if it still runs after `timeout` seconds, so `stopped(0)` suits a liveness check. After a
        failure, fix the cause, close the agent, and start a new one.
        """
        if (reason := self._handle.stop_reason()) is not None or (limit := timeout_seconds(timeout)) == 0:
            return reason
        refuse_blocking_loop("`stopped()`", "`await agent.astopped()`, or `stopped(0)`")
        try:
            return wait(self._handle.stopped(), limit)
        except TimeoutError:
            return None

    async def astopped(self) -> str:
        """`stopped` for asyncio."""
        return await result(self._handle.stopped())

    @question
    def has_quorum(self) -> bool:
        """Whether a majority of the voters is connected, as far as this agent knows. For health checks."""
        return self._handle.has_quorum()

    @question
    def allows_rollout(self) -> bool:
        """Whether a rollout may count this replica as started, and stop an old one. For the readiness probe of a pod.

        It becomes true when the agent is ready, takes part in a bootstrap, or has found no working cluster among the
        listed replicas for 10 seconds. It stays false while a running cluster refuses the agent. Once true, it stays so
        until the agent stops, also without a quorum. `serve_http` gives the same answer at `/readyz?rollout`.

        The probe must be able to answer before there is a cluster, so don't wait with `with agent` or `ready` first.
        """
        return self._handle.allows_rollout()

    def leave(self) -> None:
        """Leaves the cluster for good, and stops. For a restart, only `close` the agent.

        As a close, it releases no lease. After a block that is still open, the agent leaves in the background.
        """
        wait(self._handle.leave(Owner.current().ids(blocks_thread=True)))

    @begins_even_if_cancelled
    async def aleave(self) -> None:
        """`leave` for asyncio."""
        await result(self._handle.leave(Owner.current().ids()))

    def __enter__(self) -> Self:
        try:
            self.ready()
        except BaseException:
            self.close()
            raise
        return self

    async def __aenter__(self) -> Self:
        try:
            await self.aready()
        except BaseException:
            await self.aclose()
            raise
        return self
