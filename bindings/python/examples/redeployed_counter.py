"""Three processes count in one file, while they are redeployed in turn. Each of them embeds an agent.

    python examples/redeployed_counter.py 600  # for ten minutes

Every second one is killed instead of being stopped. At the end, the program checks that no count is missing or there
twice.
"""

from __future__ import annotations

import itertools
import multiprocessing
import signal
import socket
import sys
import tempfile
import time
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path

import leasehold

LINE_BYTES_MAX = 100


def last_count(file: Path) -> int:
    with file.open("rb") as opened:
        opened.seek(max(0, file.stat().st_size - LINE_BYTES_MAX))
        lines = opened.read().splitlines()
    return int(lines[-1].split()[0]) if lines else 0


def append(file: Path, line: str) -> None:
    with file.open("a") as opened:
        opened.write(line)


def count(file: Path, fence: leasehold.Fence, lease: leasehold.Lease, name: str) -> None:
    # Before the first read. Otherwise the last holder could still write after it, and a count would be there twice.
    fence.admit(lease.token)
    for _ in range(20):
        lease.check()
        line = f"{last_count(file) + 1} {lease.token} {name} {time.time():.3f}\n"
        fence.admit_then(lease.token, partial(append, file, line))


def work(number: int, addresses: list[str], folder: Path, is_ready: Event) -> None:
    """Counts whenever this process has the lock."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Leaves the `with` blocks, which releases the lock.
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C ends the parent, which ends this process.
    file, fence = folder / "counter", leasehold.Fence(folder / "counter.fence")
    name = f"agent-{number}"
    with leasehold.Agent(name, listen=addresses[number], founders=addresses, data_dir=folder / name) as agent:
        is_ready.set()
        while True:
            try:
                with agent.lock("counter") as lease:
                    count(file, fence, lease, name)
            except (leasehold.LeaseLost, leasehold.StaleToken, leasehold.Unavailable) as error:
                print(f"{name}: {error}", flush=True)


def main(seconds: float) -> None:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    addresses = [f"127.0.0.1:{free.getsockname()[1]}" for free in sockets]
    for free in sockets:
        free.close()
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (folder / "counter").touch()
        context = multiprocessing.get_context("spawn")

        def start(number: int) -> multiprocessing.process.BaseProcess:
            is_ready = context.Event()
            process = context.Process(target=work, args=(number, addresses, folder, is_ready))
            process.start()
            ready.append(is_ready)
            return process

        ready: list[Event] = []
        processes = [start(number) for number in range(3)]
        for is_ready in ready:
            is_ready.wait()
        end, redeployments = time.monotonic() + seconds, 0
        try:
            for number in itertools.cycle(range(3)):
                time.sleep(min(3, max(0, end - time.monotonic())))
                if time.monotonic() >= end:
                    break
                process = processes[number]
                process.terminate() if redeployments % 2 == 0 else process.kill()
                process.join()
                processes[number] = start(number)
                ready[-1].wait()
                redeployments += 1
        finally:
            for process in processes:
                process.terminate()
            for process in processes:
                process.join()
        report(folder / "counter", redeployments)


def report(file: Path, redeployments: int) -> None:
    lines = [line.split() for line in file.read_text().splitlines()]
    counts = [int(line[0]) for line in lines]
    tokens = [int(line[1]) for line in lines]
    times = [float(line[3]) for line in lines]
    assert counts == list(range(1, len(lines) + 1)), "a count is missing or there twice"
    assert tokens == sorted(tokens), "an old holder has written after a newer one"
    print(
        f"{len(lines)} counts by {len({line[2] for line in lines})} agents under {len(set(tokens))} leases, "
        f"with {redeployments} redeployments; longest pause "
        f"{max(later - earlier for earlier, later in itertools.pairwise(times)):.1f} s; none is missing or there twice"
    )


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 60)
