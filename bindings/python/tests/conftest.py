"""Clusters of real processes, and Python programs that use them."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar

import leasehold
import pytest
from loopback_cluster import LoopbackCluster
from loopback_cluster import free_addresses as free_addresses
from processes import SHARED_VARIABLES, Process

AGENT = Path(__file__).with_name("agent.py")
LONG = 600
"""Seconds that never pass in a test. A lease with this ttl ends only by a release."""
PATIENCE = 120
"""After so many seconds, a test concludes that an event will never come."""
QUIET = "import logging; logging.getLogger('leasehold').addHandler(logging.NullHandler())\n"
"""The first line of a program whose warnings don't count as errors."""

_T = TypeVar("_T")


def command_line() -> str:
    """The path of the program `leasehold`, which the wheel has installed."""
    program = Path(sysconfig.get_path("scripts"), "leasehold")
    assert program.is_file(), f"{program} is missing; install the package with pip"
    return str(program)


def pytest_configure() -> None:
    """No test uses the settings of the developer's own clusters."""
    for variable in [variable for variable in os.environ if variable.startswith("LEASEHOLD_")]:
        del os.environ[variable]
    os.environ.update(SHARED_VARIABLES, TZ="UTC")
    # Otherwise each of the many programs would compile all of its imports again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)


def connect(addresses: str | list[str], **options: Any) -> leasehold.Client:
    return leasehold.connect(addresses, connect_within=PATIENCE, **options)


def wait_until(condition: Callable[[], _T]) -> _T:
    """Returns the first result of the condition that is true."""
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.01)
    return result


def wait_until_free(client: leasehold.Client, prefix: str) -> None:
    """Waits until no name with the prefix is held."""
    wait_until(lambda: not client.leases(prefix))


def with_short_timeout(call: Callable[[float], _T]) -> _T:
    """Repeats the call with longer and longer timeouts, while they end before the cluster has answered."""
    timeout = 0.05
    while True:
        try:
            return call(timeout)
        except (leasehold.Unavailable, leasehold.UnknownEffect):
            assert timeout < PATIENCE, "the call never got its answer"
            timeout *= 2


@contextmanager
def answered_in_time(timeout: float) -> Iterator[None]:
    """Around an acquire in `with_short_timeout`. Its error names the holder only if the cluster has told it in time."""
    begin = time.monotonic()
    yield
    if time.monotonic() - begin >= timeout + 0.9:
        raise leasehold.Unavailable("the machine is busy")


def revoke(other: leasehold.Client, lease: leasehold.Lease, reason: str = "maintenance") -> None:
    """Revokes the lease, and lets its holder learn that now instead of at the next renewal."""
    assert other.revoke(lease.name, reason) == 1
    with pytest.raises(leasehold.LeaseLost):
        lease.extend()


def has_failed(client: leasehold.Client, name: str) -> bool:
    """Whether this year's run of a yearly job is on record as failed."""
    with pytest.raises(leasehold.AlreadyRan) as skip, client.lock(name, cron="@yearly", timezone="UTC"):
        pass
    return isinstance(skip.value, leasehold.AlreadyFailed)


class Program:
    """A Python program in a process of its own. Ends with the test."""

    def __init__(self, *args: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    @property
    def pid(self) -> int:
        return self.process.pid

    def line(self) -> str:
        """The next line of its output. Waits for it."""
        assert self.process.stdout is not None
        patience = threading.Timer(PATIENCE, self.process.kill)
        patience.start()
        try:
            line = self.process.stdout.readline().strip()
        finally:
            patience.cancel()
        assert line, f"the program has ended: {self.end()}"
        return line

    def end(self) -> tuple[int, str]:
        """Waits for the end. Returns the exit code and the errors."""
        _, errors = self.process.communicate(timeout=PATIENCE)
        return self.process.returncode, errors

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Agents(LoopbackCluster):
    """A running cluster whose founders are Python processes."""

    def __init__(self, stack: ExitStack, folder: Path, size: int) -> None:
        super().__init__(stack, folder, Path(command_line()), size)
        for index in range(size):
            self.spawn_in_python(index)
        self.wait_for_agents()

    def spawn_in_python(self, index: int) -> Process:
        name = self.names[index]
        settings = [name, self.addresses[index], self.all_addresses, str(self.data_dir(index))]
        self.agents[index] = Process(self.stack, self.folder / name, sys.executable, AGENT, *settings)
        return self.agents[index]

    def restart(self, index: int) -> None:
        self.spawn_in_python(index).ready()


def wait_for_waiters(client: leasehold.Client, name: str, count: int) -> bool:
    return wait_until(lambda: (holder := client.holder(name)) is not None and holder.waiters == count)


@pytest.fixture(scope="session")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    """One agent, for all tests that kill none. More would only cost time."""
    with ExitStack() as stack:
        yield Agents(stack, tmp_path_factory.mktemp("agents"), 1)


@pytest.fixture
def mortal_agents(tmp_path: Path) -> Iterator[Agents]:
    """Three agents, for one test."""
    with ExitStack() as stack:
        yield Agents(stack, tmp_path, 3)


@pytest.fixture
def long_ttls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_TTL_MAX", "24h")


@pytest.fixture
def leasehold_cluster(long_ttls: None, leasehold_cluster: _T) -> _T:
    """The fixture of the package, for leases that must not expire."""
    return leasehold_cluster


@pytest.fixture
def client(agents: Agents) -> Iterator[leasehold.Client]:
    with connect(agents.addresses) as connected:
        yield connected


@pytest.fixture
def other(agents: Agents) -> Iterator[leasehold.Client]:
    """Another client. For the cluster, it is another process."""
    with connect(agents.addresses, name="other") as connected:
        yield connected


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A name for the leases of this test, which is the prefix of no other test's name."""
    return f"{request.node.name}@{request.path.stem}"


@pytest.fixture
def run(agents: Agents, name: str) -> Iterator[Callable[..., Program]]:
    """Runs a program that has the cluster's `addresses` and the test's `name`. `first` comes before its imports."""
    programs = []
    prelude = f"""
import asyncio, functools, multiprocessing, os, signal, sys, threading, time, leasehold
addresses, name = {agents.addresses!r}, {name!r}
leasehold.connect = functools.partial(leasehold.connect, connect_within={PATIENCE})
signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell ignores it for background jobs.
"""

    def start(code: str, first: str = "") -> Program:
        code = first + prelude + textwrap.dedent(code)
        programs.append(Program("-W", "ignore::DeprecationWarning", "-c", code))
        return programs[-1]

    yield start
    for program in programs:
        program.kill()
