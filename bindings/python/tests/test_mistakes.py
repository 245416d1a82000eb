"""The whole text of likely mistakes. Each names the settings that its caller has."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import leasehold
import pytest
from conftest import PATIENCE, free_addresses


def message(call: Callable[[], object]) -> str:
    with pytest.raises((leasehold.Error, TimeoutError)) as raised:
        call()
    return str(raised.value)


def test_agent_without_settings_names_arguments_or_variables() -> None:
    text = (
        "2 settings are wrong\n"
        "  no address to listen on\n"
        "  the agent has no way to find its cluster\n"
        "  it has nothing to discover, and neither founders nor members to join\n"
        "help: give one as host:port ({}); give all agents a DNS name or addresses that list them ({}), "
        "or the same founders ({})"
    )
    assert message(leasehold.Agent) == text.format("listen=", "discover=", "founders=")
    assert message(leasehold.Agent.from_env) == text.format(
        "LEASEHOLD_LISTEN", "LEASEHOLD_DISCOVER", "LEASEHOLD_FOUNDER"
    )


def test_client_without_the_secret_names_what_its_constructor_reads() -> None:
    [address] = free_addresses(1)
    text = (
        f"can't connect to {address}: the agent there rejected the connection (TLS)\n"
        "  it speaks TLS, and this side does not\n"
        "help: give this client the cluster's secret ({}), a ticket ({}), or certificates ({})"
    )
    agent = leasehold.Agent(discover=address, secret=leasehold.Secret.generate())
    try:
        assert message(lambda: leasehold.connect(address, connect_within=PATIENCE)) == text.format(
            "secret= or secret_file=", "ticket= or ticket_file=", "tls="
        )
        assert message(lambda: leasehold.Client.from_env(address, connect_within=PATIENCE)) == text.format(
            "LEASEHOLD_SECRET",
            "LEASEHOLD_TICKET",
            "LEASEHOLD_TLS_CA, LEASEHOLD_TLS_CERT and LEASEHOLD_TLS_KEY",
        )
    finally:
        agent.close()


def test_path_stays_as_it_was_typed() -> None:
    path = "keys; old | in Client::join (1"
    text = message(lambda: leasehold.connect("127.0.0.1:1", secret_file=path))
    assert path in text and text.endswith("\nhelp: check the path and the permissions")


def test_permit_with_another_total_names_both(
    client: leasehold.Client, other: leasehold.Client, name: str
) -> None:
    end = "a total of 1, and this request of 3\nhelp: give all of them the same number of permits"
    with client.lock(name, permits=1), ThreadPoolExecutor() as pool:
        # In this thread, the cause would be its own lease.
        def refusal(lock: leasehold.Lock) -> str:
            return pool.submit(message, lock.__enter__).result()

        assert refusal(other.lock(name, permits=3, blocking=False)).endswith(end)
        assert refusal(other.lock(name, permits=3, blocking_timeout=1)).endswith(end)
        assert "help: wait longer" in refusal(other.lock(name, permits=1, blocking_timeout=1))
