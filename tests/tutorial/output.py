"""The lines that all processes of a run print, in the order in which they were written."""

import re
import socket
import struct
import threading
import time
from itertools import groupby, pairwise
from typing import NamedTuple

SO_TIMESTAMP = 29
TIMEVAL = struct.Struct("ll")
WRITE_BYTES_MAX = 65536

TOKEN = re.compile(r"with token (\d+)$")
SLOT = re.compile(r"^reporting for (.+)")


class Line(NamedTuple):
    time: float
    process: str
    text: str


class Output:
    """The kernel notes the time of each write, so the order is right however late this process reads."""

    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.readers: dict[str, threading.Thread] = {}
        self.note("the run begins")

    def note(self, text: str) -> None:
        self.lines.append(Line(time.time(), "test", text))

    def open(self, process: str) -> socket.socket:
        """The socket to which this process writes."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        ours.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self.readers[process] = threading.Thread(target=self.read, args=[process, ours], daemon=True)
        self.readers[process].start()
        return theirs

    def read(self, process: str, ours: socket.socket) -> None:
        with ours:
            while True:
                data, times, _, _ = ours.recvmsg(WRITE_BYTES_MAX, socket.CMSG_SPACE(TIMEVAL.size))
                if not times:
                    return
                seconds, microseconds = TIMEVAL.unpack(times[0][2])
                for text in data.decode(errors="replace").splitlines():
                    self.lines.append(Line(seconds + microseconds / 1e6, process, text))

    def in_order(self) -> list[Line]:
        return sorted(self.lines.copy(), key=lambda line: line.time)

    def find(self, pattern: str | re.Pattern[str], since: float = 0) -> list[Line]:
        return [line for line in self.in_order() if line.time > since and re.search(pattern, line.text)]

    def check(self) -> None:
        """No two terms overlap, no slot runs twice, and nothing has raised."""
        for earlier, later in pairwise(self.find(TOKEN)):
            first, second = (int(TOKEN.findall(line.text)[0]) for line in (earlier, later))
            is_same_term = (first, earlier.process) == (second, later.process)
            assert is_same_term or first < second, f"two terms overlap: {later} follows {earlier}"

        for earlier, later in pairwise(self.find(SLOT)):
            assert earlier.text < later.text, f"a slot runs twice, or too late: {later} follows {earlier}"

        errors = self.find("Traceback|panicked")
        assert not errors, f"a program has failed: {errors[0]}"

    def __str__(self) -> str:
        """Each series of equal lines becomes one."""
        shown, begin = [], self.lines[0].time
        for (process, text), series in groupby(self.in_order(), key=lambda line: line[1:]):
            first, *others = series
            repeats = f" (until {others[-1].time - begin:.2f})" if others else ""
            shown.append(f"{first.time - begin:6.2f} {process}: {text}{repeats}")
        return "\n".join(shown)
