"""The whole text of likely mistakes. A setting has the same name for every caller."""

from __future__ import annotations

import asyncio
import copy
import pickle
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import leasehold
import pytest
from conftest import PATIENCE, free_addresses, wait_for_waiters, wait_until


def message(call: Callable[[], object]) -> str:
    with pytest.raises((leasehold.Error, TimeoutError)) as raised:
        call()
    return str(raised.value)


def test_agent_without_settings_names_them() -> None:
    text = (
        "2 settings are wrong\n"
        "  no address to listen on\n"
        "  the agent has no way to find its cluster\n"
        "  it has nothing to discover, and neither founders nor members to join\n"
        "help: give one as host:port (`listen`, --listen); give all agents a DNS name or addresses that list them "
        "(`discover`, --discover or LEASEHOLD_DISCOVER) and the number to wait for (`expect`, --expect), "
        "or the same founders (`founders`, --founder)"
    )
    assert message(leasehold.Agent) == message(leasehold.Agent.from_env) == text


def test_client_without_the_secret_names_its_settings() -> None:
    [address] = free_addresses(1)
    text = (
        f"can't connect to {address}\n"
        "  no TLS connection: it doesn't have the default secret, which only processes with the same user and "
        "LEASEHOLD_LOCAL_DIR share; give this client the cluster's secret (`secret`, --secret-file or "
        "LEASEHOLD_SECRET), a ticket (`ticket`, --ticket-file or LEASEHOLD_TICKET), "
        "or certificates (`tls`, --tls-ca, --tls-cert and --tls-key)"
    )
    with closing(leasehold.Agent(discover=address, secret=leasehold.Secret.generate())):
        assert message(lambda: leasehold.connect(address, connect_within=PATIENCE)) == text
        assert message(lambda: leasehold.Client.from_env(address, connect_within=PATIENCE)) == text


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


def test_changed_total_is_named_to_new_and_old_replicas(client, other, name, caplog):
    def warnings(text):
        return [record.levelname for record in caplog.records if text in record.getMessage()]

    async def take(lock):
        async with lock:
            pass

    async def deploy():
        async with client.lock(name, permits=3):
            tasks = [asyncio.create_task(take(other.lock(name, permits=5))) for _ in range(20)]
            await asyncio.to_thread(wait_for_waiters, client, name, 20)
            for limit in ({"blocking": False}, {"blocking_timeout": 1}):
                assert for_old in await asyncio.to_thread(message, client.lock(name, permits=3, **limit).__enter__)

            tasks.append(asyncio.create_task(take(client.lock(name, permits=3))))
            await asyncio.to_thread(wait_until, lambda: warnings(for_new) and warnings(for_old))
        await asyncio.gather(*tasks)

    for_new = "the holders have a total of 3, and this request of 5"
    for_old = "the earlier waiter other has a total of 5, and this request of 3"
    asyncio.run(deploy())
    assert warnings(for_new) == warnings(for_old) == ["WARNING"]


def test_pickling_names_the_remedy(client, name):
    lock = client.lock(name)
    with lock as lease, client.watch(name) as watch:
        remedies = {
            "connect in the other process": [client, lock, watch, client.election(name)],
            "send `lease.token`": [lease, lease.lost],
            "send its path": [leasehold.Fence.in_memory()],
        }
        for remedy, values in remedies.items():
            for value in values:
                with pytest.raises(TypeError, match=remedy):
                    pickle.dumps({"argument": value})
        assert copy.copy(client).holder(name).token == lease.token


def test_pickled_sql_fence_keeps_its_token():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE fence (name TEXT PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)")
        fence = pickle.loads(pickle.dumps(leasehold.SqlFence.open(database, "orders", 1)))
        with fence.transaction(database):
            pass

        leasehold.SqlFence.open(database, "orders", 2)
        with pytest.raises(leasehold.StaleToken), fence.transaction(database):
            pass


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"LAN": '"false"', "CONNECT": "127.0.0.1:1"}, "the quotes are a part of the value"),
        ({"LOCAL": "true", "CONNECT": '""'}, "LEASEHOLD_CONNECT is not empty"),
        ({"LOCAL": "true", "LAN": '"true"'}, "LEASEHOLD_LAN can't be"),
    ],
)
def test_quotes_of_an_env_file_are_named(variables, cause, monkeypatch, tmp_path):
    for variable, value in {**variables, "LOCAL_DIR": str(tmp_path)}.items():
        monkeypatch.setenv(f"LEASEHOLD_{variable}", value)
    assert cause in message(leasehold.Client.from_env)
