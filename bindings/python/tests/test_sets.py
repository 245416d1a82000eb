"""One lease on several names and subtrees, any one of several names, and whether a token is current."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import leasehold
import pytest
from conftest import (
    LONG,
    PATIENCE,
    Agents,
    answered_in_time,
    command_line,
    revoke,
    wait_until,
    with_short_timeout,
)
from leasehold import Client, SetInfo, _owners
from leasehold.testing import TestCluster


def wait_for_queue(client: Client, name: str, count: int) -> None:
    wait_until(lambda: client.inspect(name).waiter_count == count)


def test_set_has_one_token_for_its_names_and_subtrees(client: Client, other: Client, name: str) -> None:
    a, b, src = f"{name}/a", f"{name}/b", f"{name}/src"
    lock = client.lock_all(iter([b, a, f"{src}/inside"]), subtrees=f"{src}/", ttl=LONG)
    with other.watch(f"{src}/x.py") as changes, lock as lease:
        assert (lock.name, lease.name, lease.names, lease.subtrees) == (a, a, [a, b], [src])
        assert [(key, holder.token) for key, holder in other.leases(name)] == [(n, lease.token) for n in (a, b, src)]
        assert other.holder(b).set == SetInfo(subtree=None, size=3, is_any=False)
        assert next(changes).set == other.holder(f"{src}/x.py").set == SetInfo(src, 3, False)
        for blocked in [other.lock(f"{src}/x.py"), other.lock_all(subtrees=[name]), other.lock_all([b, name])]:
            assert blocked.acquire(blocking=False) is None and blocked.locked()
        assert not other.lock_all([name, f"{src}2"]).locked()
    assert other.leases(name) == []


def test_locked_finds_any_part_of_a_large_set(client: Client, other: Client, name: str) -> None:
    names = [f"{name}/{number:03}" for number in range(130)]
    of_names, of_subtrees = other.lock_all(names), other.lock_all(subtrees=names)
    with client.lock(f"{names[-1]}/below", ttl=LONG):
        assert of_subtrees.locked() and not of_names.locked()
    with client.lock(names[-1], ttl=LONG):
        assert of_subtrees.locked() and of_names.locked()
    with client.lock_all(names[:-1], ttl=LONG):
        assert other.lock_any(names[:-1]).locked() and not other.lock_any(names).locked()


def test_reads_of_locked_share_their_round_trips() -> None:
    delay, roots = 0.02, [str(number) for number in range(256)]
    with TestCluster(3) as cluster:
        leader = cluster.leader()
        follower = (leader + 1) % 3
        cluster.delay_link(leader, follower, delay)

        began = time.monotonic()
        assert not cluster.agent(follower).lock_all(subtrees=roots).locked()
        # A round trip for each root would take twice as long.
        assert time.monotonic() - began < len(roots) * delay


def test_one_string_is_one_name(client: Client, name: str) -> None:
    for lock in [client.lock(name), client.lock_all(name), client.lock_any(name)]:
        with lock as lease:
            assert (lease.names, lease.subtrees, client.holder(name).set) == ([name], [], None)


def test_shared_sets_overlap(client: Client, other: Client, name: str) -> None:
    with client.lock_all(subtrees=name, shared=True), other.lock_all([name, f"{name}/a"], shared=True, blocking=False):
        assert client.inspect(f"{name}/a").holder_count == 2


def test_sets_in_opposite_orders_take_turns(client: Client, other: Client, name: str) -> None:
    names, tokens = [f"{name}/{number}" for number in range(256)], []

    async def take_turns(lock: leasehold.Lock) -> None:
        for _ in range(5):
            async with lock as lease:
                tokens.append(lease.token)
                assert await other.ais_current(names[100], lease.token) and await lock.alocked()

    async def main() -> None:
        await asyncio.gather(take_turns(client.lock_all(names)), take_turns(other.lock_all(reversed(names))))

    asyncio.run(main())
    assert len(tokens) == 10 and tokens == sorted(set(tokens))


def test_only_the_program_that_a_set_waits_for_passes_it(client: Client, other: Client, name: str) -> None:
    a, b = f"{name}/a", f"{name}/b"
    with ThreadPoolExecutor() as threads, client.lock(a, ttl=LONG, program="first") as held:
        waiting = threads.submit(other.lock_all([a, b], metadata="both").acquire)
        wait_for_queue(client, b, 1)
        (first_name, first), (second_name, second) = client.waiters(name)
        assert (first_name, second_name, first.metadata, first.set) == (a, b, b"both", SetInfo(None, 2, False))
        assert first.queued_at == second.queued_at > 0
        assert asyncio.run(client.awaiters(b)) == [(b, second)]
        with pytest.raises(leasehold.NotAcquired) as refused, client.lock(b, blocking=False, program="second"):
            pass
        assert (refused.value.holder.waiter_ahead, refused.value.holder.token) == ("other", held.token)
        with client.lock(b, blocking=False, program="first"):
            assert not waiting.done()
    waiting.result().release()


def test_program_under_run_passes_a_set_that_waits_for_that_run(agents: Agents, other: Client, name: str) -> None:
    a, b = f"{name}/a", f"{name}/b"
    code = f"""
