"""A real Prometheus with the shipped alert rules monitors embedded agents. `.ci/python --all` installs it."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest
from conftest import QUIET, Program, free_addresses, wait_until

RULES = Path(__file__).parents[3] / "deploy/prometheus/alerts.yml"
SERVICE = """
import leasehold, sys
name, listen, discover, http = sys.argv[1:]
agent = leasehold.Agent(name, listen=listen, discover=discover, expect=3, ttl_max=2)
agent.serve_http(http)
sys.stdin.read()
"""


def start_prometheus(address: str, targets: list[str], folder: Path) -> subprocess.Popen[bytes]:
    settings = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "leasehold", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(settings))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    return subprocess.Popen(["prometheus", *flags], cwd=folder)


def query(address: str, expression: str) -> list[dict[str, str]]:
    """The labels of each series in the result. There is none while Prometheus starts."""
    time.sleep(0.2)  # Keeps a loop of queries from slowing the agents.
    try:
        with urllib.request.urlopen(f"http://{address}/api/v1/query?query={urllib.parse.quote(expression)}") as answer:
            return [series["metric"] for series in json.load(answer)["data"]["result"]]
    except urllib.error.HTTPError as error:
        with error:
            assert error.code == 503, error.read()
    except urllib.error.URLError:
        pass
    return []


@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs the program prometheus")
def test_alert_fires_when_two_of_three_agents_are_killed(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    listens = free_addresses(3)
    targets = free_addresses(3)

    with ExitStack() as processes:
        services = {}
        for name, listen, target in zip("abc", listens, targets, strict=True):
            services[name] = Program("-c", QUIET + SERVICE, name, listen, ",".join(listens), target)
            processes.callback(services[name].kill)
        processes.callback(processes.enter_context(start_prometheus(address, targets, tmp_path)).kill)

        is_healthy = 'sum(leasehold_ready) == 3 unless on () ALERTS{alertname="LeaseholdNoLeader"}'
        leader, *_ = wait_until(lambda: query(address, f"leasehold_leader == 1 and on () ({is_healthy})"))

        # The hardest case: the survivor still calls itself the leader.
        for name in services.keys() - {leader["agent"]}:
            services[name].process.kill()

        wait_until(lambda: query(address, 'ALERTS{alertname="LeaseholdNoLeader", alertstate="firing"}'))
        survivors = wait_until(lambda: query(address, "leasehold_ready == 0"))
        assert [labels["agent"] for labels in survivors] == [leader["agent"]]
