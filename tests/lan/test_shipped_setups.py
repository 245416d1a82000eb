"""`--lan` together with the systemd units, with `--http`, and on machines with many interfaces."""

import errno
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from machines import Lan, Machine
from processes import TIMEOUT_SECONDS, Process, wait_for

UNITS = Path(__file__).resolve().parents[2] / "deploy/systemd"
MEMBERSHIPS_MAX = "/proc/sys/net/ipv4/igmp_max_memberships"

# Runs a program that can't open sockets of some families. systemd does the same, with the same library.
FORBID = f"""
import ctypes, os, struct, sys
seccomp, ALLOW, FAIL, EQUAL = ctypes.CDLL("libseccomp.so.2"), 0x7FFF0000, 0x50000 | {errno.EAFNOSUPPORT}, 4
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
call = seccomp.seccomp_syscall_resolve_name(b"socket")
for family in sys.argv[1].split():
    first_argument = struct.pack("IIQQ", 0, EQUAL, int(family), 0)
    assert seccomp.seccomp_rule_add_array(rules, FAIL, call, 1, first_argument) == 0
assert seccomp.seccomp_load(rules) == 0
os.execvp(sys.argv[2], sys.argv[2:])
"""


def forbidden_families(unit: str) -> set[int]:
    settings = [line.partition("=") for line in (UNITS / unit).read_text().splitlines()]
    allowed = [name for key, _, value in settings if key == "RestrictAddressFamilies" for name in value.split()]
    return set(socket.AddressFamily) - {socket.AddressFamily[name] for name in allowed} if allowed else set()


def spawn_without(lan: Lan, machine: Machine, families: set[int], *args: str) -> Process:
    numbers = " ".join(str(int(family)) for family in families)
    return lan.spawn(machine, sys.executable, "-c", FORBID, numbers, "leasehold", *args)


def add_networks(machine: Machine, numbers: range) -> None:
    """Like the bridges of containers, they lead nowhere."""
    for number in numbers:
        machine.ip(
            f"link add name net{number} type veth peer name inside{number}",
            f"address add 172.20.{number}.1/24 dev net{number}",
            f"link set net{number} up",
            f"link set inside{number} up",
        )


def limit_memberships(machine: Machine, count: int) -> None:
    machine.call(lambda: Path(MEMBERSHIPS_MAX).write_text(str(count)))


def test_agents_and_jobs_find_each_other_under_their_units(lan: Lan) -> None:
    *machines, laptop = lan.machines(3)
    families = forbidden_families("leasehold.service")
    assert socket.AF_PACKET in families
    lan.form(laptop, [spawn_without(lan, machine, families, "agent", "--lan") for machine in machines])
    families = forbidden_families("leasehold-run@.service")
    job = spawn_without(lan, laptop, families, "run", "job", "--lan", "--", "true")
    assert job.process.wait(TIMEOUT_SECONDS) == 0, job.stderr.read_text()


def test_unit_that_forbids_netlink_is_named(lan: Lan) -> None:
    (machine,) = lan.machines(1)
    agent = spawn_without(lan, machine, {socket.AF_NETLINK}, "agent", "--lan")
    agent.wait_for_log("WARN", "can't list the network interfaces", "AF_NETLINK", "RestrictAddressFamilies")


@pytest.mark.parametrize("http", ["127.0.0.1:7180", "127.0.0.1:7150", "localhost:7150", "[::]:7150"])
def test_agent_leaves_the_port_of_http_free(lan: Lan, http: str) -> None:
    """Only that port and the next one are free. So nearly every secret comes to that of HTTP first."""
    (machine,) = lan.machines(1)
    port = int(http.rpartition(":")[2])
    with ExitStack() as taken:
        for other in set(range(7100, 7200)) - {port, port + 1}:
            taken.enter_context(machine.call(lambda other=other: socket.create_server(("", other))))
        agent = lan.agent(machine, "--http", http)
        agent.wait_for_log("listening for HTTP")
        (fields,) = lan.form(machine, [agent])
    assert fields["address"] == f"{machine.address}:{port + 1}"


