"""The replicas of deploy/compose.yaml increment a fenced counter, under random faults.

The test does only what an orchestrator does: it starts and stops containers. It gives the cluster no command. The
counter is on a second network, so a replica that is cut off from the others can still write.
"""

import json
import os
import random
import shutil
import threading
import time
from collections import Counter
from pathlib import Path

import pytest
from fenced_counter import FencedCounter
from support import PROFILE, copy_program, docker, inspect, run, wait_for, wait_for_cluster

SECONDS = int(os.environ.get("LEASEHOLD_FAULT_SECONDS", "600"))
SEED = int(os.environ.get("LEASEHOLD_SEED", random.randrange(1_000_000)))
# Short, for more faults in the same time.
TTL_S = 10 if PROFILE == "wan" else 5
EXPECT = 3
REPLICAS_MAX = 7
# The name of the service would also lead to the addresses on the counter's network.
ALIAS = "agents"


class Fleet:
    def __init__(self, project, counter):
        self.project, self.counter = project, counter
        self.network = f"{project.folder.name}_default"
        self.random = random.Random(SEED)
        self.count = EXPECT
        # The container, the start and the end of each pause.
        self.pauses = []

    def scale(self, count, *options):
        self.count = count
        self.project.scale(count, *options)

    def restore(self):
        """After a crash, a new cluster needs enough replicas."""
        self.scale(max(self.count, EXPECT))

    def victims(self, count):
        """The last writer, which probably holds the lease, and random others."""
        containers, writer = self.project.containers(), self.counter.writes()[-1].writer
        self.random.shuffle(containers)
        return sorted(containers, key=lambda container: container != writer)[:count]

    def some(self):
        return self.victims(self.random.choice([1, self.random.randint(1, self.count)]))

    def outlast(self, victims):
        """Lets a fault last. If it has hit one of several voters, the others must go on meanwhile."""
        token, duration = self.counter.largest_token, self.random.uniform(0.2, 3) * TTL_S
        if len(victims) == 1 and self.count >= EXPECT:
            wait_for("a write during the fault", lambda: self.counter.writers_after(token) - set(victims))
        else:
            time.sleep(duration)

    def recover(self):
        """Waits until all replicas are one cluster, and each has written. Returns the id of the cluster."""
        containers, token = self.project.containers(), self.counter.largest_token
        assert len(containers) == self.count, "an agent has exited"
        wait_for(f"writes of {containers}", lambda: self.counter.writers_after(token) >= set(containers))
        return wait_for_cluster(containers)

    def scale_up(self):
        self.scale(self.random.randint(min(self.count + 1, REPLICAS_MAX), REPLICAS_MAX))

    def scale_down(self):
        self.scale(self.random.randint(1, max(self.count - 1, 1)))

    def replace_in_turn(self):
        for container in self.project.containers():
            self.project.scale(self.count + 1)
            wait_for_cluster(self.project.containers())
            docker("stop", container)
            assert inspect(container)["State"]["ExitCode"] == 0
            docker("rm", container)

    def replace_at_once(self):
        self.scale(max(self.count, EXPECT), "--force-recreate")

    def kill_and_restart(self):
        victims = self.some()
        docker("kill", *victims)
        self.outlast(victims)
        self.restore()

    def kill_and_replace(self):
        docker("rm", "--force", *self.some())
        self.restore()

    def kill_majority(self):
        docker("rm", "--force", *self.victims(max(self.count - 1, 1)))
        self.restore()

    def kill_all(self):
        docker("rm", "--force", *self.project.containers())
        self.restore()

    def pause(self):
        victims, start = self.some(), time.monotonic()
        docker("pause", *victims)
        self.outlast(victims)
        docker("unpause", *victims)
        self.pauses += [(victim, start, time.monotonic()) for victim in victims]

    def disconnect(self):
        """The victims vanish from DNS, too, and may come back with other addresses."""
        victims = self.some()
        for victim in victims:
            docker("network", "disconnect", self.network, victim)
        self.outlast(victims)
        for victim in victims:
            docker("network", "connect", "--alias", ALIAS, self.network, victim)

    def drop_packets(self):
        """DNS still lists the victims."""

        def firewall(action):
            for victim in map(inspect, victims):
                address = victim["NetworkSettings"]["Networks"][self.network]["IPAddress"]
                iptables = ["nsenter", "--net", "--target", victim["State"]["Pid"], "iptables", action]
                run(*iptables, "INPUT", "--destination", address, "--jump", "DROP")
                run(*iptables, "OUTPUT", "--source", address, "--jump", "DROP")

        victims = self.some()
        firewall("--append")
        self.outlast(victims)
        firewall("--delete")


