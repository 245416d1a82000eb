"""One secret instead of certificates, and tickets for clients."""

from __future__ import annotations

import pickle
import subprocess
import traceback
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path

import leasehold
import pytest
from conftest import Program, command_line, connect, free_addresses
from leasehold import Agent, Rejected, Secret, Ticket, Tls


def test_secret_and_tickets_protect_a_cluster(tmp_path: Path) -> None:
    (address,), file = free_addresses(1), tmp_path / "secret"
    file.write_bytes(subprocess.check_output([command_line(), "secret"]))
    secret = Secret.from_file(file)
    assert secret.reveal() == file.read_text().strip()
    settings = {"listen": address, "founders": address, "data_dir": tmp_path / "data", "danger_holders_gone": True}
    with Agent("a", **settings, secret_file=file) as agent:
        copy = pickle.loads(pickle.dumps(secret))
        for given in ({"secret": secret.reveal()}, {"secret": copy}, {"secret_file": file}):
            with connect(address, **given) as client, client.lock("x"):
                assert agent.holder("x").agent == client.name
        with pytest.raises(leasehold.NothingHappened):
            leasehold.connect(address, secret=Secret.generate(), connect_within=1)

        ticket = secret.ticket("backup", agents=address, valid_for=timedelta(days=2))
        assert (ticket.name, ticket.role, ticket.agents) == ("backup", "client", [address])
        assert round((ticket.expires - datetime.now(timezone.utc)) / timedelta(days=1)) == 2
        (tmp_path / "ticket").write_text(ticket.reveal() + "\n")
        for given in ({"ticket": ticket.reveal()}, {"ticket_file": tmp_path / "ticket"}):
            with connect((), **given) as client, client.lock("x"):
                assert agent.holder("x").agent == "backup"
        from_file = leasehold.Ticket.from_file(tmp_path / "ticket")
        (tmp_path / "ticket").write_text(secret.ticket("renewed", agents=address).reveal())
        with connect((), ticket=from_file) as client:
            assert client.name == "renewed"
        with connect(address, ticket=secret.ticket("dashboard", role="reader")) as reader:
            assert reader.holder("x") is None
            with pytest.raises(Rejected, match="reader"):
                reader.lock("x").acquire()


def test_no_repr_and_no_error_has_a_secret(tmp_path: Path) -> None:
    (address,), secret = free_addresses(1), Secret.generate()
    ticket = secret.ticket("backup", agents=address)
    text, ticket_text, password = secret.reveal(), ticket.reveal(), "correct horse battery staple"
    mistakes = [
        lambda: Secret(password),
        lambda: Secret(""),
        lambda: Secret(text[:-1]),
        lambda: Secret(text.encode()),
        lambda: Secret(ticket_text),
        lambda: Ticket(text),
        lambda: Ticket(ticket_text[:-9]),
        lambda: Ticket.from_file(tmp_path / "missing"),
        lambda: secret.ticket("a", role="member"),
        lambda: Agent(text, discover=address),
        lambda: Agent(discover=address, secret=""),
        lambda: Agent(discover=address, secret_file=text),
        lambda: Agent(discover=address, secret=text, secret_file=tmp_path),
        lambda: Agent(discover="no address", secret=text),
        lambda: Agent.from_env(secrett=text),
        lambda: leasehold.connect(ticket_text),
        lambda: leasehold.connect(ticket_file=ticket_text),
        lambda: leasehold.connect(ticket=ticket_text, secret=text),
        lambda: leasehold.connect(ticket=ticket_text, connect_within=0.01),
    ]
    shown = [repr(secret), str(secret), repr(ticket), str(ticket), repr(Tls(b"ca", b"certificate", password.encode()))]
    for mistake in mistakes:
        with pytest.raises((leasehold.NothingHappened, TypeError)) as refused:
            mistake()
        shown += [repr(refused.value), *traceback.format_exception(refused.value)]
    for private in (text[-30:-10], ticket_text[-30:-10], password):
        assert not [line for line in shown if private in line]


def test_forked_children_generate_different_secrets(run: Callable[[str], Program]) -> None:
    program = run("""
        leasehold.Secret.generate()
        for _ in range(2):
            if os.fork() == 0:
                print(leasehold.Secret.generate().reveal(), flush=True)
                os._exit(0)
            os.wait()
    """)
    assert program.line() != program.line()
