"""Hosts on one Linux machine, and a network between them whose links can be slow, lossy or cut. Needs root and `ip`.

Each host is a network namespace without a name, so it ends with its last process. Its only way out is a TUN device,
whose packets pass through this process. That also works on kernels without netem.
"""

import ctypes
import fcntl
import heapq
import itertools
import os
import random
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
PACKET_BYTES_MAX = 2048
STOP_CHECK_SECONDS = 0.1


@dataclass(frozen=True)
class Link:
    """What happens to the packets in one direction. Times are in seconds."""

    delay: float = 0
    jitter: float = 0
    """Each packet takes a random time up to this longer, so packets are also reordered."""
    loss: float = 0
    """The share of the packets that are lost."""
    packet_bytes_max: int = PACKET_BYTES_MAX
    """Larger packets are dropped, and nobody is told."""


HEALTHY, CUT = Link(), Link(loss=1)


class Namespace:
    """A network namespace with only loopback. One thread lives in it, and creates its processes and sockets."""

    def __init__(self, stack: ExitStack, index: int) -> None:
        self.address = f"10.78.0.{index + 1}"
        """For the device that connects it to others."""
        self.thread = stack.enter_context(ThreadPoolExecutor(1))
        self.call(self.enter)
        self.ip("link set lo up")

    @staticmethod
    def enter() -> None:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "can't create a network namespace; run this as root")

    def call(self, function: Callable[[], T]) -> T:
        return self.thread.submit(function).result()

    def ip(self, *commands: str) -> None:
        self.call(lambda: subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True))

    def socket(self, kind: int = socket.SOCK_STREAM) -> socket.socket:
        return self.call(lambda: socket.socket(type=kind))


class Host(Namespace):
    """A namespace with a TUN device."""

    def __init__(self, stack: ExitStack, index: int) -> None:
        super().__init__(stack, index)
        self.device = self.call(self.open_device)
        stack.callback(os.close, self.device)
        self.ip(f"address add {self.address}/24 dev tun0", "link set tun0 up")

    @staticmethod
    def open_device() -> int:
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN | IFF_NO_PI))
        return device


class Network:
    """The end of the `ExitStack` removes it."""

    def __init__(self, stack: ExitStack, size: int) -> None:
        self.hosts = [Host(stack, index) for index in range(size)]
        self.links: dict[tuple[int, int], Link] = {}
        self.is_stopped = False
        switch = threading.Thread(target=self.forward_packets)
        switch.start()
        stack.callback(switch.join)
        stack.callback(setattr, self, "is_stopped", True)

    def set_one_way(self, link: Link, senders: Iterable[int], receivers: Iterable[int]) -> None:
        self.links.update(dict.fromkeys(itertools.product(senders, receivers), link))

    def set(self, link: Link, some: list[int] | None = None, others: list[int] | None = None) -> None:
        """Changes both directions between some hosts and others. The default for each is all hosts."""
        everyone = list(range(len(self.hosts)))
        self.set_one_way(link, some or everyone, others or everyone)
        self.set_one_way(link, others or everyone, some or everyone)

    def forward_packets(self) -> None:
        senders = {host.device: index for index, host in enumerate(self.hosts)}
        receivers = {socket.inet_aton(host.address): index for index, host in enumerate(self.hosts)}
        under_way: list[tuple[float, int, int, bytes]] = []
        numbers = itertools.count()
        while not self.is_stopped:
            until_next = under_way[0][0] - time.monotonic() if under_way else STOP_CHECK_SECONDS
            for device in select.select(senders, [], [], max(0, until_next))[0]:
                packet = os.read(device, PACKET_BYTES_MAX)
                receiver = receivers.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                if receiver is None:
                    continue
                link = self.links.get((senders[device], receiver), HEALTHY)
                if random.random() >= link.loss and len(packet) <= link.packet_bytes_max:
                    due = time.monotonic() + link.delay + random.uniform(0, link.jitter)
                    heapq.heappush(under_way, (due, next(numbers), receiver, packet))
            while under_way and under_way[0][0] <= time.monotonic():
                _, _, receiver, packet = heapq.heappop(under_way)
                # A device with a full queue loses the packet.
                with suppress(OSError):
                    os.write(self.hosts[receiver].device, packet)
