"""Hosts with a name server, slow name lookups, a log that nobody reads, or too little CPU time."""

import os
import signal
import socket
import time
from contextlib import suppress

import pytest
from cluster import AGENTS, OUTSIDE, PORT, Cluster
from processes import repeat
from progress import Programs

LOOKUP_SECONDS = 5


def replace_in_etc(cluster: Cluster, files: dict[str, str]) -> None:
    """Later processes see these texts in place of the files of `/etc`."""
    for name, text in files.items():
        (cluster.folder / name).write_text(text)
    mounts = "".join(f"mount --bind '{cluster.folder / name}' /etc/{name} && " for name in files)
    cluster.wrapper = ["unshare", "--mount", "sh", "-c", mounts + 'RESOLV_MULTI=on exec "$@"', "sh"]


def use_slow_name(cluster: Cluster) -> None:
    """Later processes find the agents by a name. They ask a silent name server, and then the hosts file."""
    files = {
        "resolv.conf": f"nameserver 127.0.0.1\noptions timeout:{LOOKUP_SECONDS} attempts:1\n",
        "nsswitch.conf": "hosts: dns files\n",
        "hosts": "".join(f"{cluster.network.hosts[index].address} agents.test\n" for index in AGENTS),
    }
    replace_in_etc(cluster, files)
    for host in cluster.network.hosts:
        cluster.stack.enter_context(host.socket(socket.SOCK_DGRAM)).bind(("127.0.0.1", 53))
    cluster.discover = f"agents.test:{PORT}"

    begin = time.monotonic()
    assert cluster.spawn(OUTSIDE, "lookup", "getent", "ahostsv4", "agents.test").process.wait() == 0
    assert time.monotonic() - begin >= LOOKUP_SECONDS - 0.1


def test_agents_find_each_other_through_a_name_server(new_cluster: Cluster) -> None:
    """With a search path as in Kubernetes. glibc and musl each have their own resolver."""
    cluster = new_cluster
    hosts = cluster.network.hosts
    records = [f"--host-record=agents.svc.test,{hosts[index].address}" for index in AGENTS]
    flags = ["--no-daemon", "--conf-file=", "--no-resolv", "--no-hosts", "--local=/#/"]
    cluster.spawn(OUTSIDE, "dns", "dnsmasq", *flags, *records).wait_for_log("started")

    settings = f"nameserver {hosts[OUTSIDE].address}\nsearch default.svc.test svc.test\noptions ndots:5\n"
    replace_in_etc(cluster, {"resolv.conf": settings})
    cluster.discover = f"agents:{PORT}"

    cluster.start()
    assert len({cluster.status(index)["cluster"] for index in AGENTS}) == 1
    assert cluster.run(OUTSIDE, "job").wait_for_output("\n").strip().isdigit()


def test_lookups_are_slow_from_the_first_start(new_cluster: Cluster) -> None:
    use_slow_name(new_cluster)
    new_cluster.start()
    Programs(new_cluster).check(5)


def test_leader_restarts_while_lookups_are_slow(cluster: Cluster) -> None:
    leader, *followers = cluster.roles()
    use_slow_name(cluster)
    programs = Programs(cluster, followers)
    cluster.agents.pop(leader).kill()
    cluster.start()
    programs.check(5)


def test_leader_dies_while_nobody_reads_the_logs(new_cluster: Cluster) -> None:
    cluster = new_cluster
    for index in AGENTS:
        reader, writer = os.pipe()
        for end in (reader, writer):
            cluster.stack.callback(os.close, end)
        os.set_blocking(writer, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writer, b"\n")
        os.set_blocking(writer, True)
        cluster.spawn_agent(index, pipe=writer)
    cluster.start()
    leader, *followers = cluster.roles()
    programs = Programs(cluster, followers)
    cluster.agents[leader].kill()
    programs.check(5)
    for index in followers:
        cluster.agents[index].stop()


@pytest.mark.parametrize("throttled", ["leader", "all"])
def test_agents_get_a_tenth_of_the_time(cluster: Cluster, throttled: str) -> None:
    """As under a CPU quota, an agent runs for a moment, and then not at all for the rest of the period."""
    programs = Programs(cluster)
    for index in AGENTS if throttled == "all" else [cluster.leader()]:

        def throttle(index: int = index) -> None:
            for sent, seconds in [(signal.SIGSTOP, 0.27), (signal.SIGCONT, 0.03)]:
                cluster.agents[index].process.send_signal(sent)
                time.sleep(seconds)

        repeat(cluster.stack, throttle)
    programs.check(10)