import leasehold
with leasehold.connect({agents.addresses!r}, connect_within={PATIENCE}) as client:
    print(flush=True)
    input()
    print(client.lock({b!r}).acquire(blocking=False) is not None)
"""
    words = [command_line(), "run", a, "--connect", agents.addresses[0], "--ttl", f"{LONG}s", "--", sys.executable]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ThreadPoolExecutor() as threads, subprocess.Popen([*words, "-c", code], **pipes) as run:
        assert run.stdout.readline() == "\n"
        waiting = threads.submit(other.lock_all([a, b]).acquire)
        wait_for_queue(other, b, 1)
        assert run.communicate("\n", timeout=PATIENCE)[0] == "True\n"
    waiting.result().release()


def test_any_takes_the_first_free_name_or_waits_for_one(client: Client, other: Client, name: str) -> None:
    names = [f"{name}/2", f"{name}/1"]
    lock = client.lock_any(names, ttl=LONG)
    first = lock.acquire()
    assert not lock.locked()
    second = lock.acquire()
    assert [first.name, second.name] == names and lock.locked()
    assert other.lock_any(names).acquire(blocking=False) is None

    async def main() -> leasehold.Lease | None:
        waiting = asyncio.create_task(other.lock_any(names).aacquire())
        await asyncio.to_thread(wait_for_queue, client, names[0], 1)
        assert (await client.ainspect(names[1])).waiters[0].set == SetInfo(None, 2, True)
        await second.arelease()
        return await waiting

    assert asyncio.run(main()).names == [names[1]]
    assert client.waiters(name) == []


@pytest.mark.parametrize(
    ("method", "names", "options", "reason"),
    [
        ("lock_all", ["a", "b"], {"permits": 2}, "permits"),
        ("lock_all", ["a", "b"], {"lock_delay": 1}, "lock delay"),
        ("lock_any", ["a", "b"], {"cron": "@yearly"}, "schedule"),
        ("lock_all", [], {"subtrees": "src/**"}, r"src/\*\*"),
        ("lock_all", [str(number) for number in range(1025)], {}, "1024"),
        ("lock_all", [], {}, "at least one"),
        ("lock_any", [], {}, "at least one"),
    ],
)
def test_invalid_set_is_rejected_with_the_reason(
    client: Client, method: str, names: list[str], options: dict[str, Any], reason: str
) -> None:
    with pytest.raises(leasehold.Rejected, match=reason):
        getattr(client, method)(names, **options).acquire()


def test_set_stays_valid_when_its_transfer_is_rejected(client: Client, name: str) -> None:
    with client.lock_all(subtrees=name) as lease:
        with pytest.raises(leasehold.Rejected, match="set"):
            lease.transfer()
        assert client.is_current(name, lease.token)


def test_caller_learns_that_it_waits_for_its_own_set(client: Client, name: str) -> None:
    def enter(held: str, lock: leasehold.Lock) -> None:
        with pytest.raises(leasehold.NotAcquired, match=f"already holds {held} itself"), lock:
            pass

    def wait(timeout: float) -> leasehold.NotAcquired:
        lock = client.lock_all(subtrees=f"{name}/a", blocking_timeout=timeout)
        with answered_in_time(timeout), pytest.raises(leasehold.NotAcquired) as raised, lock:
            pass
        return raised.value

    with client.lock_all([f"{name}/a/1"], subtrees=f"{name}/src", ttl=LONG):
        enter("it", client.lock(f"{name}/src/x.py", blocking=False))
        enter('(it|".*/src")', client.lock_any([f"{name}/a/1", f"{name}/src"], blocking=False))
        assert f'already holds "{name}/a/1" itself' in str(with_short_timeout(wait))


def test_request_looks_only_at_own_leases_that_overlap_it() -> None:
    class Name(str):
        def startswith(self, *_: object) -> bool:
            pytest.fail("a request has searched the names")

    class Holding:
        mode, looks = _owners.Mode(False, None), 0

        def __init__(self, token: int | None) -> None:
            self.token = token

        def valid_token(self) -> int | None:
            self.looks += 1
            return self.token

    holdings, held, ended = _owners._Holdings(), Holding(7), Holding(None)
    holdings.add((Name("rows/a/1"), False), None, held)
    holdings.add((Name("rows/b/1"), False), None, ended)
    assert not list(holdings.overlapping(("row", True))) and held.looks == ended.looks == 0

    for _ in range(3):
        assert [below for below, _ in holdings.overlapping(("rows", True))] == ["rows/a/1"]
    assert ended.looks == 1 and set(holdings._below) == {"rows", "rows/a"}


def test_token_is_current_until_its_lease_is_revoked(client: Client, other: Client, name: str) -> None:
    lease = client.lock_all(subtrees=name, ttl=LONG).acquire()
    assert other.is_current(f"{name}/a", lease.token)
    assert not other.is_current(f"{name}2", lease.token) and not other.is_current(name, lease.token - 1)
    revoke(other, lease)
    assert not other.is_current(name, lease.token)
    with pytest.raises(ValueError, match="token"):
        other.is_current(name, -1)


def test_likely_mistakes_say_what_to_do(client: Client, name: str) -> None:
    with pytest.raises(TypeError, match="lock_all"):
        client.lock([name, "other"])
    with pytest.raises(TypeError, match=r"int\(token\)"):
        client.is_current(name, "7")
