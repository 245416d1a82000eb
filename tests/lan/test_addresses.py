"""Machines with data directories go on when all of them get new addresses."""

import pytest
from machines import Lan, Machine
from processes import Process

HOLD = ["--", "sh", "-c", "echo $LEASEHOLD_TOKEN; exec cat"]


def start(lan: Lan, machines: list[Machine]) -> list[Process]:
    return [lan.agent(machine, "--data-dir", lan.folder / f"data-{index}") for index, machine in enumerate(machines)]


def renumber(machines: list[Machine], change: str) -> None:
    old = [machine.address for machine in machines]
    new = {
        "another network": [address.replace("10.78.", "192.168.") for address in old],
        "the same network": [f"{address}0" for address in old],
        "swapped": old[1:] + old[:1],
    }
    for machine, address in zip(machines, new[change], strict=True):
        machine.move(address)


def identities(members: list[dict[str, str]]) -> list[tuple[str, str]]:
    return sorted((member["agent"], member["node"]) for member in members)


@pytest.mark.parametrize("change", ["another network", "the same network", "swapped"])
@pytest.mark.parametrize("restart", [False, True], ids=["running", "restarted"])
def test_members_and_leases_stay(lan: Lan, change: str, restart: bool) -> None:
    *machines, laptop = everything = lan.machines(4)
    agents = start(lan, machines)
    lan.form(laptop, agents)
    before = lan.wait_for_voters(laptop, machines)
    holder = lan.spawn(laptop, "leasehold", "run", "job", "--lan", "--ttl", "5m", *HOLD)
    token = holder.wait_for_output("\n").strip()

    for agent in agents if restart else []:
        agent.kill()
    renumber(everything, change)
    for agent in start(lan, machines) if restart else []:
        agent.ready()

    assert identities(lan.wait_for_voters(laptop, machines)) == identities(before)
    assert token in lan.output(laptop, "holder", "job", "--lan", "--json")
    # Only a holder that has found the new addresses frees the name before its ttl.
    holder.process.stdin.close()
    assert lan.token(laptop, "--lan", "--wait", "100s") > int(token)


def test_data_directory_keeps_its_name_at_another_port(lan: Lan) -> None:
    (machine,) = lan.machines(1)
    (agent,) = start(lan, [machine])
    (before,) = lan.form(machine, [agent])
    agent.stop()
    newcomer = lan.agent(machine, "--learner-only", "--listen", f"0.0.0.0:{before['address'].rpartition(':')[2]}")
    lan.wait_until_waiting(machine)
    after = start(lan, [machine])[0].ready()
    assert after["address"] != before["address"] == newcomer.ready()["address"]
    assert [after[key] for key in ("agent", "node")] == [before[key] for key in ("agent", "node")]
