"""uWSGI forks without Python's hooks, and runs the exit hooks inside of C's `exit`."""

import json
import os
import shutil
import signal
import socket
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import leasehold
import pytest
from conftest import PATIENCE, free_addresses, wait_until


def test_child_locks_in_asyncio_after_a_fork_without_hooks(run):
    code = """
        async def lock():
            async with await leasehold.aconnect(addresses, connect_within=120) as client, client.lock(name):
                print("granted", flush=True)

        asyncio.run(lock())
        if os.fork() == 0:
            signal.alarm(120)
            asyncio.run(lock())
        else:
            os.wait()
    """
    program = run(code, "import asyncio, os; os.register_at_fork = lambda **hooks: None")
    assert [program.line(), program.line()] == ["granted", "granted"]


def ask_for_worker(address):
    with urllib.request.urlopen(f"http://{address}", timeout=PATIENCE) as answer:
        return int(answer.read())


def end_worker(worker, stats):
    """Ends it as a reload does, on its main thread.

    With `--max-requests` and threads, uWSGI 2.0.21 can hang even without leasehold. The thread with the last request
    cancels the others. If the main thread is among them, Python waits for it for ever, before any exit hook.
    """

    def is_idle():
        with socket.create_connection(tuple(stats.split(":"))) as connection, connection.makefile() as report:
            return json.load(report)["workers"][0]["status"] == "idle"

    # A worker is still busy after its answer, and a busy one runs no exit hooks.
    wait_until(is_idle)
    os.kill(worker, signal.SIGHUP)


@pytest.mark.skipif(not shutil.which("uwsgi_python3"), reason="needs Debian's uwsgi-plugin-python3")
@pytest.mark.parametrize("flags", ["", "--enable-threads", "--threads 2", "--enable-threads --lazy-apps"])
def test_workers_lock_log_and_stop(agents, client, name, tmp_path, flags):
    threads = 2 if "--threads 2" in flags else 1
    address, stats = free_addresses(2)
    log = tmp_path / "log"
    log.touch()
    command = f"uwsgi_python3 --master --need-app --stats {stats} {flags}".split()
    command += ["--http-socket", address, "--logto", log, "--pythonpath", Path(leasehold.__file__).parents[1]]
    command += ["--wsgi-file", Path(__file__).parent / "applications/uwsgi_application.py"]
    # A worker can lose a signal before it accepts requests.
    command += ["--hook-accepting", "print:accepts requests"]
    environment = {"PATH": os.defpath, "ADDRESSES": agents.addresses[0], "NAME": name}

    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            wait_until(lambda: "spawned uWSGI worker" in log.read_text())
            for count in (1, 2):
                with ThreadPoolExecutor(threads) as pool:
                    (worker,) = set(pool.map(ask_for_worker, [address] * threads))

                # So the master also forks long after it has connected.
                end_worker(worker, stats)
                wait_until(lambda count=count: log.read_text().count("\naccepts requests") > count)
                assert f"logged by {worker}: " in log.read_text()
                assert not client.leases(f"{name}/{worker}/")

            # The last worker has had no request.
            server.send_signal(signal.SIGINT)
            server.wait(PATIENCE)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            text = log.read_text()
            print(text)

    assert '/import", which it already holds' in text
    assert "panic" not in text
