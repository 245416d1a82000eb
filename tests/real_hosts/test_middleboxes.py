"""Networks that drop large packets, and a load balancer that is a client's only way to the agents."""

import json
import socket
import threading
import time
from contextlib import suppress

import pytest
from cluster import AGENTS, OUTSIDE, PORT, TTL_SECONDS, Cluster
from network import CUT, Link
from processes import HOLD
from progress import token_of


@pytest.mark.parametrize("packet_bytes_max", [1420, 576])
def test_large_packets_are_dropped(new_cluster: Cluster, packet_bytes_max: int) -> None:
    cluster = new_cluster
    cluster.network.set(Link(packet_bytes_max=packet_bytes_max))
    cluster.start()
    term, metadata = cluster.term(), "x" * 4000
    holder = cluster.run(OUTSIDE, "large", "--metadata", metadata)
    token_of(holder)
    for index in AGENTS:
        cluster.acquire(index, within=5)
    query = cluster.client(OUTSIDE, "holder", "large", "--json")
    assert query.process.wait() == 0 and metadata in query.stdout.read_text()
    assert cluster.term() == term


def copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


def balance(cluster: Cluster, backends: list[int]) -> str:
    """Starts a load balancer that only the outside host reaches, and cuts that host off from the agents."""
    outside = cluster.network.hosts[OUTSIDE]
    listener = cluster.stack.enter_context(outside.socket())
    listener.bind(("127.0.0.1", PORT))
    listener.listen()
    cluster.stack.callback(listener.shutdown, socket.SHUT_RDWR)
    cluster.network.set(CUT, [OUTSIDE], AGENTS)

    def accept() -> None:
        with suppress(OSError, RuntimeError):
            while True:
                front, host = listener.accept()[0], cluster.network.hosts[backends[0]]
                backends.append(backends.pop(0))
                back = host.socket()
                back.connect((host.address, PORT))
                for pair in ((front, back), (back, front)):
                    threading.Thread(target=copy, args=pair, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"127.0.0.1:{PORT}"


def test_lease_stays_when_the_agent_behind_a_load_balancer_is_cut_off(cluster: Cluster) -> None:
    leader, lonely, third = cluster.roles()
    backends = [lonely]
    connect = ("--connect", balance(cluster, backends))
    holder = cluster.client(OUTSIDE, "run", "job", *connect, *HOLD)
    token_of(holder)
    watcher = cluster.client(OUTSIDE, "watch", "--prefix", "", "--current", *connect)
    watcher.wait_for_output("job")

    cluster.network.set(CUT, [lonely], [leader, third])
    backends.extend([leader, third])
    watcher.wait_for_output(str(token_of(cluster.run(leader, "later"))))
    time.sleep(TTL_SECONDS)
    holder.assert_running()


def test_operator_reaches_each_member_through_a_load_balancer(cluster: Cluster) -> None:
    connect = ("--connect", balance(cluster, list(AGENTS)))

    def output(*args: str) -> str:
        command = cluster.client(OUTSIDE, *args, *connect)
        assert command.process.wait() == 0 and not command.stderr.read_text(), command.stderr.read_text()
        return command.stdout.read_text()

    rows = [json.loads(line) for line in output("status", "--json").splitlines()]
    assert [(row["address"], row["reachable"], row["direct"]) for row in rows] == [
        (address, True, False) for address in cluster.addresses
    ]
    text = output("status")
    assert "!" not in text and "doesn't reach the address of agent-0, agent-1, agent-2" in text, text
    output("history")
    assert output("leave", "agent-2", "--yes").startswith("left: agent-2")
