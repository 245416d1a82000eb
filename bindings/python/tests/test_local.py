"""The program in the wheel, and the cluster of one machine that it runs."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, PATIENCE, Program, command_line, wait_until


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))
    # As under cron, which doesn't know the virtual environment.
    monkeypatch.setenv("PATH", os.defpath)
    return tmp_path / "local"


def programs_with(argument: Path) -> dict[int, str]:
    programs = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if os.fsencode(argument) in (process / "cmdline").read_bytes().split(b"\0"):
                programs[int(process.name)] = os.readlink(process / "exe")
        except OSError:
            pass  # It has ended.
    return programs


def test_python_and_the_command_share_the_locks_of_this_machine(directory: Path) -> None:
    run = [command_line(), "run", "--local", "--no-wait", "x", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]
    with leasehold.local(name="first") as client:
        with client.lock("x") as lease:
            assert os.path.realpath(command_line()) in programs_with(directory).values()
            refused = subprocess.run(run, capture_output=True, text=True, timeout=PATIENCE)
            assert refused.returncode != 0 and "first" in refused.stderr
        assert int(subprocess.check_output(run, timeout=PATIENCE)) > lease.token
        with asyncio.run(leasehold.alocal()) as other, other.lock("x"):
            assert client.holder("x").agent == other.name


def test_lock_outlives_the_process_that_has_started_the_cluster() -> None:
    code = "import leasehold, sys; client = leasehold.local(); print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as first:
        assert first.stdout.readline()
        with leasehold.local() as client, client.lock("x") as lease:
            first.kill()
            wait_until(lambda: first.poll())
            lease.extend()


def test_cluster_stays_locked_while_a_thread_may_work_at_the_exit(directory: Path) -> None:
    """A program that gets this lock, and then runs the cluster itself, ends all leases at once."""

    def is_unused() -> bool:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        finally:
            os.close(descriptor)
        return True

    code = f"""
import atexit, sys, threading, time, leasehold
atexit.register(lambda: print("closed", flush=True) or sys.stdin.read())
client, works = leasehold.local(), threading.Event()
def work():
    with client.lock("x", ttl={LONG}):
        works.set()
        time.sleep({LONG})
threading.Thread(target=work, daemon=True).start()
works.wait()
"""
    program = Program("-c", code)
    try:
        assert program.line() == "closed"
        # The server tries that lock, too.
        for server in programs_with(directory):
            os.kill(server, signal.SIGKILL)
        wait_until(lambda: not programs_with(directory))
        assert not is_unused()
    finally:
        program.kill()
    wait_until(is_unused)


def test_environment_can_choose_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_LOCAL", "1")
    with leasehold.Client.from_env() as client, leasehold.local() as other, client.lock("x"):
        assert other.lock("x").locked()
    monkeypatch.setenv("LEASEHOLD_CONNECT", "127.0.0.1:1")
    with pytest.raises(leasehold.Rejected, match="LEASEHOLD_LOCAL"):
        leasehold.Client.from_env()


def test_missing_program_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("leasehold._client.installed_program", lambda: None)
    with pytest.raises(leasehold.Rejected, match="needs the program"):
        leasehold.local()


def test_program_is_an_executable_without_debug_tables() -> None:
    sections = subprocess.check_output(["readelf", "--sections", command_line()], text=True)
    assert ".text" in sections and ".debug_info" not in sections and ".symtab" not in sections
