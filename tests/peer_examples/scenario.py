"""What both examples must survive. Their peers run with default settings on hosts of tests/common/network.py.

The test learns everything from the lines that the peers print, and from the counter's folder.

Six peers keep a fenced counter:

1. A partition leaves three peers on each side, and the writer without a quorum. It lasts until the majority has given
   up the other voters.
2. The writer is paused between the check of its lease and its write.
3. A peer restarts, first with `--init`, which must be refused.
4. Each peer is replaced by a peer with a new address and directory. The first is killed, and the others stop.

No value may be counted twice or get lost, and the fence may refuse only the paused writer. With chitchat, the hints
must follow the partition, each peer must have one TCP port, and the others must redirect to the writer. With iroh, the
quorum needs a voter behind a NAT router that lets it reach only the test's relay.
"""

import base64
import fcntl
import os
import signal
import zlib
from abc import ABC, abstractmethod
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from network import CUT, HEALTHY, Host, Network
from processes import TIMEOUT_SECONDS, Process, wait_for

PEERS, VOTERS = 6, 5
# Each peer and its replacement have a host. The last one is for the test's own servers.
SERVER_HOST = 2 * PEERS
# In the partition, the majority needs the vote of this peer.
NEEDED_VOTER = 1


@dataclass(frozen=True)
class Peer:
    """One process of the peer with this index."""

    index: int
    process: Process

    def printed(self, prefix: str) -> list[str]:
        """The rest of each complete line that begins so."""
        lines = self.process.stdout.read_text().split("\n")[:-1]
        return [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]

    def last_list(self, name: str) -> set[str]:
        self.process.assert_running()
        return set(["", *self.printed(f"{name}: ")][-1].split())


class Write(NamedTuple):
    value: int
    token: int
    peer: Peer


def new_secret() -> str:
    """The same as `leasehold secret`, which would take minutes to build."""
    text = "leasehold-secret-v1." + base64.urlsafe_b64encode(os.urandom(32)).decode().rstrip("=")
    return f"{text}.{zlib.crc32(text.encode()):08x}"


class Example(ABC):
    """The peers of one example. The logs are in the folder. The end of the `ExitStack` ends everything."""

    def __init__(self, stack: ExitStack, folder: Path, program: str) -> None:
        print(f"the logs are in {folder}")
        self.stack, self.folder, self.program = stack, folder, Path(os.environ["EXAMPLES_BUILT"], program)
        self.network = Network(stack, SERVER_HOST + 1)
        self.spawned: list[Peer] = []
        self.running: list[Peer] = []
        (folder / "secret").write_text(new_secret())

    @abstractmethod
    def flags(self, index: int) -> list[str]:
        """The flags that only this example has."""

    @abstractmethod
    def address(self, peer: Peer) -> str:
        """The address of the peer's agent."""

    @abstractmethod
    def check_partition(self, majority: list[Peer], minority: list[Peer]) -> None:
        """Checks what is special about this example, while the partition lasts."""

    def host(self, index: int) -> Host:
        return self.network.hosts[index]

    def spawn(self, index: int, *flags: str) -> Peer:
        """The peer is told of only one other."""
        command = [self.program, *self.flags(index), *flags, "--data-dir", self.folder / f"data-{index}"]
        command += ["--secret-file", self.folder / "secret", "--counter", self.folder / "counter"]
        command += ["--peer", self.address(self.running[-1])] if self.running else []
        files = self.folder / f"{len(self.spawned):02}-peer-{index}"
        process = Process(self.stack, files, *command, host=self.host(index), variables={"NO_COLOR": "1"})
        self.spawned.append(Peer(index, process))
        return self.spawned[-1]

    def start(self, index: int, *flags: str) -> Peer:
        peer = self.spawn(index, *flags)
        peer.process.wait_for_output("ready\n")
        self.running.append(peer)
        return peer

    def stop(self, peer: Peer) -> None:
        self.running.remove(peer)
        peer.process.stop()

    def kill(self, peer: Peer) -> None:
        self.running.remove(peer)
        peer.process.kill()

    def addresses(self, peers: list[Peer]) -> set[str]:
        return {self.address(peer) for peer in peers}

    def wait_for_voters(self, count: int, peers: list[Peer]) -> None:
        """Waits until these peers agree on so many voters, who are all among them."""

        def agree() -> bool:
            first, *others = (peer.last_list("voters") for peer in peers)
            return (
                len(first) == count and first <= self.addresses(peers) and all(it == first for it in others)
            )

        wait_for(f"{count} voters among the peers {[peer.index for peer in peers]}", agree)

    def value(self) -> int:
        file = self.folder / "counter/value"
        return int(file.read_text()) if file.exists() else 0

    def writes(self) -> list[Write]:
        lines = ((peer, line.split()) for peer in self.spawned for line in peer.printed("counted "))
        writes = (Write(int(words[0]), int(words[-1]), peer) for peer, words in lines)
        return sorted(writes, key=lambda write: write.value)

    def wait_for_write(self, peers: list[Peer]) -> Write:
        """Waits for a new write of one of these peers."""
        before = self.value()

        def find() -> Write | None:
            for peer in self.running:
                peer.process.assert_running()
            return next((it for it in self.writes() if it.value > before and it.peer in peers), None)

        return wait_for(f"a write of one of the peers {[peer.index for peer in peers]}", find)

    def writer(self) -> Peer:
        return self.wait_for_write(self.running).peer


