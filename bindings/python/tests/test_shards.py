"""Workers that divide the shards of a group."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import leasehold
import pytest
from conftest import LONG, PATIENCE, Program, wait_until, wait_until_free
from leasehold import Client, Shard, ShardWorker, Worker
from leasehold.testing import TestCluster

VECTORS = [("", 0, 0), ("a", 67, 907), ("123456789", 38, 262), ("customer-42", 21, 405), ("Zürich", 62, 798)]
"""Those of `src/lease/shards/group.rs`: a key, and its shard of 256 and of 1000."""


def take(worker: ShardWorker, count: int) -> list[Shard]:
    return list(itertools.islice(worker, count))


def release(shards: list[Shard]) -> None:
    for shard in shards:
        shard.release()


@pytest.mark.parametrize(("key", "of_256", "of_1000"), VECTORS)
def test_key_has_the_same_shard_as_in_rust(key: str, of_256: int, of_1000: int) -> None:
    assert (leasehold.shard_of(key, 256), leasehold.shard_of(key.encode(), 1000)) == (of_256, of_1000)


def test_wrong_arguments_are_refused(client: Client, name: str) -> None:
    for count in [0, -1, 2**20, 2**40]:
        with pytest.raises(leasehold.Rejected, match=str(count)):
            client.shards(name, count)
    with pytest.raises(leasehold.Rejected):
        leasehold.shard_of("key", 0)
    with pytest.raises(TypeError, match="str or bytes"):
        leasehold.shard_of(7, 4)


def test_shard_moves_only_after_its_owner_has_released_it(client: Client, other: Client, name: str) -> None:
    first = client.shards(name, 4, ttl=LONG, grace_period=LONG, address="first:80")
    shards = take(first, 4)
    assert sorted(shard.name for shard in shards) == [f"{name}/shards/{index}" for index in range(4)]
    assert not shards[0].recalled.wait(0)
    with pytest.raises(leasehold.Rejected, match="shard"):
        shards[0].transfer()
    with pytest.raises(leasehold.Rejected, match="5"):
        other.shards(name, 5)

    second = other.shards(name, 4, ttl=LONG)
    wait_until(lambda: sum(shard.recalled.is_set() for shard in shards) == 2)
    recalled = {shard.index: shard for shard in shards if shard.recalled.is_set()}
    assert all(other.is_current(shard.name, shard.token) for shard in shards)
    release(list(recalled.values()))
    moved = take(second, 2)
    assert all(shard.token > recalled[shard.index].token for shard in moved)

    workers = [Worker(first.id, client.name, "first:80"), Worker(second.id, "other", None)]
    key = next(key for key in map(str, itertools.count()) if first.shard_of(key) in recalled)
    wait_until(lambda: first.owner_of(key) == workers[1] and second.workers() == workers)
    with pytest.raises(IndexError, match="0 to 3"):
        first.owner(4)


def fail_in_block(shard: Shard) -> None:
    with shard:
        raise OSError("no database")


def fail_before_finally(shard: Shard) -> None:
    try:
        raise OSError("no database")
    finally:
        shard.release()


@pytest.mark.parametrize(("fail", "attempts"), [(fail_in_block, 3), (fail_before_finally, 4)])
def test_shard_that_keeps_failing_goes_to_another_worker_with_a_warning(
    client: Client,
    other: Client,
    name: str,
    fail: Callable[[Shard], None],
    attempts: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with client.shards(name, 1, ttl=LONG, grace_period=0) as broken, other.shards(name, 1, ttl=LONG) as spare:
        for shard in itertools.islice(broken, attempts):
            with suppress(OSError):
                fail(shard)
        with next(spare) as moved:
            assert moved.token > shard.token
        wait_until(lambda: "shards keep failing in this program" in caplog.text)


def test_close_ends_the_iteration_and_waits_for_the_shards(client: Client, name: str) -> None:
    worker = client.shards(name, 1, ttl=LONG, grace_period=LONG)
    with ThreadPoolExecutor() as threads:
        with next(worker) as shard:
            rest, closing = threads.submit(list, worker), threads.submit(worker.close)
            assert shard.recalled.wait(PATIENCE) and rest.result() == []
            assert shard.owned() and not closing.done()
        closing.result()
    wait_until_free(client, name)


def test_shard_that_is_not_released_is_lost_after_the_grace_period(client: Client, name: str) -> None:
    with client.shards(name, 1, ttl=LONG, grace_period=0) as worker:
        shard = next(worker)
    assert shard.lost.wait(PATIENCE) and "grace period" in str(shard.lost.reason)


def test_shard_without_a_reference_stays_held(client: Client, name: str) -> None:
    with client.shards(name, 1, ttl=LONG, grace_period=0) as worker:
        token = next(worker).token
        gc.collect()
        assert client.is_current(f"{name}/shards/0", token)


def test_iteration_raises_when_the_client_is_closed(client: Client, name: str) -> None:
    worker = client.shards(name, 1)
    shard = next(worker)
    threading.Thread(target=client.close).start()
    with pytest.raises(leasehold.Rejected):
        next(worker)
    assert shard.recalled.wait(PATIENCE)


def test_tasks_hand_their_shards_over(client: Client, other: Client, name: str) -> None:
    owners: dict[int, str] = {}

    async def consume(shard: Shard, owner: str) -> None:
        async with shard:
            assert owners.setdefault(shard.index, owner) == owner
            await shard.recalled
            del owners[shard.index]

    async def work(cluster: Client, owner: str) -> None:
        tasks = []
        try:
            async with await cluster.ashards(name, 4, ttl=LONG, grace_period=LONG) as worker:
                async for shard in worker:
                    tasks.append(asyncio.create_task(consume(shard, owner)))
        finally:
            await asyncio.gather(*tasks)

    async def until(expected: str) -> None:
        await asyncio.to_thread(wait_until, lambda: "".join(sorted(owners.copy().values())) == expected)

    async def main() -> None:
        a = asyncio.create_task(work(client, "a"))
        await until("aaaa")
        b = asyncio.create_task(work(other, "b"))
        await until("aabb")
        for task, rest in [(a, "bbbb"), (b, "")]:
            task.cancel()
            await until(rest)
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())
    wait_until_free(client, name)


def test_join_gives_up_after_its_time_limit(leasehold_cluster: TestCluster) -> None:
    client = leasehold_cluster.client()
    leasehold_cluster.partition_client(client.name)
    with pytest.raises(leasehold.Unavailable, match="orders"):
        client.shards("orders", 4, join_within=0.1)
    with pytest.raises(leasehold.Unavailable, match="orders"):
        asyncio.run(client.ashards("orders", 4, join_within=0.1))


def test_forked_child_has_no_shard(run: Callable[..., Program]) -> None:
    program = run("""
        worker = leasehold.connect(addresses).shards(name, 1, ttl=600)
        shard = next(worker)
        if os.fork() == 0:
            try:
                worker.workers()
            except leasehold.Rejected:
                print(shard.owned(), shard.recalled.wait(), flush=True)
            os._exit(0)
        os.wait()
        print(shard.owned(), shard.recalled.is_set(), flush=True)
    """)
    assert [program.line(), program.line()] == ["False True", "True False"]
