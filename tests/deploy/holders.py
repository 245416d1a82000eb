"""Judges the replicas from outside: asks each of them again and again whether it holds the lease."""

import itertools
import re
import socket
import threading
import time
from contextlib import suppress
from typing import NamedTuple

INTERVAL_S = 0.2


class Claim(NamedTuple):
    """The pod held the lease at some moment between the question and the answer."""

    asked: float
    answered: float
    pod: str
    token: int


class Holders:
    """`addresses` returns the address of each pod, by its name."""

    def __init__(self, addresses):
        self.claims = []
        self.addresses = {}
        self.has_ended = threading.Event()
        threading.Thread(target=self.follow_pods, args=[addresses], daemon=True).start()

    def follow_pods(self, addresses):
        while not self.has_ended.wait(1):
            known = self.addresses
            self.addresses = addresses()
            for pod in self.addresses.items() - known.items():
                threading.Thread(target=self.keep_asking, args=pod, daemon=True).start()

    def keep_asking(self, pod, address):
        while self.addresses.get(pod) == address and not self.has_ended.wait(INTERVAL_S):
            asked = time.monotonic()
            with suppress(OSError), socket.create_connection((address, 8080), 2) as connection:
                if claim := re.fullmatch(rf"{pod}\S* has token (\d+)\n", connection.makefile().read()):
                    self.claims.append(Claim(asked, time.monotonic(), pod, int(claim[1])))

    def since(self, moment):
        return sorted(claim for claim in self.claims if claim.asked >= moment)

    def longest_gap(self, since):
        moments = [since, *(claim.asked for claim in self.since(since)), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(moments))

    def stop_and_check(self):
        self.has_ended.set()
        by_token = {}
        for claim in self.since(0):
            by_token.setdefault(claim.token, []).append(claim)

        for token, claims in by_token.items():
            assert len({claim.pod for claim in claims}) == 1, f"two pods had token {token}"
        for smaller, larger in itertools.combinations(sorted(by_token), 2):
            last = by_token[smaller][-1]
            first = by_token[larger][0]
            assert last.asked < first.answered, f"two holders, or a smaller token: {last} after {first}"