# These use only SIGTERM, and leave a replica at all times.
ORDERLY = [Fleet.scale_up, Fleet.scale_down, Fleet.replace_in_turn]
FAULTS = [
    *ORDERLY, Fleet.replace_at_once, Fleet.kill_and_restart, Fleet.kill_and_replace, Fleet.kill_majority,
    Fleet.kill_all, Fleet.pause, Fleet.disconnect, Fleet.drop_packets,
]  # fmt: skip


@pytest.fixture
def counter(network):
    """The counter, at this machine's address on a network of its own."""
    gateway = json.loads(docker("network", "inspect", network.name))[0]["IPAM"]["Config"][0]["Gateway"]
    with FencedCounter(gateway) as counter:
        threading.Thread(target=counter.serve_forever, daemon=True).start()
        yield counter
        counter.shutdown()


@pytest.fixture
def fleet(network, counter, project, tmp_path):
    project.shell('"$SOURCE"/deploy/prepare')
    root, logs = project.folder / "image/root", tmp_path / "logs"
    copy_program("/bin/bash", root)
    copy_program("/bin/sleep", root)
    shutil.copy(Path(__file__).with_name("replica.sh"), root)
    logs.mkdir()
    os.chown(logs, 65532, 65532)
    service = {
        "entrypoint": ["/replica.sh"],
        # A restart would hide that an agent has exited.
        "restart": "no",
        "healthcheck": {"disable": True},
        "environment": {
            "COUNTER": "{}/{}".format(*counter.server_address),
            "LEASEHOLD_DISCOVER": f"{ALIAS}:7100",
            "LEASEHOLD_PROFILE": PROFILE,
            "LEASEHOLD_TTL_MAX": f"{TTL_S}s",
        },
        "volumes": [f"{logs}:/logs"],
        "networks": {"default": {"aliases": [ALIAS]}, "storage": {}},
        "dns": ["127.0.0.1"],
    }
    networks = {"default": {"internal": True}, "storage": {"external": True, "name": network.name}}
    override = {"services": {"leasehold": service}, "networks": networks}
    (project.folder / "compose.override.yaml").write_text(json.dumps(override))
    print(f"\nLEASEHOLD_SEED={SEED}, logs in {logs}")
    return Fleet(project, counter)


def check_history(counter, pauses):
    writes = counter.writes()
    for expected, write in enumerate(writes, start=1):
        assert write.value == expected, f"a write was lost or doubled: {write} is number {expected}"
    holders = {}
    for request in list(counter.requests):
        assert holders.setdefault(request.token, request.writer) == request.writer, f"a shared token: {request}"
        # `run` ends a writer before its lease expires. So only a paused one ever needs the fence.
        was_paused = any(
            writer == request.writer and start <= request.time <= end + TTL_S for writer, start, end in pauses
        )
        assert request.is_accepted or was_paused, f"two holders at once, or a token that went back: {request}"


def test_no_write_is_lost_or_doubled_and_the_cluster_recovers_by_itself(fleet):
    fleet.restore()
    cluster, start = fleet.recover(), time.monotonic()
    clusters, done, remaining = {cluster}, Counter(), []
    while time.monotonic() - start < SECONDS:
        # Each fault occurs once before any is repeated.
        remaining = remaining or fleet.random.sample(FAULTS, len(FAULTS))
        fault = remaining.pop()
        done[fault.__name__] += 1
        print(f"{time.strftime('%X', time.gmtime())} {fault.__name__}: {fleet.project.containers()}", flush=True)
        fault(fleet)
        previous, cluster = cluster, fleet.recover()
        clusters.add(cluster)
        assert fault not in ORDERLY or cluster == previous, f"{fault.__name__} has led to a new cluster"
        check_history(fleet.counter, fleet.pauses)
    requests = list(fleet.counter.requests)
    refused, leases = sum(not request.is_accepted for request in requests), {request.token for request in requests}
    print(f"{len(fleet.counter.writes())} writes, {len(leases)} leases, {refused} refused, {len(clusters)} clusters")
    print(dict(done))