def form_cluster(example: Example) -> None:
    example.start(0, "--init")
    example.writer()
    for index in range(1, VOTERS):
        example.start(index)
    example.wait_for_voters(VOTERS, example.running)
    example.start(VOTERS)


def partition(example: Example) -> None:
    """Cuts off the writer, another voter and the learner, until the three other voters have given them up."""
    writer, *others = example.running
    assert example.writer() == writer, "the first writer has lost its lease on a healthy network"
    majority, minority = others[:3], [writer, *others[3:]]
    assert example.running[NEEDED_VOTER] in majority
    sides = [peer.index for peer in minority], [SERVER_HOST, *(peer.index for peer in majority)]
    example.network.set(CUT, *sides)
    takeover = example.wait_for_write(majority)
    example.wait_for_voters(len(majority), majority)
    example.check_partition(majority, minority)
    example.wait_for_write(majority)
    late = [it for it in example.writes() if it.value > takeover.value and it.peer in minority]
    assert not late, "both sides have written"

    example.network.set(HEALTHY, *sides)
    example.wait_for_voters(VOTERS, example.running)


def pause_writer(example: Example) -> Peer:
    """Pauses the writer between the check of its lease and its write, until another peer has written. Returns it."""
    writer = example.writer()
    process = writer.process.process

    def waits_for_fence() -> bool:
        locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
        return any("->" in words and str(process.pid) in words for words in locks)

    with open(example.folder / "counter/fence.lock") as fence:
        fcntl.flock(fence, fcntl.LOCK_EX)
        wait_for("a write that waits for the fence", waits_for_fence)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
    example.wait_for_write([peer for peer in example.running if peer != writer])
    process.send_signal(signal.SIGCONT)
    writer.process.wait_for_output("is stale")
    return writer


def restart(example: Example) -> None:
    """A peer can't create a second cluster beside its first, and comes back at its address."""
    old = example.writer()
    example.stop(old)
    refused = example.spawn(old.index, "--init").process
    assert refused.process.wait(TIMEOUT_SECONDS) == 1
    assert "Error: the agents have formed cluster" in refused.stderr.read_text()
    assert example.address(example.start(old.index)) == example.address(old)
    example.wait_for_voters(VOTERS, example.running)


def replace_all(example: Example) -> None:
    """Replaces each peer by one with a new host, address and directory. The first is killed, and the others stop."""
    old = list(example.running)
    while old:
        writer = example.writer()
        leaving = writer if writer in old else old[0]
        example.start(leaving.index + PEERS)
        if len(old) == PEERS:
            example.kill(leaving)
        else:
            example.stop(leaving)
        old.remove(leaving)
        example.wait_for_voters(VOTERS, example.running)
    example.writer()


def keep_counter(example: Example) -> None:
    """Runs the whole scenario, and stops the peers."""
    form_cluster(example)
    partition(example)
    paused = pause_writer(example)
    restart(example)
    replace_all(example)
    for peer in list(example.running):
        example.stop(peer)

    writes = example.writes()
    values, tokens = [write.value for write in writes], [write.token for write in writes]
    assert len(set(values)) == len(values), "two writes have counted the same value"
    # The killed writer may not have printed its last write.
    assert values[-1] == example.value() and example.value() - len(values) in (0, 1)
    assert tokens == sorted(tokens), "a write had a smaller token than an earlier one"
    assert len({(write.token, write.peer) for write in writes}) == len(set(tokens)), "two peers had one token"
    # The fence would hide a second holder.
    assert [peer for peer in example.spawned if peer.printed("refused: ")] == [paused]
    print(f"{example.value()} writes with {len(set(tokens))} tokens")
