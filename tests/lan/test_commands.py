"""The secret is the only setting, for agents and for all kinds of clients."""

import json
import socket
import sys

from machines import Lan
from processes import TIMEOUT_SECONDS


def test_agents_init_and_clients_need_only_the_secret(lan: Lan) -> None:
    *machines, laptop = lan.machines(4)
    agents = [lan.agent(machine) for machine in machines]
    lan.wait_until_waiting(laptop)
    assert len({fields["cluster"] for fields in lan.form(laptop, agents)}) == 1
    lan.wait_for_voters(laptop, machines)
    # In quick succession, because an agent answers mDNS only once a second.
    for _ in range(3):
        assert lan.output(laptop, "status", "--lan", "--json").count('"reachable":true') == 3
    code, _, errors = lan.run(laptop, "init", "--lan")
    assert code == 1 and agents[0].ready()["cluster"] in errors

    (lan.folder / "lan.toml").write_text("lan = true")
    plain, with_lan = (lan.output(laptop, "ticket", "backup", *flags) for flags in [[], ["--lan"]])
    tokens = [
        lan.token(laptop, "--lan", "--no-wait"),
        lan.token(laptop, LAN="true"),
        lan.token(laptop, CONFIG=str(lan.folder / "lan.toml")),
        lan.token(laptop, "--lan", SECRET="", TICKET=plain),
        lan.token(laptop, SECRET="", TICKET=with_lan),
    ]
    assert tokens == sorted(set(tokens))

    server = lan.spawn(laptop, "leasehold", "mcp", "--lan", "--as", "ada", "--root", lan.folder)
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    claim = {"name": "claim", "arguments": {"name": "plan", "purpose": "test"}}
    for number, (method, params) in enumerate([("initialize", hello), ("tools/call", claim)]):
        request = {"jsonrpc": "2.0", "id": number, "method": method, "params": params}
        server.process.stdin.write(f"{json.dumps(request)}\n".encode())
        server.process.stdin.flush()
        server.wait_for_output(f'"id":{number}')
    assert "ada" in lan.output(laptop, "leases", "--lan")


def test_certificates_work_in_place_of_the_secret(lan: Lan) -> None:
    machines, folder = lan.machines(2), lan.folder / "certs"
    for args in (["init"], ["issue", "a", "b"], ["issue", "backup", "--role", "client"]):
        lan.output(machines[0], "certs", *args, "--dir", folder)

    def certificates(name: str) -> dict[str, str]:
        files = {"TLS_CA": "ca.crt", "TLS_CERT": f"{name}.crt", "TLS_KEY": f"{name}.key"}
        return {"SECRET": ""} | {variable: str(folder / file) for variable, file in files.items()}

    agents = [lan.agent(machine, **certificates(name)) for machine, name in zip(machines, "ab", strict=True)]
    assert [fields["agent"] for fields in lan.form(machines[0], agents, **certificates("a"))] == ["a", "b"]
    assert lan.token(machines[1], "--lan", **certificates("backup")) > 0


def test_agents_share_a_machine_that_has_a_bridge_for_containers(lan: Lan) -> None:
    shared, other = lan.machines(2)
    for machine in (shared, other):
        # Its address sorts before that on the LAN.
        machine.ip(
            "link add name docker0 type veth peer name inside",
            "address add 10.1.0.1/24 dev docker0",
            "link set docker0 up",
            "link set inside up",
        )
    lan.form(shared, [lan.agent(shared), lan.agent(shared)])
    lan.agent(other).ready()
    lan.wait_for_voters(other, [shared, shared, other])


def test_machine_without_a_network_gets_one(lan: Lan) -> None:
    alone, (other,) = lan.unplugged_machine(), lan.machines(1)
    lan.form(alone, [lan.agent(alone), lan.agent(alone)])
    lan.plug_in(alone, f"{alone.address}/24")
    lan.agent(other).ready()
    lan.wait_for_voters(other, [alone, alone, other])


def test_link_with_only_ipv6(lan: Lan) -> None:
    machines = [lan.unplugged_machine() for _ in range(3)]
    for number, machine in enumerate(machines):
        machine.address = f"fd00::{number + 1}"
        lan.plug_in(machine, f"{machine.address}/64")
    lan.form(machines[0], [lan.agent(machine) for machine in machines])
    lan.wait_for_voters(machines[0], machines)


def test_agent_in_memory_takes_the_place_of_its_killed_process(lan: Lan) -> None:
    machines = lan.machines(3)
    agents = [lan.agent(machine) for machine in machines]
    before = lan.form(machines[0], agents)
    lan.wait_for_voters(machines[0], machines)
    for machine, agent, fields in zip(machines, agents, before, strict=True):
        agent.kill()
        again = lan.agent(machine).ready()
        assert (again["agent"], again["cluster"]) == (fields["agent"], fields["cluster"])


def test_messages_name_multicast_and_what_to_use_without_it(lan: Lan) -> None:
    first, filtered, occupied = lan.machines(3)
    unplugged = lan.unplugged_machine()
    lan.form(first, [lan.agent(first)])
    filtered.drop_multicast()
    with occupied.socket(socket.SOCK_DGRAM) as exclusive:
        exclusive.bind(("0.0.0.0", 5353))
        with occupied.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as exclusive_6:
            exclusive_6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            exclusive_6.bind(("::", 5353))
            code, _, errors = lan.run(occupied, "agent", "--lan")
    assert code == 2 and "multicast" in errors and "--discover" in errors, errors
    agents = [lan.agent(filtered), lan.agent(unplugged)]
    for agent, cause in zip(agents, ["firewall", "no network interface"], strict=True):
        agent.wait_for_log(cause, "multicast", "--discover")
    agents[1].stop()
    for machine, cause in [(filtered, "firewall"), (unplugged, "no network interface")]:
        code, _, errors = lan.run(machine, "status", "--lan")
        assert code == 1 and all(text in errors for text in [cause, "multicast", "--connect"]), errors
    filtered.pass_multicast()
    agents[0].ready()


PYTHON = """
import os, leasehold
secret = leasehold.Secret(os.environ["LEASEHOLD_SECRET"])
agent = leasehold.Agent(lan=True, secret=secret)
cluster = leasehold.init(lan=True, secret=secret, connect_within=100)
agent.ready()
if os.fork() == 0:
    with leasehold.connect(ticket=secret.ticket("child", lan=True), connect_within=100) as client:
        print(client.lock("forked").acquire().owned(), flush=True)
    os._exit(0)
os.wait()
os.environ["LEASEHOLD_LAN"] = "true"
with leasehold.Agent.from_env() as second, leasehold.Client.from_env(connect_within=100) as client:
    print(second.name in [member.agent for member in client.members()], cluster)
"""


def test_python_has_agents_and_clients_also_after_a_fork(lan: Lan) -> None:
    here, there = lan.machines(2)
    agent, program = lan.agent(there), lan.spawn(here, sys.executable, "-c", PYTHON)
    assert program.process.wait(TIMEOUT_SECONDS) == 0, program.stderr.read_text()
    assert program.stdout.read_text().split() == ["True", "True", agent.ready()["cluster"]]
