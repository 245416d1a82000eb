"""The workers of gunicorn, as the README recommends them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

from conftest import LONG, PATIENCE, Agents, command_line
from leasehold import Client

APPLICATION = """
import os, leasehold

def application(environ, start_response):
    with client.lock(os.environ["NAME"]) as lease:
        start_response("200 OK", [])
        return [f"{os.getpid()} {lease.token}".encode()]
"""

# The parent has a client, too, which its workers must not use.
CONFIGURATION = """
import os, leasehold
preload_app = True
workers = 2
bind = "127.0.0.1:0"
timeout = 0
control_socket_disable = True
graceful_timeout = 1  # A worker that has just started can miss SIGTERM.
addresses = os.environ["ADDRESSES"]
parent = leasehold.connect(addresses, name="parent", connect_within=120).lock(os.environ["NAME"] + "-parent").acquire()

def post_fork(server, worker):
    import app
    app.client = leasehold.connect(addresses, connect_within=120)
"""


def test_workers_share_a_lock(agents: Agents, client: Client, name: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    (tmp_path / "gunicorn.conf.py").write_text(CONFIGURATION)
    environment = {**os.environ, "ADDRESSES": ",".join(agents.addresses), "NAME": name}
    command = [sys.executable, "-m", "gunicorn", "app:application"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True
    ) as server:
        assert server.stderr is not None
        line = next(line for line in server.stderr if "Listening at: " in line)
        url = line.split("Listening at: ")[1].split()[0]

        def request() -> tuple[int, int]:
            with urllib.request.urlopen(url, timeout=PATIENCE) as answer:
                worker, token = answer.read().split()
            return int(worker), int(token)

        workers, tokens = set(), []
        for _ in range(5):
            worker, token = request()
            workers.add(worker)
            tokens.append(token)
            os.kill(worker, signal.SIGKILL)  # Gunicorn starts another one.
        assert len(workers) == 5 and tokens == sorted(set(tokens))
        assert client.lock(f"{name}-parent").locked()
        server.terminate()
        server.communicate(timeout=PATIENCE)
    assert client.lock(name).acquire(blocking=False)
    assert client.lock(f"{name}-parent").acquire(blocking=False)


SLOW_APPLICATION = """
import os, time

def application(environ, start_response):
    start_response("200 OK", [])
    yield b"begun, "
    while not os.path.exists("reloaded"):
        time.sleep(0.01)
    yield b"finished"
"""


def test_request_survives_a_reload_under_run(agents: Agents, name: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(SLOW_APPLICATION)
    (tmp_path / "gunicorn.conf.py").write_text('bind = "127.0.0.1:0"\ntimeout = 0\ncontrol_socket_disable = True')
    run = [command_line(), "run", name, "--connect", agents.addresses[0], "--ttl", f"{LONG}s"]
    command = [*run, "--forward-signals", "command", "--", sys.executable, "-m", "gunicorn", "app:application"]

    # Under nohup, `run` would keep ignoring the signal.
    command = ["env", "--default-signal=HUP", *command]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as server:
        try:
            line = next(line for line in server.stderr if "Listening at: " in line)
            with urllib.request.urlopen(line.split("Listening at: ")[1].split()[0], timeout=PATIENCE) as answer:
                server.send_signal(signal.SIGHUP)
                next(line for line in server.stderr if "Hang up" in line)
                (tmp_path / "reloaded").touch()
                assert answer.read() == b"begun, finished"
        finally:
            server.kill()  # The guard of `run` then ends gunicorn.
            server.communicate(timeout=PATIENCE)
