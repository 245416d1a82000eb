"""`from_env`: the same program on a laptop, in a test, and as the replica of a fleet."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import leasehold
import leasehold.testing
import pytest
from conftest import PATIENCE, free_addresses

PROGRAM = """
import leasehold
with leasehold.from_env() as cluster, cluster.lock("orders") as lease:
    print(lease.token)
"""


def token_of_program() -> int:
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=PATIENCE))


@pytest.fixture
def laptop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("LEASEHOLD_LOCAL", "true")
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))


def test_empty_environment_is_refused_with_the_three_choices() -> None:
    with pytest.raises(leasehold.Rejected, match=r"LEASEHOLD_LOCAL=true.*LEASEHOLD_DISCOVER.*LEASEHOLD_CONNECT"):
        leasehold.from_env()


@pytest.mark.usefixtures("laptop")
def test_setting_of_a_laptop_beside_that_of_a_fleet_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_DISCOVER", free_addresses(1)[0])
    for entry in leasehold.from_env, leasehold.Client.from_env, leasehold.Agent.from_env, leasehold.per_host:
        with pytest.raises(leasehold.Rejected, match="LEASEHOLD_DISCOVER is set, too"):
            entry()


@pytest.mark.usefixtures("laptop")
def test_laptop_refuses_the_ttl_that_a_fleet_would() -> None:
    async def main() -> None:
        async with await leasehold.afrom_env() as cluster, cluster.lock("orders", ttl=10):
            with pytest.raises(leasehold.Rejected, match="LEASEHOLD_TTL_MAX"):
                await cluster.lock("other", ttl=11).aacquire()

    asyncio.run(main())


def test_fixture_hides_the_laptop(laptop: None, leasehold_cluster: leasehold.testing.TestCluster) -> None:
    agent = leasehold_cluster.agent(0)
    with leasehold.from_env() as cluster, cluster.lock("orders") as lease:
        assert agent.lock("orders").locked()
    assert token_of_program() > lease.token


@pytest.mark.parametrize(("ttl_max", "longest"), [(None, 10), (60, 60)])
def test_test_cluster_refuses_the_ttl_that_a_fleet_would(ttl_max: int | None, longest: int) -> None:
    with leasehold.testing.TestCluster(1, ttl_max=ttl_max) as cluster, cluster.agent(0).lock("a", ttl=longest):
        with pytest.raises(leasehold.Rejected, match="too long"):
            cluster.agent(0).lock("b", ttl=longest + 1).acquire()


@pytest.mark.parametrize("spelling", ["DISCOVER", "FOUNDER"])
def test_replica_is_a_member_of_its_fleet(spelling: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    variables = {spelling: free_addresses(1)[0], "DATA_DIR": str(tmp_path / "data"), "DANGER_HOLDERS_GONE": "true"}
    for name, value in (variables | ({"EXPECT": "1"} if spelling == "DISCOVER" else {})).items():
        monkeypatch.setenv(f"LEASEHOLD_{name}", value)

    assert token_of_program() < token_of_program()
