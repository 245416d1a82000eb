"""`yield_to`: a waiter sets `Lease.recalled`, and gets the lease when the holder leaves its block."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import leasehold
import pytest
from conftest import LONG, PATIENCE, Agents, Program, connect, wait_for_waiters, wait_until
from leasehold import Client

Run = Callable[..., Program]


def yield_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "leasehold-yield"]


def test_any_waiter_recalls_a_lease_that_stays_valid(client: Client, other: Client, name: str) -> None:
    with ThreadPoolExecutor() as pool:
        with client.lock(name, ttl=LONG, yield_to=True, yield_after=0) as lease:
            assert not lease.recalled.wait(0.2)
            waiter = pool.submit(other.lock(name, ttl=LONG).acquire)
            assert lease.recalled.wait(PATIENCE) and lease.owned()

        with waiter.result() as successor:
            last = pool.submit(lambda: client.lock(name).acquire().release())
            wait_for_waiters(client, name, 1)
            assert not successor.recalled.wait(1.2)
        last.result()
    assert successor.recalled.is_set()


def test_preferred_waiter_passes_the_others_and_a_failing_test_is_logged(
    agents: Agents, client: Client, other: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    def is_newer(waiter: leasehold.Waiter) -> bool:
        return int(waiter.metadata) > 1

    with ThreadPoolExecutor() as pool, connect(agents.addresses, name="newer") as newer:
        with client.election(name).campaign("1", ttl=LONG, yield_to=is_newer, yield_after=0) as lease:
            standby = pool.submit(other.lock(name, ttl=LONG, metadata="no number").acquire)
            wait_until(lambda: "doesn't yield to 'other'" in caplog.text)
            assert not lease.recalled.is_set()

            preferred = pool.submit(newer.lock(name, ttl=LONG, metadata="2").acquire)
            assert lease.recalled.wait(PATIENCE)

        assert client.holder(name).agent == "newer"
        preferred.result().release()
        standby.result().release()
    wait_until(lambda: not yield_threads())


def test_tasks_take_turns_and_none_is_cancelled(client: Client, name: str) -> None:
    turns = []

    async def write(number: int) -> None:
        while len(turns) < 6:
            async with client.lock(name, ttl=LONG, yield_to=True, yield_after=0.05) as lease:
                turns.append(number)
                if len(turns) < 6:
                    await lease.recalled
                await asyncio.sleep(0.01)

    async def main() -> None:
        await asyncio.wait_for(asyncio.gather(write(0), write(1)), PATIENCE)

    asyncio.run(main())
    assert turns[:6] in ([0, 1] * 3, [1, 0] * 3)


@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()\n"], ids=["threads", "gevent"])
def test_process_ends_quietly_with_or_without_a_yield(run: Run, other: Client, name: str, first: str) -> None:
    code = f"""
        client = leasehold.connect(addresses)
        client.lock(name + "/kept", ttl={LONG}, yield_to=lambda waiter: False).acquire()
        with client.lock(name, ttl={LONG}, yield_to=lambda waiter: waiter.agent == "other") as lease:
            print("holds", flush=True)
            lease.recalled.wait()
    """
    holder = run(code, first)
    assert holder.line() == "holds"
    with other.lock(name, ttl=LONG):
        assert holder.end() == (0, "")
    assert other.holder(f"{name}/kept") is None


def test_lock_that_cannot_yield_is_refused(client: Client, name: str) -> None:
    with pytest.raises(TypeError, match="lambda waiter"):
        client.lock(name, yield_to="main")
    with pytest.raises(TypeError, match="yield_after"):
        client.lock(name, yield_to=True, yield_after=None)
    with pytest.raises(ValueError, match="yield_after"):
        client.lock(name, yield_to=True, yield_after=-1)
    with pytest.raises(leasehold.Rejected, match="set can't yield"):
        client.lock_all([name, f"{name}/other"], yield_to=True).acquire()
