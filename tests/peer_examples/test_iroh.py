"""examples/iroh/, with a relay, and a voter behind NAT. `.ci/peer-examples iroh` runs this test."""

from contextlib import ExitStack
from pathlib import Path

from nat import host_behind_nat
from network import Host
from processes import Process, wait_for
from scenario import NEEDED_VOTER, PEERS, SERVER_HOST, Example, Peer, keep_counter

RELAY_PORT = 3340


class Iroh(Example):
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        super().__init__(stack, folder, "iroh-peer")
        hosts = self.network.hosts
        self.relay = f"{hosts[SERVER_HOST].address}:{RELAY_PORT}"
        program = self.program.parent / "examples/relay"
        Process(stack, folder / "relay", program, self.relay, host=hosts[SERVER_HOST]).wait_for_output(
            "is at"
        )
        # The peer's replacement is behind NAT, too.
        indexes = NEEDED_VOTER, NEEDED_VOTER + PEERS
        self.behind_nat = {index: host_behind_nat(stack, hosts[index], RELAY_PORT) for index in indexes}

    def host(self, index: int) -> Host:
        return self.behind_nat.get(index) or super().host(index)

    def flags(self, index: int) -> list[str]:
        return ["--relay", f"http://{self.relay}"]

    def address(self, peer: Peer) -> str:
        return wait_for(f"the key of peer {peer.index}", lambda: peer.printed("key: "))[0]

    def check_partition(self, majority: list[Peer], minority: list[Peer]) -> None:
        [hidden] = [peer for peer in majority if peer.index in self.behind_nat]
        assert all(self.address(hidden) in peer.last_list("voters") for peer in majority)


def test_counter_stays_right_with_a_voter_behind_nat(tmp_path: Path) -> None:
    with ExitStack() as stack:
        example = Iroh(stack, tmp_path)
        keep_counter(example)
    assert any(write.peer.index in example.behind_nat for write in example.writes())
