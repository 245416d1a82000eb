"""Addresses, paths, durations and names, as people write them."""

from __future__ import annotations

import math
import os
from datetime import timedelta
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, Agents, connect, free_addresses, with_short_timeout
from leasehold import Client


def test_addresses_can_have_spaces(agents: Agents) -> None:
    (silent,), live = free_addresses(1), agents.addresses[0]
    for addresses in (
        f"{silent}, {live}".split(","),
        [f"{silent} , {live},"],
        f"{silent} {live}",
        f"\ufeff{live}\r\n{silent}\r\n",
    ):
        with connect(addresses) as client:
            assert [member.address for member in client.members()] == [live]
    with pytest.raises(leasehold.Rejected):
        connect(" , ")


def test_duration_as_on_the_command_line_is_explained(client: Client, name: str) -> None:
    with pytest.raises(TypeError, match="'10s' is a string; give a number of seconds"):
        client.lock(name, ttl="10s")


def test_agent_takes_settings_as_people_write_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (address,) = free_addresses(1)
    with leasehold.Agent(
        "a",
        listen=f" {address}\n",
        advertise=f"{address} ",
        founders=[f" {address}"],
        join="",
        data_dir=Path("~/data"),
        ttl=timedelta(minutes=5),
        danger_holders_gone=True,
        start_within=math.inf,
    ) as agent:
        agent.ready(timedelta.max)
        assert [member.address for member in agent.members()] == [address]
        with leasehold.connect(address, connect_within=math.inf), agent.lock("x") as lease:
            assert lease.ttl == 300
    assert os.listdir(tmp_path) == ["home"] and os.listdir(tmp_path / "home/data")


@pytest.mark.parametrize("written", ["~/data", "$HOME/data", "${HOME}/data\n"])
@pytest.mark.parametrize("is_keyword", [True, False])
def test_data_directory_is_expanded_as_in_the_cli_and_closed_in_a_child(written, is_keyword, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("LEASEHOLD_DATA_DIR", "" if is_keyword else written)
    (address,) = free_addresses(1)
    settings = {"data_dir": written} if is_keyword else {}
    with leasehold.Agent.from_env(listen=address, founders=[address], **settings):
        if (child := os.fork()) == 0:
            os._exit(any(tmp_path in file.resolve().parents for file in Path("/proc/self/fd").iterdir()))
        assert os.waitpid(child, 0)[1] == 0
    assert os.listdir(tmp_path) == ["home"] and os.listdir(tmp_path / "home/data")


def test_fence_takes_paths_as_people_write_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class BytesPath:
        def __fspath__(self) -> bytes:
            return b"~/fence"

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    leasehold.Fence("~/fence").admit(7)
    assert [leasehold.Fence(path).largest for path in (tmp_path / "fence", "fence", BytesPath())] == [7] * 3
    # A fence in a folder with the name `~` must not forget its token.
    (tmp_path / "~").mkdir()
    leasehold.Fence("./~/fence").admit(9)
    assert leasehold.Fence("~/fence").largest == 9
    assert "'~/fence' exists in the working directory" in caplog.text


def test_variable_in_the_path_of_a_fence_is_expanded_or_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("F", raising=False)
    for written in ("$F", tmp_path / "${F}"):
        with pytest.raises(leasehold.Rejected, match="F is not set"):
            leasehold.Fence(written)
    assert os.listdir(tmp_path) == []

    monkeypatch.setenv("F", str(tmp_path / "fence"))
    leasehold.Fence("$F").admit(7)
    assert leasehold.Fence("fence").largest == 7

    # A fence that has this very name must not forget its token.
    (tmp_path / "fence").rename("$F")
    assert leasehold.Fence("$F").largest == 7


def test_durations_can_be_timedeltas(client: Client, other: Client, name: str) -> None:
    hour = timedelta(hours=1)
    job = client.lock(
        name, ttl=timedelta(seconds=LONG), blocking_timeout=hour, lock_delay=hour, cron="@yearly"
    )
    with job as lease:
        assert lease.ttl == LONG and not lease.lost.wait(timedelta(milliseconds=1))
    with pytest.raises(leasehold.AlreadyRan), job:
        pass
    with client.lock(f"{name}/held", ttl=LONG):
        lock = other.lock(f"{name}/held")
        assert (
            with_short_timeout(lambda limit: lock.acquire(blocking_timeout=timedelta(seconds=limit))) is None
        )


@pytest.mark.parametrize(
    ("pattern", "cause"),
    [
        ("{} ", "ends with a space"),
        (" {}", "begins or ends with a space"),
        ("{}\xa0", "U+00A0"),
        ("\ufeff{}", "U+FEFF"),
        ("{}\u200b", "U+200B"),
        ("{}\u3164", "U+3164"),
        ("{}cafe\u0301", "decomposed"),
    ],
    ids=range(7),
)
def test_look_alike_name_is_another_name_with_a_warning(
    client: Client, name: str, caplog: pytest.LogCaptureFixture, pattern: str, cause: str
) -> None:
    odd = pattern.format(name)
    with client.lock(name), client.lock(f"{name}caf\xe9"), client.lock(odd, blocking=False) as lease:
        assert lease.name == odd and client.holder(odd).token == lease.token
    (warning,) = (record.message for record in caplog.records if "the same" in record.message)
    assert cause in warning and ascii(odd) in warning


def test_names_are_checked_wherever_they_are_used(
    agents: Agents, client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    for plain in ("nightly backup", "caf\xe9/\u6ce8\u6587", "\ud55c\uae00"):
        client.lock(plain)
    client.leases("nightly ")
    assert "look the same" not in caplog.text
    calls = [client.holder, client.inspect, client.watch, client.election, client.leases]
    calls += [lambda odd: client.revoke(odd, "why"), lambda odd: connect(agents.addresses, name=odd).close()]
    for number, call in enumerate(calls):
        call(odd := f" {name}/{number}")
        assert ascii(odd) in caplog.text


@pytest.mark.parametrize("wrong", [7, b"orders", Path("orders"), None])
def test_name_of_the_wrong_type_is_a_plain_type_error(agents: Agents, client: Client, wrong: object) -> None:
    calls = [client.lock, client.lock_all, client.lock_any, client.election, client.holder, client.watch]
    calls += [lambda name: client.lock_all(["a", name]), lambda name: client.shards(name, 1)]
    if wrong is not None:
        calls += [
            leasehold.Agent,
            lambda name: leasehold.Agent(cluster_name=name),
            lambda name: connect(agents.addresses, name=name),
            lambda name: connect(agents.addresses, cluster_name=name),
            lambda name: client.lock("a", program=name),
        ]

    for call in calls:
        with pytest.raises(TypeError, match=f" is a str, not {type(wrong).__name__}") as refused:
            call(wrong)
        assert refused.value.__cause__ is None


def test_former_limit_is_refused_and_names_its_successor() -> None:
    with pytest.raises(leasehold.Rejected, match="give its value to `ttl_max`"):
        leasehold.Agent("a", listen="127.0.0.1:1", founders="127.0.0.1:1", memory_ttl_max=60)
