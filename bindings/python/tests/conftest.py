"""Clusters of real processes, and Python programs that use them."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import sysconfig
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import leasehold
import pytest

AGENT = Path(__file__).with_name("agent.py")
LONG = 600
"""Seconds that never pass in a test. A lease with this ttl ends only by a release."""
PATIENCE = 120
"""After so many seconds, a test concludes that an event will never come."""
QUIET = "import logging; logging.getLogger('leasehold').addHandler(logging.NullHandler())\n"
"""The first line of a program whose warnings don't count as errors."""

_T = TypeVar("_T")
_reserved_ports: list[socket.socket] = []


def command_line() -> str:
    """The path of the program `leasehold`, which the wheel has installed."""
    program = Path(sysconfig.get_path("scripts"), "leasehold")
    assert program.is_file(), f"{program} is missing; install the package with pip"
    return str(program)


def free_addresses(count: int) -> list[str]:
    """Addresses that nothing listens on. They stay bound, so that the system gives their ports to no other test."""
    sockets = [socket.socket() for _ in range(count)]
    for each in sockets:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    _reserved_ports.extend(sockets)
    return [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]


def pytest_configure() -> None:
    """No test uses the settings of the developer's own clusters."""
    for variable in [variable for variable in os.environ if variable.startswith("LEASEHOLD_")]:
        del os.environ[variable]
    # Otherwise each of the many programs would compile all of its imports again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)


def pytest_unconfigure() -> None:
    for each in _reserved_ports:
        each.close()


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
        line = self.process.stdout.readline().strip()
        assert line, f"the program has ended: {self.end()}"
        return line

    def end(self) -> tuple[int, str]:
        """Waits for the end. Returns the exit code and the errors."""
        _, errors = self.process.communicate(timeout=PATIENCE)
        return self.process.returncode, errors

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Agents:
    """A cluster whose agents are Python processes."""

    def __init__(self, folder: Path, count: int) -> None:
        self.addresses = free_addresses(count)
        self._folder = folder
        self.programs = [self._program(number) for number in range(count)]
        for program in self.programs:
            assert program.line() == "ready"

    def _program(self, number: int) -> Program:
        name = f"agent-{number}"
        return Program(
            str(AGENT), name, self.addresses[number], ",".join(self.addresses), str(self._folder / name)
        )

    def restart(self, number: int) -> None:
        self.programs[number] = self._program(number)
        assert self.programs[number].line() == "ready"

    def stop(self) -> None:
        for program in self.programs:
            program.kill()


def wait_for_waiters(client: leasehold.Client, name: str, count: int) -> bool:
    return wait_until(lambda: (holder := client.holder(name)) is not None and holder.waiters == count)


@pytest.fixture(scope="session")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    """One agent, for all tests that kill none. More would only cost time."""
    cluster = Agents(tmp_path_factory.mktemp("agents"), 1)
    yield cluster
    cluster.stop()


@pytest.fixture
def mortal_agents(tmp_path: Path) -> Iterator[Agents]:
    """Three agents, for one test."""
    cluster = Agents(tmp_path, 3)
    yield cluster
    cluster.stop()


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
