"""Locks, shared leases and permits."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
import time
import weakref
from collections.abc import Callable

import leasehold
import pytest
from conftest import LONG, Program, free_addresses, wait_for_waiters, wait_until, with_short_timeout
from leasehold import Client


def test_one_client_holds_a_name_at_a_time(client: Client, other: Client, name: str) -> None:
    with client.lock(name, metadata="nightly backup") as lease:
        lease.check()
        assert lease.owned() and 0 < lease.remaining <= lease.ttl == 10
        assert other.lock(name).acquire(blocking=False) is None
        assert with_short_timeout(lambda timeout: other.lock(name).acquire(blocking_timeout=timeout)) is None
        with pytest.raises(leasehold.NotAcquired) as held, other.lock(name, blocking=False):
            pass
        assert held.value.holder is not None and held.value.holder.token == lease.token
        assert client.name in str(held.value)

        holder = other.holder(name)
        assert holder is not None
        assert (holder.agent, holder.token, holder.metadata) == (client.name, lease.token, b"nightly backup")
        assert other.lock(name).locked()
    assert not lease.owned() and not other.lock(name).locked() and other.holder(name) is None


def test_tokens_rise(client: Client, other: Client, name: str) -> None:
    tokens = []
    for _ in range(3):
        for each in (client, other):
            with each.lock(name) as lease:
                tokens.append(lease.token)
    assert tokens == sorted(set(tokens))


def test_lease_without_a_reference_stays_held(client: Client, other: Client, name: str) -> None:
    """As programs for redis-py are written."""
    if client.lock(name).acquire(blocking=False):
        gc.collect()
        assert other.lock(name).acquire(blocking=False) is None
    else:
        pytest.fail("the name is free")


def test_lease_that_is_left_to_expire_is_forgotten(client: Client, name: str) -> None:
    expiring = weakref.ref(client.lock(name, ttl=1.5, renew=False).acquire())
    renewed = weakref.ref(client.lock(f"{name}/renewed", ttl=LONG).acquire())
    wait_until(lambda: expiring() is None)
    assert renewed().owned()


def test_acquired_lease_is_held_until_its_release(client: Client, other: Client, name: str) -> None:
    lock = client.lock(name, ttl=LONG, renew=False)
    lease = lock.acquire()
    assert lease is not None
    before = time.monotonic()
    lease.extend()
    assert lease.remaining + (time.monotonic() - before) >= 0.99 * LONG - 0.001
    lease.release()
    lease.release()
    assert lease.lost.wait(timeout=0) and "released" in str(lease.lost.reason)
    with pytest.raises(leasehold.LeaseLost):
        lease.extend()
    again = other.lock(name).acquire(blocking=False)
    assert again is not None and again.token > lease.token
    again.release()


def test_lease_is_handed_over_to_a_waiter(client: Client, other: Client, name: str) -> None:
    waiting = threading.Thread(target=other.lock(name).acquire)
    with client.lock(name) as lease:
        for to in ("other", None):
            with pytest.raises(leasehold.Unavailable, match="keeps the lease"):
                lease.transfer(to)
            lease.check()
        lost = threading.Thread(target=lease.lost.wait)
        lost.start()
        waiting.start()
        wait_for_waiters(client, name, 1)
        assert lost.is_alive()
        lease.transfer("other")
        with pytest.raises(leasehold.LeaseLost, match="released"):
            lease.check()
        waiting.join()
        lost.join()
    holder = client.holder(name)
    assert holder is not None and holder.agent == "other" and holder.token > lease.token


def test_threads_share_a_lock_and_take_turns(client: Client, name: str) -> None:
    lock, inside, most = client.lock(name), [], []

    def work() -> None:
        for _ in range(3):
            with lock as lease:
                inside.append(lease)
                most.append(len(inside))
                lease.check()
                inside.remove(lease)

    threads = [threading.Thread(target=work) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == [1] * 15


def test_processes_take_turns(client: Client, name: str, run: Callable[[str], Program]) -> None:
    """Each process appends two lines, which must stay together."""
    code = """
        with leasehold.connect(addresses) as client:
            print("connected", flush=True)
            for _ in range(10):
                with client.lock(name) as lease:
                    print("in", time.monotonic_ns(), lease.token)
                    print("out", time.monotonic_ns(), lease.token, flush=True)
    """
    programs = [run(code) for _ in range(3)]
    times = []
    for program in programs:
        assert program.line() == "connected"
        for _ in range(10):
            (_, start, token), (_, end, _) = program.line().split(), program.line().split()
            times.append((int(token), int(start), int(end)))
    times.sort()
    for (_, _, end), (_, next_start, _) in itertools.pairwise(times):
        assert end <= next_start


def test_shared_leases_exclude_only_exclusive_ones(client: Client, other: Client, name: str) -> None:
    with client.lock(name, shared=True), other.lock(name, shared=True):
        assert other.lock(name).acquire(blocking=False) is None
        holder = client.holder(name)
        assert holder is not None and holder.shared and holder.holders == 2
    with other.lock(name, blocking=False):
        pass


def test_permits_are_limited(client: Client, other: Client, name: str) -> None:
    permit = client.lock(name, permits=2, blocking=False)
    with permit, permit:
        assert other.lock(name, permits=2).acquire(blocking=False) is None
    with other.lock(name, permits=2, blocking=False):
        pass


def test_job_runs_once_in_its_slot(client: Client, other: Client, name: str) -> None:
    with pytest.raises(ZeroDivisionError), client.lock(name, cron="@yearly"):
        raise ZeroDivisionError
    with pytest.raises(leasehold.AlreadyFailed, match="failed on"), other.lock(name, cron="@yearly"):
        pass
    with pytest.raises(leasehold.AlreadyFailed):
        other.lock(name, cron="@yearly").acquire()
    with other.lock(name, cron="@yearly", retry_failed=True):
        pass
    for each in (client, other):
        with (
            pytest.raises(leasehold.AlreadyRan, match="ran on other"),
            each.lock(name, cron="@yearly", retry_failed=True),
        ):
            pass
        assert each.lock(name, cron="@yearly").acquire() is None


def test_slot_has_the_zone_of_the_schedule(client: Client, name: str) -> None:
    with client.lock(name, cron="@yearly", timezone="Asia/Kolkata") as lease:
        assert lease.slot is not None
        assert lease.slot.isoformat().endswith("-01-01T00:00:00+05:30")
    with client.lock(name) as lease:
        assert lease.slot is None


def test_missed_slot_is_never_silent(client: Client, other: Client, name: str) -> None:
    with other.lock(name), pytest.raises(leasehold.SlotMissed, match="ended"):
        client.lock(name, cron="* * * * * *").acquire()
    with other.lock(name, cron="* * * * * *"):
        pass
    with pytest.raises(leasehold.SlotMissed, match="another schedule"):
        client.lock(name, cron="@yearly").acquire()


def test_job_on_a_host_outside_utc_needs_a_zone(run) -> None:
    program = run("""
        import os
        os.environ["TZ"] = "EST5EDT"
        client = leasehold.connect(addresses)
        try:
            client.lock(name, cron="@yearly").acquire()
        except leasehold.Rejected as error:
            print("--timezone EST5EDT" in str(error), flush=True)
        with client.lock(name, cron="@yearly", timezone="UTC"):
            print("ran", flush=True)
    """)
    assert (program.line(), program.line()) == ("True", "ran")


def test_wrong_schedule_is_refused_with_its_cause(client: Client, name: str) -> None:
    with pytest.raises(leasehold.Rejected, match="no cron expression"):
        client.lock(name, cron="daily").acquire()
    with pytest.raises(leasehold.Rejected, match="no time zone"):
        client.lock(name, cron="@daily", timezone="Berlin").acquire()
    for keyword in ("once_per", "accept_repeats"):
        with pytest.raises(TypeError, match='cron="0 2'):
            client.lock(name, **{keyword: 1})  # type: ignore[call-overload]


def test_wrong_arguments_are_rejected(client: Client, name: str) -> None:
    with pytest.raises(leasehold.Rejected, match="ttl"):
        client.lock(name, ttl=0.1).acquire()
    with pytest.raises(leasehold.Rejected, match="name"):
        client.lock("").acquire()
    with pytest.raises(ValueError, match="seconds"):
        client.lock(name, ttl=-1).acquire()
    with pytest.raises(ValueError, match="shared or permits"):
        client.lock(name, shared=True, permits=2).acquire()
    (silent,) = free_addresses(1)
    with pytest.raises(leasehold.Unavailable, match="no agent answered"):
        leasehold.connect(silent, connect_within=0.2)
    with pytest.raises(leasehold.Rejected, match="TLS|plaintext|certificate"):
        leasehold.connect(silent.replace("127.0.0.1", "0.0.0.0"))


def test_spellings_of_other_libraries_say_what_to_write(client: Client, name: str) -> None:
    lock = client.lock(name)
    with pytest.raises(AttributeError, match=r"`lease = lock.acquire\(\)`.*`lease.release\(\)`"):
        lock.release()
    with pytest.raises(AttributeError, match="has no attribute 'colour'$"):
        lock.colour()
    for make in (client.lock, client.lock_all, client.lock_any):
        with pytest.raises(TypeError, match="'timeout'; use `blocking_timeout` .*, or `ttl`"):
            make(name, timeout=10)
    for call in (lock.acquire, client.election(name).campaign, lambda **given: asyncio.run(lock.aacquire(**given))):
        with pytest.raises(TypeError, match="'timeout'; use `blocking_timeout`"):
            call(timeout=10)
        with pytest.raises(TypeError, match="unexpected keyword argument 'colour'$"):
            call(colour=10)
    assert not lock.locked()