@pytest.mark.parametrize("networks", [24, 70])
def test_machine_with_many_networks_finds_and_is_found(lan: Lan, networks: int) -> None:
    """Linux refuses the 21st interface of a socket, and the LAN is the last one."""
    crowded, (first, laptop) = lan.unplugged_machine(), lan.machines(2)
    add_networks(crowded, range(networks))
    lan.plug_in(crowded, f"{crowded.address}/24")
    lan.form(crowded, [lan.agent(first)])
    agents = [lan.agent(crowded), lan.agent(crowded)]
    lan.wait_for_voters(crowded, [first, crowded, crowded])
    first.drop_multicast()
    assert lan.token(laptop, "--lan") > 0
    assert not any("multicast group" in agent.stderr.read_text() for agent in agents)


def test_interface_beyond_the_limit_is_used_when_it_appears(lan: Lan) -> None:
    crowded, (other,) = lan.unplugged_machine(), lan.machines(1)
    crowded.call(lambda: Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1"))
    limit_memberships(crowded, 2)
    add_networks(crowded, range(1))
    agent = lan.agent(crowded)
    lan.wait_until_waiting(crowded)
    lan.form(other, [lan.agent(other)])
    lan.plug_in(crowded, f"{crowded.address}/24")
    assert agent.ready()["address"].startswith(f"{crowded.address}:")


def test_interface_that_mdns_cannot_use_is_named_although_others_work(lan: Lan) -> None:
    crowded, other = lan.machines(2)
    # Each of 16 threads then has one interface: loopback, the LAN, and 14 others.
    limit_memberships(crowded, 1)
    add_networks(crowded, range(16))
    agents = [lan.agent(crowded), lan.agent(other)]
    lan.form(other, agents)
    agents[0].wait_for_log("WARN", "on net14, net15:", "igmp_max_memberships")
    limit_memberships(crowded, 20)
    agents[0].wait_for_log("works on all network interfaces")


def test_client_names_the_limit_and_blames_no_firewall(lan: Lan) -> None:
    (machine,) = lan.machines(1)
    limit_memberships(machine, 0)
    code, _, errors = lan.run(machine, "status", "--lan")
    assert code == 1 and "eth0" in errors and "igmp_max_memberships" in errors and "firewall" not in errors, errors


def test_port_that_is_taken_for_one_version_of_ip_is_named(lan: Lan) -> None:
    (machine,) = lan.machines(1)
    with machine.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as exclusive:
        exclusive.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        exclusive.bind(("::", 5353))
        lan.agent(machine).wait_for_log("WARN", "can't open UDP port 5353 for IPv6")


def test_lone_agent_blames_no_firewall_once_a_client_has_found_it(lan: Lan) -> None:
    machine, laptop = lan.machines(2)
    lan.agent(machine)

    def is_only_alone() -> bool:
        errors = lan.run(laptop, "status", "--lan")[2]
        return "no other agent" in errors and "firewall" not in errors and "Wi-Fi and cable" in errors

    wait_for("a status that suspects no firewall", is_only_alone)


def test_agents_send_no_answers_that_have_only_a_link_local_address(lan: Lan) -> None:
    """Such an answer would count as known in later questions, and so suppress the one with the address of IPv4."""
    machine, listener = lan.machines(2)
    for number, host in enumerate([machine, listener]):
        host.ip(f"address add fe80::{number + 1}/64 dev eth0 nodad")
    with listener.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as group:
        group.bind(("::", 5353))
        index = listener.call(lambda: socket.if_nametoindex("eth0")).to_bytes(4, sys.byteorder)
        request = socket.inet_pton(socket.AF_INET6, "ff02::fb") + index
        group.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
        lan.form(machine, [lan.agent(machine)])
        with pytest.raises(BlockingIOError):
            group.recv(9000, socket.MSG_DONTWAIT)
