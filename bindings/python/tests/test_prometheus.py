"""A real Prometheus with the shipped alert rules monitors agents. `.ci/python --all` installs it."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import leasehold
import pytest
from conftest import QUIET, Program, command_line, free_addresses, wait_until

ROOT = Path(__file__).parents[3]
RULES = ROOT / "deploy/prometheus/alerts.yml"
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
    return run_prometheus(address, folder)


def run_prometheus(address: str, folder: Path) -> subprocess.Popen[bytes]:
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


@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs the program prometheus")
def test_alerts_name_a_failed_and_an_overdue_job_until_they_are_retired(tmp_path: Path) -> None:
    address, listen, target = free_addresses(3)
    failed, stopped = 'the "monthly" \\bill', "backup"

    def alerts() -> set[tuple[str, str]]:
        firing = query(address, 'ALERTS{alertname=~"LeaseholdJob.*", alertstate="firing"}')
        return {(labels["alertname"], labels["name"]) for labels in firing}

    with ExitStack() as stack:
        agent = stack.enter_context(leasehold.Agent("a", listen=listen, discover=listen, expect=1, ttl_max=2))
        agent.serve_http(target)
        stack.callback(stack.enter_context(start_prometheus(address, [target], tmp_path)).kill)

        # The cluster grants no slot that began before its first grant.
        with agent.lock("probe"):
            daily = time.strftime("%S %M %H * * *", time.gmtime(time.time() + 1))
        agent.lock(failed, cron=daily).acquire().release(3)
        agent.lock("healthy", cron=daily).acquire().release(0)
        agent.lock(stopped, cron="* * * * * *").acquire().release(0)

        wait_until(lambda: len(alerts()) >= 2)
        assert alerts() == {("LeaseholdJobFailed", failed), ("LeaseholdJobOverdue", stopped)}
        listed = subprocess.check_output([command_line(), "jobs", stopped, "--connect", listen], text=True)
        assert "! overdue since" in listed

        for name in (failed, stopped):
            subprocess.run([command_line(), "jobs", "--retire", name, "--connect", listen], check=True)
        wait_until(lambda: not alerts())


@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs the program prometheus")
def test_manual_scrapes_an_agent_with_the_files_of_the_stateful_set(tmp_path: Path) -> None:
    address, listen, http = free_addresses(3)
    port = http.rpartition(":")[2]
    manifest = (ROOT / "deploy/kubernetes/memory/stateful-set.yaml").read_text()
    variables = dict(re.findall(r"name: (LEASEHOLD_\w+_FILE)\n +value: /etc/(.*)", manifest))
    variables |= {"LEASEHOLD_DISCOVER": listen, "LEASEHOLD_EXPECT": "1", "LEASEHOLD_HTTP": f"0.0.0.0:{port}"}
    environment = os.environ | variables

    token = secrets.token_hex(32) + "\n"
    secret = subprocess.check_output([command_line(), "secret"], text=True)
    for name, content in {"leasehold/secret": secret, "leasehold-reader/token": token, "reader-token": token}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    authority = subprocess.check_output([command_line(), "secret", "--authority"], cwd=tmp_path, env=environment)
    (tmp_path / "ca.crt").write_bytes(authority)

    # For the agent, a connection to this address comes from another machine.
    settings = (ROOT / "docs/monitoring.md").read_text().split("```yaml\n")[1].split("```")[0]
    settings = re.sub("dns_sd_configs: .*", f"static_configs: [{{ targets: ['127.0.0.2:{port}'] }}]", settings)
    (tmp_path / "prometheus.yml").write_text("global: { scrape_interval: 5s }\n" + settings)

    with ExitStack() as processes:
        agent = subprocess.Popen([command_line(), "agent"], cwd=tmp_path, env=environment)
        processes.callback(processes.enter_context(agent).kill)
        processes.callback(processes.enter_context(run_prometheus(address, tmp_path)).kill)
        wait_until(lambda: query(address, "leasehold_ready == 1"))
