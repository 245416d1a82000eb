"""Every 10 s a voter sleeps or is killed, and another peer returns at a new address. The others go on.

SLEEPING_PEERS is the number of peers, and SLEEPING_SECONDS the length of the run.
"""

import os
import random
import secrets
import signal
import threading
import time
from collections import deque
from contextlib import ExitStack
from functools import partial

from http_client import HttpClient
from machines import Lan, Machine
from processes import Process, repeat, wait_for

PEERS = int(os.environ.get("SLEEPING_PEERS", "9"))
SECONDS = int(os.environ.get("SLEEPING_SECONDS", "60"))
ROUND_SECONDS, GRANT_SECONDS_MAX, TTL_SECONDS = 10, 5, 3
# More than five voters can spare.
AWAY_MAX = 3
HTTP_PORT = 7280


class Peer:
    def __init__(self, lan: Lan, machine: Machine, name: str) -> None:
        self.lan, self.machine, self.name = lan, machine, name
        self.http = HttpClient(machine, HTTP_PORT, (lan.folder / "token").read_text())
        self.is_awake = threading.Event()
        self.is_awake.set()
        self.agent = self.start()

    def start(self) -> Process:
        http = ["--http", f"127.0.0.1:{HTTP_PORT}", "--http-token-file", str(self.lan.folder / "token")]
        return self.lan.agent(self.machine, "--name", self.name, "--data-dir", self.lan.folder / self.name, *http)

    def vanish(self) -> None:
        self.is_awake.clear()
        self.agent.assert_running()
        self.agent.process.send_signal(random.choice([signal.SIGSTOP, signal.SIGSTOP, signal.SIGKILL]))
        self.machine.ip("link set eth0 down", "address flush dev eth0")

    def come_back(self, address: str) -> None:
        self.agent.process.send_signal(signal.SIGCONT)
        self.machine.ip("link set eth0 up")
        self.machine.move(address)
        if self.agent.process.poll() == -signal.SIGKILL:
            self.agent = self.start()
        self.is_awake.set()

    def acquire(self, name: str, ttl_seconds: int) -> tuple[str, int | None]:
        """The lease id, and the token if the name was granted."""
        lease_id = secrets.token_hex(16)
        request = {"name": name, "agent": self.name, "lease_id": lease_id, "ttl_ms": ttl_seconds * 1000}
        status, answer = self.http.request("/v1/acquire", request)
        return lease_id, int(answer["token"]) if status == 200 else None


class FencedCounter:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.fence = self.value = self.writes = 0

    def increment(self, peer: Peer) -> None:
        """A peer that falls asleep between the read and the write goes on when it wakes."""
        time.sleep(random.uniform(0, PEERS / 5))
        deadline = time.monotonic() + 0.99 * TTL_SECONDS
        lease_id, token = peer.acquire("counter", TTL_SECONDS)
        if token is None:
            return
        with self.lock:
            self.fence = max(self.fence, token)
            value = self.value
        time.sleep(0.2)
        peer.is_awake.wait((AWAY_MAX + 1) * ROUND_SECONDS)
        with self.lock:
            if token == self.fence:
                self.value = value + 1
                self.writes += 1
            else:
                assert time.monotonic() > deadline, f"{peer.name} was not the only holder"
        peer.http.request("/v1/release", {"lease_id": lease_id})


def time_a_grant(peer: Peer, times: list[float]) -> None:
    begin = time.monotonic()
    lease_id, token = peer.acquire(f"free/{secrets.token_hex(8)}", 10)
    times.append(time.monotonic() - begin)
    assert token, f"{peer.name} got no free name in {times[-1]:.1f} s"
    peer.http.request("/v1/release", {"lease_id": lease_id})
    time.sleep(0.3)


def test_grants_go_on_while_voters_sleep_or_are_killed(lan: Lan) -> None:
    (lan.folder / "token").write_text(secrets.token_hex(32))
    peers = [Peer(lan, machine, f"peer-{index}") for index, machine in enumerate(lan.machines(PEERS))]
    witnesses, laptops = peers[:2], peers[2:]
    lan.form(peers[0].machine, [peer.agent for peer in peers])
    assert "survives 2 more failures" in lan.output(peers[0].machine, "status", "--lan", "--wait", "60s")
    addresses = deque(f"10.78.0.{host}" for host in range(PEERS + 2, 255))
    away: deque[Peer] = deque()
    counter, times = FencedCounter(), []

    def bring_back(until: int) -> None:
        while len(away) > until:
            addresses.append(away[0].machine.address)
            away.popleft().come_back(addresses.popleft())

    with ExitStack() as work:
        for peer in peers:
            repeat(work, partial(counter.increment, peer))
        for peer in witnesses:
            repeat(work, partial(time_a_grant, peer, times))
        work.callback(bring_back, 0)
        for number in range(SECONDS // ROUND_SECONDS):
            _, status = witnesses[0].http.request("/v1/status")
            voters = {member["agent"]: member["node"] for member in status["members"] if member["voter"]}
            choices = [peer for peer in laptops if peer.name in voters and peer not in away]
            leaders = [peer for peer in choices if voters[peer.name] == status["leader"] and number % 2 == 0]
            away.append(random.choice(leaders or choices))
            away[-1].vanish()
            bring_back(AWAY_MAX)
            time.sleep(ROUND_SECONDS)

    print(f"{len(times)} grants of free names, the slowest in {max(times):.2f} s; {counter.writes} increments")
    assert max(times) <= GRANT_SECONDS_MAX
    assert counter.value == counter.writes > SECONDS // ROUND_SECONDS
    wait_for("all peers", lambda: all(peer.http.request("/readyz")[0] == 200 for peer in peers))
