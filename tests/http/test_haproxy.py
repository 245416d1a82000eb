"""HAProxy checks an agent with the line of the manual."""

import re
from pathlib import Path

from conftest import tool
from http_agent import HttpAgent
from loopback_cluster import free_addresses
from processes import Process, wait_for


def test_default_probe_finds_a_ready_agent(agent: HttpAgent, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    (probe,) = re.findall("`(option httpchk.*?)`", (Path(__file__).parents[2] / "docs/monitoring.md").read_text())
    (tmp_path / "haproxy.cfg").write_text(f"""
listen agents
    mode http
    bind {address}
    log stdout format raw daemon
    option log-health-checks
    {probe}
    server agent {agent.address} check
""")

    server = Process(agent.cluster.stack, tmp_path / "haproxy", tool("haproxy"), "-f", tmp_path / "haproxy.cfg")
    result = wait_for("a probe", lambda: re.search("Health check .*", server.stdout.read_text()))
    assert "succeeded" in result[0] and "code: 200" in result[0], result[0]
