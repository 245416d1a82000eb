"""Leases that end with their process, in containers with their own PID namespaces that share a folder.

The containers mount this machine's Python, which must have the package. No ttl passes, so only a will frees a name.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import Network, docker, inspect, run, unique_name, wait_for

HOLDER = """
import leasehold, os, sys, time
with leasehold.Client.from_env(connect_within=120).lock(sys.argv[1], ttl=3600, ends_with_process=True):
    print("holding as process", os.getpid(), flush=True)
    while not os.path.exists("/tmp/grow"):
        time.sleep(0.05)
    memory = []
    while True:
        memory.append(b"x" * 2**24)
"""


class Machine:
    """An agent in a container, and holders in others."""

    def __init__(self, network: Network, image: str, volume: str) -> None:
        self.network = network
        self.image = image
        self.shared = [f"--volume={volume}:/wills", "--env=LEASEHOLD_WILL_DIR=/wills"]
        secret = run(os.environ["LEASEHOLD_PROGRAM"], "secret")
        self.options = ["--user=0", f"--env=LEASEHOLD_SECRET={secret}", "--env=LEASEHOLD_CONNECT=agent:7100"]

        settings = ["--founder=agent:7100", "--advertise=agent:7100", "--listen=0.0.0.0:7100"]
        settings += ["--data-dir=/data", "--danger-holders-gone"]
        self.agent = network.start("agent", *self.options, *self.shared, image, "agent", *settings)

    def hold(self, name: str, *options: str) -> str:
        folders = {"/usr", "/lib", "/lib64", sys.prefix, sys.base_prefix}
        python = [f"--volume={folder}:{folder}:ro" for folder in folders if Path(folder).exists()]
        python += ["--tmpfs=/tmp", f"--entrypoint={sys.executable}", self.image, "-c", HOLDER, name]
        holder = self.network.start(name, *self.options, *options, *python)
        wait_for("the grant", lambda: "holding as process 1" in docker("logs", holder))
        return holder

    def is_held(self, name: str) -> bool:
        return f'"{name}"' in docker("exec", self.agent, "leasehold", "leases", "--json")

    def wait_until_free(self, name: str) -> None:
        wait_for(f"the end of {name}", lambda: not self.is_held(name))

    def kill_a_witness(self) -> None:
        """Returns when the agent has looked at all wills."""
        docker("kill", self.hold("witness", *self.shared))
        self.wait_until_free("witness")


@pytest.fixture(scope="module")
def volume() -> Iterator[str]:
    name = docker("volume", "create", unique_name())
    yield name
    docker("volume", "rm", name)


@pytest.fixture
def machine(network: Network, image: str, volume: str) -> Machine:
    return Machine(network, image, volume)


def test_kill_for_memory_frees_the_name_and_a_pause_does_not(machine: Machine) -> None:
    paused = machine.hold("paused", *machine.shared)
    docker("pause", paused)
    growing = machine.hold("growing", *machine.shared, "--memory=128m", "--memory-swap=128m")
    assert machine.is_held("growing")

    docker("exec", growing, "/usr/bin/touch", "/tmp/grow", check=False)
    assert docker("wait", growing) == "137"
    wait_for("Docker's report of the kill", lambda: inspect(growing)["State"]["OOMKilled"])
    machine.wait_until_free("growing")
    assert machine.is_held("paused")


def test_folder_in_the_overlay_of_a_container_gets_a_warning_and_no_will(machine: Machine) -> None:
    holder = machine.hold("overlay", "--env=LEASEHOLD_WILL_DIR=/own-wills")

    def log() -> str:
        return subprocess.run(["docker", "logs", holder], capture_output=True, text=True).stderr

    wait_for("the warning", lambda: "its leases last for their ttl" in log())
    docker("kill", holder)
    machine.kill_a_witness()
    assert machine.is_held("overlay")
