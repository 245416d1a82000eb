"""TLS between agents and clients, with certificates from the program `leasehold`."""

from __future__ import annotations

import subprocess
from pathlib import Path

import leasehold
import pytest
from conftest import command_line, connect, free_addresses, with_short_timeout
from leasehold import Tls


def test_certificates_protect_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for command in ("init", "issue a", "issue backup --role client"):
        subprocess.run(
            [command_line(), "certs", *command.split(), "--dir", tmp_path], check=True, capture_output=True
        )
    member, client = (
        Tls(tmp_path / "ca.crt", tmp_path / f"{name}.crt", tmp_path / f"{name}.key")
        for name in ("a", "backup")
    )
    (address,) = free_addresses(1)
    settings = {"listen": address, "founders": address, "data_dir": tmp_path / "data", "danger_holders_gone": True}
    with leasehold.Agent("a", **settings, tls=member, allow_clients={"web": 1, "backup": 2}) as agent:
        with connect(address, tls=client) as connected, connected.lock("orders.db") as lease:
            assert connected.name == "backup"
            holder = agent.holder("orders.db")
            assert holder is not None and holder.token == lease.token
        texts = Tls(*(Path(path).read_bytes() for path in (client.ca, client.certificate, client.key)))
        strings = Tls(texts.ca.decode(), texts.certificate.decode(), texts.key.decode())
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.chdir(tmp_path)
        relative = Tls("ca.crt", "backup.crt", "backup.key")
        monkeypatch.chdir("/")
        for tls in (texts, strings, relative, Tls("~/ca.crt", Path("~/backup.crt"), "~/backup.key")):
            with connect(address, tls=tls) as connected:
                assert connected.name == "backup"
        with pytest.raises(TypeError, match="both paths and contents"):
            connect(address, tls=Tls(client.ca, texts.certificate, texts.key))

        def refusal_without_tls(timeout: float) -> str:
            with pytest.raises(leasehold.NothingHappened) as refused:
                leasehold.connect(address, connect_within=timeout)
            if "TLS" not in str(refused.value):
                raise refused.value
            return str(refused.value)

        assert address in with_short_timeout(refusal_without_tls)
    with pytest.raises(leasehold.Rejected, match="certificate"):
        leasehold.Agent("b", **settings, tls=member)


@pytest.mark.parametrize("names", [[], (), ""])
def test_empty_list_of_members_is_refused(names: list[str]) -> None:
    with pytest.raises(leasehold.Rejected, match="(?s)allow_members.* is empty"):
        leasehold.Agent(discover=free_addresses(1), secret=leasehold.Secret.generate(), allow_members=names)
