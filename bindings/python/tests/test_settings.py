"""Flags, variables and Python's keywords accept and refuse the same values."""

from __future__ import annotations

import os
import subprocess
from datetime import timedelta
from pathlib import Path
from typing import Any

import leasehold
import pytest
from conftest import PATIENCE, command_line, connect, free_addresses
from leasehold import Agent

FLAGS = {"allow_clients": "allow-client", "founders": "founder", "quotas": "quota"}

ACCEPTED = [
    ({"profile": "fast-lan", "ttl": "10ms"}, "the shortest is 400ms"),
    ({"profile": "fast_lan", "ttl": "10ms"}, "the shortest is 400ms"),
    ({"profile": "WAN", "ttl": "10ms"}, "the shortest is 6s"),
    ({"ttl": "1h 30m", "ttl_max": "1.5s"}, "the default ttl is 5400s, and the longest is 1.5s"),
    ({"dead_after": "1s", "forget_after": "7s"}, "at most 7s"),
    ({"expect": " 0"}, "0 agents are expected"),
    ({"voters_min": "5", "voters_max": "3"}, "the largest number, which is 3"),
    ({"quotas": "connections=500, leases-per-agent=0"}, "the quota leases_per_agent is 0"),
    ({"founders": "127.0.0.1:1,127.0.0.1:1"}, "127.0.0.1:1 is listed twice"),
    ({"discover": "127.0.0.1:1,,127.0.0.1:2"}, '"" is not an address'),
]
"""The start refuses these agents, and its words show that each value has arrived."""

REFUSED = [
    ({"profile": "lan"}, 'there is no profile "lan"'),
    ({"ttl": "10"}, "has a number with no unit"),
    ({"expect": "-1"}, '"-1" is not a number'),
    ({"quotas": "lease=5"}, 'unknown quota "lease"'),
    ({"allow_clients": " , "}, "it is empty; give a name"),
    ({"data_dir": "'data'"}, "the quotes are a part of it"),
    ({"memory_ttl_max": "1m"}, "this setting is gone"),
]


def refusal_of_python(settings: dict[str, Any]) -> str:
    with pytest.raises(leasehold.Rejected) as refused:
        Agent.from_env(**settings)
    return str(refused.value)


def refusal_of_command(*flags: str) -> str:
    ended = subprocess.run([command_line(), "agent", *flags], capture_output=True, text=True, timeout=PATIENCE)
    assert ended.returncode == 2, ended
    return ended.stderr


@pytest.mark.parametrize(("settings", "words"), ACCEPTED + REFUSED)
def test_all_interfaces_read_a_text_alike(
    settings: dict[str, str], words: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    flags = {FLAGS.get(name, name.replace("_", "-")): text for name, text in settings.items()}
    assert words in refusal_of_python(settings)
    assert words in refusal_of_command(*(f"--{flag}={text}" for flag, text in flags.items()))

    for flag, text in flags.items():
        monkeypatch.setenv(f"LEASEHOLD_{flag.upper().replace('-', '_')}", text)
    assert words in refusal_of_python({})
    assert words in refusal_of_command()
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"ttl": timedelta(hours=1), "ttl_max": 1.1}, "the default ttl is 3600s, and the longest is 1.1s"),
        ({"ttl": -1}, "is negative"),
        ({"quotas": {"connections": 500, "leases": 0}}, "the quota leases is 0"),
        ({"founders": iter(["127.0.0.1:1", "127.0.0.1:1"])}, "127.0.0.1:1 is listed twice"),
        ({"learner_only": "perhaps"}, "`learner_only` can't be used: write true or false"),
    ],
)
def test_values_of_python_become_texts(settings: dict[str, Any], words: str) -> None:
    assert words in refusal_of_python(settings)


def test_allowed_name_with_a_comma_admits_neither_part() -> None:
    with pytest.raises(ValueError, match="has a comma"):
        Agent(allow_clients=["web,backup"])


def test_arguments_admit_less_than_their_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_DANGER_HOLDERS_GONE", "true")
    assert "can't skip the bootstrap wait" in refusal_of_python({})
    assert "can't skip the bootstrap wait" not in refusal_of_python({"danger_holders_gone": False})
    monkeypatch.delenv("LEASEHOLD_DANGER_HOLDERS_GONE")

    (address,) = free_addresses(1)
    secret = leasehold.Secret.generate()
    monkeypatch.setenv("LEASEHOLD_ALLOW_CLIENT", "old")
    with Agent.from_env(founders=address, secret=secret, ttl_max=2, allow_clients=["new"]):
        connect(address, ticket=secret.ticket("new")).close()
        with pytest.raises(leasehold.Error, match="not among the names that are allowed"):
            connect(address, ticket=secret.ticket("old"))
