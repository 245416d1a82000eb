"""examples/chitchat/, with a client beside each peer. `.ci/peer-examples chitchat` runs this test."""

import subprocess
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from processes import repeat, wait_for
from scenario import SERVER_HOST, Example, Peer, keep_counter

PORT = 8000
REQUEST_SECONDS, PAUSE_SECONDS = 5, 1


class Answer(NamedTuple):
    status: int
    """0 if there was no answer."""
    location: str = ""
    text: str = ""


class Chitchat(Example):
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__(stack, folder, "chitchat-peer")
        self.acknowledged: list[int] = []
        for index in range(SERVER_HOST):
            repeat(stack, partial(self.increment, index))

    def address_at(self, index: int) -> str:
        return f"{self.host(index).address}:{PORT}"

    def flags(self, index: int) -> list[str]:
        return ["--address", self.address_at(index)]

    def address(self, peer: Peer) -> str:
        return self.address_at(peer.index)

    def url(self, index: int) -> str:
        return f"http://{self.address_at(index)}/counter"

    def post(self, index: int, url: str) -> Answer:
        """Sends a request from the host with this index."""
        parts = urlsplit(url)
        with closing(HTTPConnection(parts.netloc)) as connection, suppress(OSError, HTTPException):
            connection.sock = self.host(index).socket()
            connection.sock.settimeout(REQUEST_SECONDS)
            connection.sock.connect((parts.hostname, parts.port))
            connection.request("POST", parts.path)
            response = connection.getresponse()
            return Answer(response.status, response.getheader("location", ""), response.read().decode())
        return Answer(0)

    def increment(self, index: int) -> None:
        answer = self.post(index, self.url(index))
        if answer.status == 307:
            answer = self.post(index, answer.location)
        assert answer.status in (0, 200, 307, 503), answer
        if answer.status == 200:
            self.acknowledged.append(int(answer.text))
        time.sleep(PAUSE_SECONDS)

    def wait_for_answer(self, peer: Peer, status: int, location: str = "") -> None:
        def is_answered() -> bool:
            return self.post(peer.index, self.url(peer.index))[:2] == (status, location)

        wait_for(f"{status} {location} from peer {peer.index}", is_answered)

    def check_partition(self, majority: list[Peer], minority: list[Peer]) -> None:
        def each_side_lists_itself() -> bool:
            sides = majority, minority
            return all(peer.last_list("hints") == self.addresses(side) for side in sides for peer in side)

        wait_for("hints that follow the partition", each_side_lists_itself)
        writer = self.writer()
        for peer in self.running:
            if peer in minority:
                self.wait_for_answer(peer, 503)
            elif peer != writer:
                self.wait_for_answer(peer, 307, self.url(writer.index))
            listening = self.host(peer.index).call(
                lambda: subprocess.check_output(["ss", "-Hltn"], text=True)
            )
            assert [line.split()[3] for line in listening.splitlines()] == [self.address(peer)]


def test_counter_stays_right_and_peers_redirect_to_the_writer(tmp_path: Path) -> None:
    with ExitStack() as stack:
        example = Chitchat(stack, tmp_path)
        keep_counter(example)
    acknowledged = example.acknowledged
    assert acknowledged and len(set(acknowledged)) == len(acknowledged)
    assert set(acknowledged) <= {write.value for write in example.writes()}
