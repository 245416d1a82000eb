"""A link has more than this fleet: other secrets, other cluster names, and announcements that nobody has asked for."""

import itertools
import re
import signal
import socket
import struct
from contextlib import suppress
from functools import partial
from pathlib import Path

from machines import Lan, Machine
from processes import TIMEOUT_SECONDS, Process, wait_for

GROUP = ("224.0.0.251", 5353)
STRAY_RECORDS = 20


def warnings(agents: list[Process]) -> list[str]:
    """Those about connections. A busy machine causes others, and so does the wait for `init`."""
    lines = [line for agent in agents for line in agent.stderr.read_text().splitlines()]
    return [line for line in lines if re.search("(WARN|ERROR) .*(transport|secret|certificate|cluster name)", line)]


def test_fleets_with_another_secret_or_name_never_meet(lan: Lan) -> None:
    machines = lan.machines(2)
    fleets = [{}, {"SECRET": lan.new_secret()}, {"CLUSTER_NAME": "shop"}]
    agents = [[lan.agent(machine, **fleet) for machine in machines] for fleet in fleets]
    clusters = set()
    for fleet, own in zip(fleets, agents, strict=True):
        first, second = lan.form(machines[0], own, **fleet)
        members = wait_for("the members", partial(lan.members, machines[1], **fleet))
        assert {member["agent"] for member in members} == {first["agent"], second["agent"]}
        ticket = lan.output(machines[0], "ticket", "backup", "--lan", **fleet)
        lan.token(machines[1], SECRET="", TICKET=ticket)
        clusters.add(first["cluster"])
    assert len(clusters) == 3
    code, _, errors = lan.run(machines[0], "status", "--lan", SECRET=lan.new_secret())
    assert code == 1 and "only agents with another secret or cluster name" in errors, errors
    assert "multicast" in errors and "--connect" in errors, errors
    assert warnings([agent for own in agents for agent in own]) == []


def test_secret_is_replaced_while_the_agents_run(lan: Lan) -> None:
    machines, old, new, file = lan.machines(3), lan.secret, lan.new_secret(), lan.folder / "secret"
    file.write_text(old)
    agents = [lan.agent(machine, "--secret-file", file) for machine in machines[:2]]
    lan.form(machines[0], agents)
    old_ticket = lan.output(machines[2], "ticket", "backup", "--lan")

    def give_agents(secrets: str) -> None:
        file.write_text(secrets)
        for agent in agents:
            agent.process.send_signal(signal.SIGHUP)

    give_agents(f"{new},{old}")
    lan.agent(machines[2], SECRET=new).ready()
    assert lan.token(machines[2], SECRET="", TICKET=old_ticket) < lan.token(machines[2], "--lan", SECRET=new)
    give_agents(new)
    wait_for("the old secret's end", lambda: "only agents with another" in lan.run(machines[2], "leases", "--lan")[2])
    lan.wait_for_voters(machines[2], machines, SECRET=new)


def open_mdns(machine: Machine) -> socket.socket:
    opened, own = machine.socket(socket.SOCK_DGRAM), socket.inet_aton(machine.address)
    opened.bind(("0.0.0.0", GROUP[1]))
    opened.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(GROUP[0]) + own)
    opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, own)
    opened.settimeout(TIMEOUT_SECONDS)
    return opened


def announcement(instance: str, tags: bytes, address: str, port: int) -> bytes:
    """With stray addresses, which stay in the cache. A new search drops the other records every few seconds."""

    def name(text: str) -> bytes:
        return b"".join(bytes([len(label)]) + label.encode() for label in text.split("."))

    service, host = "_leasehold._tcp.local.", f"{instance}.local."
    records = [
        (service, 12, name(f"{instance}.{service}")),
        (f"{instance}.{service}", 33, struct.pack("!HHH", 0, 0, port) + name(host)),
        (f"{instance}.{service}", 16, bytes([len(tags)]) + tags),
        (host, 1, socket.inet_aton(address)),
        *((f"{number}-{host}", 1, socket.inet_aton(address)) for number in range(STRAY_RECORDS)),
    ]
    packed = [name(owner) + struct.pack("!HHIH", kind, 1, 10**6, len(data)) + data for owner, kind, data in records]
    return struct.pack("!6H", 0, 0x8400, 0, len(records), 0, 0) + b"".join(packed)


def mdns_threads(agent: Process) -> set[Path]:
    threads = set()
    for file in Path(f"/proc/{agent.process.pid}/task").glob("*/comm"):
        with suppress(OSError):
            if "mDNS" in file.read_text():
                threads.add(file)
    return threads


def test_announcement_tells_little_and_many_false_ones_keep_no_agent_out(lan: Lan) -> None:
    first, second, noisy = lan.machines(3)
    with open_mdns(noisy) as mdns:
        agent = lan.agent(first, "--name", "private-agent", "--cluster-name", "private-fleet")
        while not (tags := re.search(rb"fleet=[0-9a-f]{12}", packet := mdns.recv(9000))):
            pass
        assert b"private" not in packet and lan.secret[-20:].encode() not in packet

        def send_false_ones(ports: range) -> None:
            for port in ports:
                mdns.sendto(announcement(f"false-{port}", tags[0], noisy.address, port), GROUP)
                mdns.sendto(packet[: port % len(packet)], GROUP)

        def has_asked_a_false_one() -> bool:
            # The agent forgets an announcement that a search doesn't find again.
            send_false_ones(range(1, 10))
            return f"{noisy.address}:1" in agent.stderr.read_text()

        wait_for("a false hint in the log", has_asked_a_false_one)
        first_thread, batches = mdns_threads(agent), itertools.cycle(range(10, 60_000, 50))
        assert first_thread

        def has_dropped_its_cache() -> bool:
            send_false_ones(range(port := next(batches), port + 50))
            return mdns_threads(agent).isdisjoint(first_thread)

        wait_for("a new thread for mDNS", has_dropped_its_cache)
    lan.output(second, "init", "--lan", CLUSTER_NAME="private-fleet")
    assert lan.agent(second, CLUSTER_NAME="private-fleet").ready()["cluster"] == agent.ready()["cluster"]
