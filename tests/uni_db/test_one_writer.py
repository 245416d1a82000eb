"""Three peers of examples/uni-db/ under faults, judged by their output and the database. `.ci/uni-db` runs this."""

import os
import random
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from network import CUT, HEALTHY, Network
from processes import TIMEOUT_SECONDS, Process, wait_for

PROGRAM = Path(os.environ["EXAMPLES_BUILT"], "uni-db-example")
PEERS = range(3)
PAUSES = 20
FLUSH_SECONDS = 5
"""How often uni-db flushes in the background."""


class Peers:
    """The peers, and their supervisor."""

    def __init__(self, stack: ExitStack, folder: Path, *flags: str) -> None:
        self.stack = stack
        self.folder = folder
        self.flags = flags
        self.network = Network(stack, len(PEERS))
        self.starts: list[tuple[int, Process]] = []
        self.running = [self.start(index) for index in PEERS]

    def start(self, index: int) -> Process:
        variables = {
            "LEASEHOLD_AGENT_NAME": f"peer-{index}",
            "LEASEHOLD_DATA_DIR": str(self.folder / f"agent-{index}"),
            "LEASEHOLD_DISCOVER": ",".join(f"{host.address}:7100" for host in self.network.hosts),
            "LEASEHOLD_EXPECT": str(len(PEERS)),
            "LEASEHOLD_DANGER_PLAINTEXT": "true",
            "LEASEHOLD_TTL": "3s",
        }
        files = self.folder / f"start-{len(self.starts)}-peer-{index}"
        command = [PROGRAM, "write", self.folder / "db", *self.flags]
        process = Process(self.stack, files, *command, host=self.network.hosts[index], variables=variables)
        self.starts.append((index, process))
        return process

    def acknowledged(self) -> dict[str, int]:
        """The key of each commit, with its peer."""
        outputs = ((index, process.stdout.read_text()) for index, process in self.starts)
        return {line.removeprefix("committed "): index for index, text in outputs for line in text.split("\n")[:-1]}

    def wait_for_writer(self, other_than: int | None = None) -> int:
        """Waits for a new commit, and returns its peer. Starts ended peers again, except the given one."""
        known = self.acknowledged()
        candidates = [index for index in PEERS if index != other_than]

        def writers() -> list[int]:
            for index in candidates:
                if self.running[index].process.poll() in (0, -signal.SIGKILL):
                    self.running[index] = self.start(index)
                assert self.running[index].process.returncode is None, self.running[index].stderr.read_text()[-500:]
            return [index for key, index in self.acknowledged().items() if key not in known and index in candidates]

        return wait_for(f"a commit in {self.folder}", writers)[0]

    def choose_moment(self) -> int:
        """Lets the writer work, so that faults also hit its flushes. Returns its peer."""
        self.wait_for_writer()
        time.sleep(random.uniform(0, FLUSH_SECONDS + 1))
        return self.wait_for_writer()

    def signal_writer(self, number: signal.Signals) -> int | None:
        """Lets the writer continue when its successor has committed. Returns its exit code at that moment."""
        index = self.choose_moment()
        self.running[index].process.send_signal(number)
        return self.continue_after_successor(index)

    def try_to_stop_in_commit(self) -> Process | None:
        """Stops the writer when it has checked its lease, and has not yet renamed its new segment of the log."""
        writer = self.running[self.wait_for_writer()]

        def unfinished_segments() -> set[str]:
            return {name for name in os.listdir(self.folder / "db/wal") if "#" in name}

        earlier = unfinished_segments()
        # Briefly, because another peer may become the writer.
        deadline = time.monotonic() + 0.5
        while time.monotonic() < deadline:
            if segments := unfinished_segments() - earlier:
                os.kill(writer.process.pid, signal.SIGSTOP)
                os.waitid(os.P_PID, writer.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                if segments & unfinished_segments():
                    return writer
                os.kill(writer.process.pid, signal.SIGCONT)
            time.sleep(0.0001)
        return None

    def pause_in_commit(self) -> int | None:
        """As `signal_writer`, at the worst moment."""
        writer = wait_for("a pause that hits a commit", self.try_to_stop_in_commit)
        code = self.continue_after_successor(self.running.index(writer))

        # A living writer ends its commit and closes the database, before the successor's flush can repair that.
        time.sleep(FLUSH_SECONDS / 2)
        return code

    def continue_after_successor(self, index: int) -> int | None:
        process = self.running[index].process
        self.wait_for_writer(other_than=index)

        code = process.poll()
        process.send_signal(signal.SIGCONT)
        return code

    def cut_writer_off(self) -> None:
        index = self.choose_moment()
        self.network.set(CUT, [index])
        self.wait_for_writer(other_than=index)
        self.network.set(HEALTHY)

    def lost_commits(self) -> set[str]:
        """Kills all peers, and reads the database."""
        for peer in self.running:
            peer.kill()
        command = [PROGRAM, "list", self.folder / "db"]
        reader = Process(self.stack, self.folder / "list", *command, host=self.network.hosts[0])
        assert reader.process.wait(TIMEOUT_SECONDS) == 0, reader.stderr.read_text()

        lost = self.acknowledged().keys() - reader.stdout.read_text().split()
        print(f"{len(lost)} of {len(self.acknowledged())} acknowledged commits are lost")
        return lost


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_pauses_lose_no_commit(stack: ExitStack, tmp_path: Path) -> None:
    peers = Peers(stack, tmp_path)
    for _ in range(PAUSES):
        assert peers.signal_writer(signal.SIGSTOP) == -signal.SIGKILL
    assert not peers.lost_commits()


def test_kills_partitions_and_stops_lose_no_commit(stack: ExitStack, tmp_path: Path) -> None:
    peers = Peers(stack, tmp_path)
    for _ in range(4):
        peers.signal_writer(signal.SIGKILL)
        peers.cut_writer_off()

    # The example must really drop its guard, or this stop would end with the watchdog's kill.
    peers.running[peers.wait_for_writer()].stop()
    peers.wait_for_writer()
    assert not peers.lost_commits()


def test_pauses_in_a_commit_lose_none(stack: ExitStack, tmp_path: Path) -> None:
    peers = Peers(stack, tmp_path)
    for _ in range(5):
        assert peers.pause_in_commit() == -signal.SIGKILL
        assert not peers.lost_commits()


def test_pauses_in_a_commit_lose_some_without_the_watchdog(stack: ExitStack, tmp_path: Path) -> None:
    peers = Peers(stack, tmp_path, "--danger-no-watchdog")
    for _ in range(PAUSES):
        assert peers.pause_in_commit() is None
        if peers.lost_commits():
            return
    pytest.fail("no pause has done damage, so the other tests show nothing")
