"""Machines that boot before their router, from one image, or with the directory of another cluster."""

import json
import shutil

import pytest
from machines import Lan, Machine
from processes import Process


def start(lan: Lan, machine: Machine, directory: int | str, *flags: str) -> Process:
    return lan.agent(machine, "--data-dir", lan.folder / f"data-{directory}", *flags)


def start_all(lan: Lan, machines: list[Machine]) -> list[Process]:
    return [start(lan, machine, index) for index, machine in enumerate(machines)]


def test_same_members_go_on_when_their_addresses_come_late(lan: Lan) -> None:
    machines = lan.machines(3)
    agents = start_all(lan, machines)
    before = lan.form(machines[0], agents)
    lan.wait_for_voters(machines[0], machines)
    for agent in agents:
        agent.kill()
    for machine in machines:
        machine.ip("address flush dev eth0")
    agents = start_all(lan, machines)
    for agent, machine in zip(agents, machines, strict=True):
        agent.wait_for_log("waiting for other members")
        machine.move(machine.address)
    assert [agent.ready()["node"] for agent in agents] == [agent["node"] for agent in before]


def test_directory_of_a_trial_is_never_ready_in_its_old_cluster(lan: Lan) -> None:
    laptop, server = lan.machines(2)
    trial = start(lan, laptop, "trial")
    lan.form(laptop, [trial])
    trial.stop()
    (real,) = lan.form(server, [start(lan, server, "real")])
    assert start(lan, laptop, "trial").ready()["cluster"] == real["cluster"]


def test_lost_majority_joins_the_recovered_cluster(lan: Lan) -> None:
    machines = lan.machines(3)
    agents = start_all(lan, machines)
    old = lan.form(machines[0], agents)[0]["cluster"]
    lan.wait_for_voters(machines[0], machines)
    for agent in agents:
        agent.kill()
    flags = ["--data-dir", lan.folder / "data-0", "--holders-gone", "--yes", "--cluster", old, "--json"]
    recovered = json.loads(lan.output(machines[0], "disaster-recovery", "recover", *flags))["cluster"]
    agents = start_all(lan, machines)
    assert "starting" not in lan.output(machines[0], "status", "--lan", "--wait", "60s")
    assert {agent.ready()["cluster"] for agent in agents} == {recovered}
    assert list((lan.folder / "data-1").glob("before-member-*"))


@pytest.mark.parametrize("is_member", [False, True], ids=["before init", "of a member"])
def test_machines_from_one_image_all_join_and_keep_their_new_names(lan: Lan, is_member: bool) -> None:
    machines = lan.machines(3)
    original = start(lan, machines[0], 0)
    lan.wait_until_waiting(machines[0])
    if is_member:
        lan.form(machines[0], [original])
    original.stop()
    for copy in (1, 2):
        shutil.copytree(lan.folder / "data-0", lan.folder / f"data-{copy}")
    agents = start_all(lan, machines)
    members = [agent.ready() for agent in agents] if is_member else lan.form(machines[0], agents)
    assert len({member["agent"] for member in members}) == 3
    lan.wait_for_voters(machines[0], machines)
    agents[2].stop()
    assert start(lan, machines[2], 2).ready()["agent"] == members[2]["agent"]


def test_name_that_the_user_gave_stays_in_a_copy(lan: Lan) -> None:
    (machine,) = lan.machines(1)
    original = start(lan, machine, "original", "--name", "kitchen")
    lan.wait_until_waiting(machine)
    original.stop()
    shutil.copytree(lan.folder / "data-original", lan.folder / "data-copy")
    assert lan.form(machine, [start(lan, machine, "copy")])[0]["agent"] == "kitchen"
