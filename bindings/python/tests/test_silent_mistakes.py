"""Mistakes that raise no exception get a warning."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest
from conftest import LONG, Program, wait_until
from leasehold import Client, Lease, Lock, Shard
from leasehold._log_limit import LogLimit


def warnings_of(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    return [message for message in caplog.messages if name in message]


def run_in_thread(function: Callable[..., object], *args: object) -> None:
    thread = threading.Thread(target=function, args=args)
    thread.start()
    thread.join()


def test_lock_that_is_never_used_gets_one_warning_with_its_line(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.election(name).campaign("10.0.0.7:8080")
    client.lock(name)
    client.lock_all([name, f"{name}/b"])
    client.lock_any([name, f"{name}/b"])
    warnings = warnings_of(caplog, name)
    assert [warning.split()[1] for warning in warnings] == ["campaign", "lock", "lock", "lock"]
    assert all(f"{__file__}:" in warning and "never used" in warning for warning in warnings)


def test_one_line_does_not_flood_the_log(client: Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(100):
        client.lock(f"{name}/{number}")
    assert len(warnings_of(caplog, name)) == 10


def test_many_look_alike_names_do_not_flood_the_log(
    client: Client, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("leasehold._names._look_alikes", LogLimit())
    for number in range(100):
        client.election(f"{name}/{number} ")
    assert len(warnings_of(caplog, name)) == 30


def test_no_use_of_a_lock_gets_a_warning(client: Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def use(make: Callable[[], Lock]) -> None:
        with make():
            pass
        async with make():
            pass
        make().acquire().release()
        await (await make().aacquire()).arelease()
        make().locked()
        await make().alocked()
        make()(print)

    asyncio.run(use(lambda: client.lock(name)))
    asyncio.run(use(lambda: client.lock_all([name, f"{name}/b"])))
    asyncio.run(use(client.election(name).campaign))
    gc.collect()
    assert warnings_of(caplog, name) == []


def test_at_the_exit_only_an_unused_campaign_gets_a_warning(run: Callable[..., Program]) -> None:
    program = run(
        """
client = leasehold.connect(addresses)
for_rare_work = client.lock(name)
leadership = client.election(name).campaign()
"""
    )
    code, errors = program.end()
    assert code == 0 and "the campaign for" in errors and "the lock for" not in errors


def test_lease_of_an_ended_thread_stays_and_gets_a_warning_when_nothing_refers_to_it(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    kept: list[Lease] = []
    client.lock(f"{name}/running", ttl=LONG).acquire()
    run_in_thread(lambda: kept.append(client.lock(f"{name}/kept", ttl=LONG).acquire()))
    run_in_thread(lambda: client.lock(f"{name}/released").acquire().release())
    run_in_thread(client.lock(f"{name}/expiring", ttl=LONG, renew=False).acquire)
    run_in_thread(client.lock(f"{name}/orphan", ttl=LONG).acquire)
    wait_until(lambda: warnings_of(caplog, f"{name}/orphan"))
    assert len(warnings_of(caplog, name)) == 1

    kept.clear()
    wait_until(lambda: warnings_of(caplog, f"{name}/kept"))
    assert len(warnings_of(caplog, name)) == 2
    assert client.holder(f"{name}/orphan") and client.holder(f"{name}/kept")


def test_lease_of_a_failed_task_gets_a_warning(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        lease = await client.lock(name, ttl=LONG).aacquire()
        raise ValueError(lease.token)

    with suppress(ValueError):
        asyncio.run(work())
    gc.collect()
    assert "without a release" in wait_until(lambda: warnings_of(caplog, name))[0]


def test_shard_of_an_ended_thread_gets_a_warning(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with client.shards(name, 1, ttl=LONG, grace_period=0) as worker:
        run_in_thread(Shard.check, next(worker))
        assert "without a release" in wait_until(lambda: warnings_of(caplog, name))[0]


def test_lease_of_an_ended_greenlet_gets_a_warning_and_a_greenlet_can_close_the_client(
    run: Callable[..., Program],
) -> None:
    program = run(
        """
import gevent, logging
warned = threading.Event()
class Handler(logging.Handler):
    def emit(self, record):
        print(record.getMessage(), flush=True)
        warned.set()
logging.getLogger("leasehold").addHandler(Handler())
client = leasehold.connect(addresses)
client.lock(name + "/main").acquire()
gevent.spawn(lambda: client.lock(name + "/greenlet").acquire().token).join()
while not warned.is_set():
    time.sleep(0.01)
gevent.spawn(client.close).get()
""",
        "from gevent import monkey; monkey.patch_all()\n",
    )
    assert "/greenlet' has ended without a release" in program.line()
    assert program.end() == (0, "")
