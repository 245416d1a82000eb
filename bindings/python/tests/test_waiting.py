"""Waits that are cancelled, have a time limit or none, or are for the caller's own lease."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

import leasehold
import pytest
from conftest import LONG, answered_in_time, free_addresses, wait_for_waiters, wait_until, with_short_timeout
from leasehold import Client, Lock, _owners
from leasehold.testing import TestCluster

WARNING = "which it already holds itself"


def timeout_error(client: Client, name: str, **options: object) -> leasehold.NotAcquired:
    def enter(timeout: float) -> leasehold.NotAcquired:
        with (
            answered_in_time(timeout),
            pytest.raises(leasehold.NotAcquired) as raised,
            client.lock(name, blocking_timeout=timeout, **options),
        ):
            pass
        return raised.value

    return with_short_timeout(enter)


def test_another_thread_cancels_the_waits_for_a_lock(client: Client, other: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG)

    def enter() -> None:
        with lock:
            pytest.fail("the block has run")

    assert lock.cancel() == 0
    with ThreadPoolExecutor() as pool, other.lock(name, ttl=LONG):
        waits = [pool.submit(lock.acquire), pool.submit(enter), pool.submit(asyncio.run, lock.aacquire())]
        wait_for_waiters(other, name, 3)
        cancelled = []
        wait_until(lambda: cancelled.append(lock.cancel()) or sum(cancelled) == 3)
        assert [type(wait.exception()) for wait in waits] == [leasehold.Cancelled] * 3
        wait_for_waiters(other, name, 0)
    with lock as lease:
        assert lock.cancel() == 0 and lease.owned()


@pytest.mark.parametrize("no_limit", [math.inf, timedelta.max, threading.TIMEOUT_MAX, sys.float_info.max])
def test_infinite_timeout_replaces_that_of_the_lock(
    client: Client, other: Client, name: str, no_limit: float | timedelta
) -> None:
    with ThreadPoolExecutor() as pool:
        with other.lock(name, ttl=LONG) as first:
            waiting = pool.submit(client.lock(name, blocking_timeout=0).acquire, blocking_timeout=no_limit)
            wait_for_waiters(other, name, 1)
        assert first.lost.wait(no_limit)
        with waiting.result() as second:
            assert second.token > first.token


@pytest.mark.parametrize("timeout", [-1, timedelta(seconds=-1), math.nan])
def test_impossible_timeout_is_refused(client: Client, name: str, timeout: float | timedelta) -> None:
    with pytest.raises(ValueError, match="seconds"):
        client.lock(name).acquire(blocking_timeout=timeout)


def test_call_that_does_not_wait_accepts_any_timeout(client: Client, name: str) -> None:
    for timeout in (-1, 0, math.nan, math.inf):
        client.lock(name).acquire(False, timeout).release()


@pytest.mark.parametrize("leasehold_cluster", [2], indirect=True)
def test_limit_below_a_round_trip_gets_the_answer(leasehold_cluster: TestCluster) -> None:
    agent = leasehold_cluster.agent(0)
    leasehold_cluster.agent(1).lock("held", ttl=LONG).acquire()
    leasehold_cluster.delay_link(0, 1, 0.035)
    answers = {}

    def is_answered(name: str, blocking: bool) -> bool:
        # A busy machine can take the further second, too.
        with suppress(leasehold.Unavailable, leasehold.UnknownEffect):
            lock = agent.lock(name if name == "held" else f"free/{time.monotonic()}")
            answers[name, blocking] = lock.acquire(blocking, 0.01) is not None
        return (name, blocking) in answers

    wait_until(lambda: all(is_answered(name, blocking) for name in ("free", "held") for blocking in (True, False)))
    assert all(is_granted == (name == "free") for (name, _), is_granted in answers.items())


@pytest.mark.parametrize("leasehold_cluster", [1], indirect=True)
def test_limit_is_kept_without_a_cluster(leasehold_cluster: TestCluster) -> None:
    """A call that ignores its limit takes 10 seconds, or never ends."""

    def seconds_of(lock: Lock, arguments: dict[str, object]) -> float:
        begin = time.monotonic()
        with pytest.raises((leasehold.Unavailable, leasehold.UnknownEffect)):
            lock.acquire(**arguments)
        return time.monotonic() - begin

    client = leasehold_cluster.client()
    leasehold_cluster.partition_client(client.name)
    with closing(leasehold.Agent(discover=free_addresses(1))) as waiting, ThreadPoolExecutor(16) as pool:
        calls = [
            pool.submit(seconds_of, *call)
            for cluster in (client, waiting)
            for blocking in (True, False)
            for call in [
                (cluster.lock("x", blocking=blocking, blocking_timeout=0.01), {}),
                (cluster.lock("x", cron="@yearly", blocking=blocking), {"blocking_timeout": 0.01}),
                (cluster.lock_all(["x", "y"], blocking_timeout=0.01), {"blocking": blocking}),
                (cluster.lock_any(["x", "y"]), {"blocking": blocking, "blocking_timeout": 0.01}),
            ]
        ]
        assert max(call.result() for call in calls) < 10


def test_thread_learns_that_it_waits_for_itself(
    client: Client, other: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with client.lock(name, ttl=LONG) as lease:
        for each in (client, other):
            error = timeout_error(each, name)
            assert "the thread 'MainThread' already holds it itself" in str(error)
            assert error.holder is not None and error.holder.token == lease.token
        wait_until(lambda: f"the thread 'MainThread' waits for \"{name}\", {WARNING}" in caplog.text)
        with pytest.raises(leasehold.NotAcquired, match="holds it itself"), client.lock(name, blocking=False):
            pass
        with ThreadPoolExecutor() as pool:
            assert "itself" not in str(pool.submit(timeout_error, client, name).result()).replace(name, "")
    assert caplog.text.count(f'"{name}", {WARNING}') == 1


def test_wait_for_oneself_goes_on_after_the_warning(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    lock = client.lock(name, ttl=LONG)
    first = lock.acquire()
    assert first is not None
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: wait_until(lambda: WARNING in caplog.text) and first.release())
        with lock as second:
            assert second.token > first.token
    assert [record.levelname for record in caplog.records if WARNING in record.message] == ["WARNING"]


def test_task_learns_that_it_waits_for_itself(client: Client, name: str) -> None:
    async def error_of(timeout: float) -> str:
        with answered_in_time(timeout), pytest.raises(leasehold.NotAcquired) as raised:
            async with client.lock(name, blocking_timeout=timeout):
                pass
        return str(raised.value)

    async def block_the_loop() -> str:
        return str(timeout_error(client, name))

    async def work(timeout: float) -> None:
        asyncio.current_task().set_name("transfer")
        async with client.lock(name, ttl=LONG):
            assert "the task 'transfer' already holds it" in await error_of(timeout)
            assert "already holds" not in await asyncio.create_task(error_of(timeout))
            # A blocking call in another task stops the holder, too.
            assert "the thread 'MainThread' already holds it" in await asyncio.create_task(block_the_loop())

    with_short_timeout(lambda timeout: asyncio.run(work(timeout)))
    with client.lock(name, ttl=LONG):
        assert "already holds it" in with_short_timeout(lambda timeout: asyncio.run(error_of(timeout)))


def test_only_leases_in_the_way_count(client: Client, other: Client, name: str) -> None:
    with client.lock(name, shared=True, ttl=LONG), client.lock(name, shared=True, ttl=LONG):
        assert "already holds" in str(timeout_error(client, name))
        writer = other.lock(name, ttl=LONG)
        with ThreadPoolExecutor() as pool:
            pool.submit(writer.acquire)
            wait_until(lambda: [waiter.agent for waiter in other.inspect(name).waiters] == ["other"])
            try:
                assert "already holds" in str(timeout_error(client, name, shared=True))
            finally:
                wait_until(writer.cancel)
    name += "/permits"
    permit = client.lock(name, permits=2, ttl=LONG)
    with permit:
        with permit:
            assert "already holds" in str(timeout_error(client, name, permits=2))
        with ThreadPoolExecutor() as pool, pool.submit(permit.acquire).result():
            assert "already holds" not in str(timeout_error(client, name, permits=2))


@pytest.mark.parametrize("options", [{"shared": True}, {"permits": 201}], ids=["shared", "permits"])
def test_request_looks_at_few_of_many_own_leases_on_its_name(
    client: Client, name: str, options: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = client.lock(name, ttl=LONG, **options)
    held = [lock.acquire() for _ in range(200)]
    looks = []
    valid_token = _owners._Holding.valid_token
    monkeypatch.setattr(_owners._Holding, "valid_token", lambda holding: looks.append(1) or valid_token(holding))

    # The newest lease ends, and then the oldest.
    for _ in range(20):
        lock.acquire().release()
        held.append(lock.acquire())
        held.pop(0).release()
    assert len(looks) < 40 * 30

    assert "already holds" in str(timeout_error(client, name))


def test_lease_that_ends_before_the_next_request_is_never_indexed(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    indexed, add = [], _owners._Holdings.add
    monkeypatch.setattr(_owners._Holdings, "add", lambda *args: indexed.append(args[1][0]) or add(*args))

    def work() -> None:
        with client.lock(f"{name}/outer", ttl=LONG):
            for _ in range(3):
                with client.lock(f"{name}/inner", ttl=LONG):
                    pass

    with ThreadPoolExecutor() as pool:
        pool.submit(work).result()
    assert indexed == [f"{name}/outer"]


def test_short_pairs_remove_ended_leases_from_the_index(client: Client, name: str) -> None:
    def work() -> list[bool]:
        with client.lock(f"{name}/outer", ttl=LONG), client.lock(name, ttl=LONG):
            holdings = _owners._holdings[_owners.current_thread()]
        was_empty = holdings.is_empty()
        for _ in range(_owners._PRUNE_AFTER_MIN):
            client.lock(name, ttl=LONG).acquire().release()
        return [was_empty, holdings.is_empty()]

    with ThreadPoolExecutor() as pool:
        assert pool.submit(work).result() == [False, True]


def test_tasks_without_a_further_request_leave_few_records(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_owners, "_UNINDEXED_MAX", 4)

    async def pair(number: int) -> None:
        async with client.lock(f"{name}/{number}", ttl=LONG):
            pass

    async def work() -> None:
        async with client.lock(name, ttl=LONG):
            await asyncio.gather(*map(pair, range(20)))
            assert len(_owners._holdings[_owners.current_thread()]._unindexed) <= 4
            assert "already holds" in str(timeout_error(client, name))

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, work()).result()


def test_permit_waits_for_its_owner_only_if_that_has_all_permits(client: Client, other: Client, name: str) -> None:
    lock = client.lock(name, permits=30, ttl=LONG)
    held = [lock.acquire() for _ in range(30)]
    assert "already holds" in str(timeout_error(client, name, permits=30))

    held[20].release()
    with ThreadPoolExecutor() as pool, pool.submit(other.lock(name, permits=30, ttl=LONG).acquire).result():
        assert "already holds" not in str(timeout_error(client, name, permits=30))


def test_lease_in_another_cluster_does_not_count(client: Client, name: str, tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    elsewhere = leasehold.Agent("a", listen=address, founders=address, data_dir=tmp_path, danger_holders_gone=True)
    with elsewhere, ThreadPoolExecutor() as pool:
        with elsewhere.lock(name, ttl=LONG), pool.submit(client.lock(name, ttl=LONG).acquire).result():
            error = timeout_error(client, name)
            assert "already holds" not in str(error) and error.holder is None


@pytest.mark.skipif(sys.platform != "linux", reason="counts the context switches of one thread")
def test_waiting_thread_sleeps_unless_it_handles_signals(client: Client, name: str) -> None:
    import resource

    def count_wakings(lease: leasehold.Lease) -> int:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
        assert not lease.lost.wait(2)
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before

    # The main thread wakes 40 times.
    with client.lock(name, ttl=LONG) as lease, ThreadPoolExecutor() as pool:
        assert pool.submit(count_wakings, lease).result() < 20
