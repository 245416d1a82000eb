"""Another replica goes on when work is stuck, or its event loop is blocked."""

import asyncio
import queue
import threading
import time

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, has_failed, wait_for_waiters, wait_until

HANGS = {
    "future": "async def work(lease): begin(); await asyncio.sleep(1000)",
    "thread": "def work(lease): begin(); time.sleep(1000)",
    "event loop": "async def work(lease): begin(); time.sleep(1000)",
}


@pytest.mark.parametrize(("hang", "has_watchdog"), [*((hang, False) for hang in HANGS), ("event loop", True)])
def test_another_replica_goes_on_and_only_stuck_code_ends_the_program(run, other, name, hang, has_watchdog):
    program = run(
        f"""
        def begin(): print("works", flush=True)
        {HANGS[hang]}

        async def main():
            client = leasehold.connect(addresses)
            client.singleton(name, work, ttl=4, hold_at_most=0.2, watchdog={has_watchdog})
            await client.wait_async()

        asyncio.run(main())
        """,
        first=QUIET,
    )
    assert program.line() == "works"

    with other.lock(name, ttl=LONG):
        if has_watchdog:
            assert program.process.poll() == -9
        elif hang == "thread":
            code, errors = program.end()
            assert code == 1 and "LeaseLost" in errors and "showed no progress" in errors
        elif hang == "future":
            wait_for_waiters(other, name, 1)
            assert program.process.poll() is None


def test_extend_shows_progress_and_a_lost_run_has_failed(client, name):
    lease = client.lock(name, cron="@yearly", timezone="UTC", ttl=LONG, hold_at_most=4).acquire()
    for _ in range(12):
        assert not lease.recalled.wait(0.5)
        lease.extend()

    assert lease.recalled.wait(PATIENCE) and lease.owned()
    assert lease.lost.wait(PATIENCE) and lease.lost.reason.reason == "no_progress"
    assert client.holder(name) is not None
    with pytest.raises(leasehold.LeaseLost):
        lease.release(0)
    assert has_failed(client, name)


def test_stuck_shard_goes_to_another_worker(client, other, name):
    owners, may_end = queue.Queue(), threading.Event()
    client.shards(name, 1, lambda _: (owners.put("stuck"), may_end.wait()), ttl=2, hold_at_most=3, grace_period=0.1)
    assert owners.get(timeout=PATIENCE) == "stuck"

    other.shards(name, 1, lambda shard: (owners.put("healthy"), shard.recalled.wait()))
    assert owners.get(timeout=PATIENCE) == "healthy"
    may_end.set()


@pytest.mark.parametrize("is_lambda", [False, True])
def test_blocked_event_loop_asks_for_no_slot(client, other, name, is_lambda):
    async def main():
        runs = asyncio.Queue()

        async def report(lease):
            runs.put_nowait(lease.slot)

        client.singleton(name, (lambda lease: report(lease)) if is_lambda else report, cron="*/3 * * * * *", ttl=LONG)
        await runs.get()
        # A grant that came right before the block would be held for its ttl.
        while (first := await runs.get()).timestamp() + 1 < time.time():
            pass
        while await other.aholder(name):
            pass

        # This blocks the event loop.
        slots = queue.Queue()
        other.singleton(name, lambda lease: slots.put(lease.slot), cron="*/3 * * * * *")
        assert all(slots.get(timeout=PATIENCE) > first for _ in range(2))
        other.close()
        await runs.get()

    asyncio.run(main())


def test_blocked_event_loop_gives_a_grant_back_and_keeps_what_it_has_begun(client, other, name, caplog):
    async def main():
        begun = asyncio.Queue()

        async def work(lease):
            begun.put_nowait(lease)
            await lease.recalled

        held = await other.lock(name, ttl=LONG).aacquire()
        client.singleton(name, work, ttl=3)
        client.singleton(f"{name}/begun", work, ttl=LONG)
        kept = await begun.get()
        await asyncio.to_thread(wait_for_waiters, other, name, 1)

        # This blocks the event loop.
        held.release()
        wait_until(lambda: "has not begun within" in caplog.text and other.holder(name) is None)
        assert kept.owned() and not kept.recalled

        assert (await begun.get()).name == name

    asyncio.run(main())


def test_slot_that_a_blocked_event_loop_gives_back_runs_afterwards(client, other, name, caplog):
    async def main():
        begun = asyncio.Queue()

        async def work(lease):
            begun.put_nowait(lease.slot)

        # A loop catches up only with a slot that follows a run, or repeats a failed one.
        failing = await other.lock(name, cron="@yearly", timezone="UTC", ttl=LONG).aacquire()
        client.singleton(name, work, cron="@yearly", timezone="UTC", retry_failed=True, ttl=3)
        await asyncio.to_thread(wait_for_waiters, other, name, 1)

        # This blocks the event loop.
        failing.release(1)
        wait_until(lambda: "has not begun within" in caplog.text)
        assert await asyncio.wait_for(begun.get(), PATIENCE) == failing.slot

    asyncio.run(main())


def test_first_term_of_a_lambda_ends_if_its_event_loop_is_blocked(client, other, name, caplog):
    async def main():
        begun = asyncio.Queue()
        client.singleton(name, lambda lease: begun.put(lease), ttl=3)

        # This blocks the event loop.
        wait_until(lambda: "is blocked" in caplog.text and other.holder(name) is None)
        assert (await begun.get()).name == name

    asyncio.run(main())


def test_blocked_event_loop_takes_no_new_shard_and_keeps_its_own(client, other, name, caplog):
    async def main():
        begun = asyncio.Queue()

        async def work(shard):
            begun.put_nowait(shard)
            await shard.recalled

        leaving = await other.ashards(name, 4, lambda shard: shard.recalled.wait())
        await asyncio.to_thread(wait_until, lambda: all(map(leaving.owner, range(4))))
        await client.ashards(name, 4, work, ttl=4)
        kept = [await begun.get(), await begun.get()]

        # This blocks the event loop.
        threading.Thread(target=leaving.close).start()
        wait_until(lambda: "has not begun a shard" in caplog.text)
        taken = queue.Queue()
        other.shards(name, 4, lambda shard: (taken.put(shard.index), shard.recalled.wait()))
        others = {taken.get(timeout=PATIENCE) for _ in range(2)}
        assert others.isdisjoint(shard.index for shard in kept) and all(shard.owned() for shard in kept)

        await other.aclose()
        await asyncio.to_thread(wait_until, lambda: begun.qsize() >= 2)

    asyncio.run(main())
