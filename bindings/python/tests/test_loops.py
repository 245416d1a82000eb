"""A loop starts whenever its cluster does, survives any work, and gives that work its grace period at every stop."""

import asyncio
import contextlib
import functools
import itertools
import queue
import signal
import sys
import threading
import time

import leasehold
import pytest
from conftest import LONG, PATIENCE, QUIET, free_addresses, revoke, wait_for_waiters, wait_until


def test_client_that_starts_first_works_when_its_cluster_comes(monkeypatch, caplog):
    (address,) = free_addresses(1)
    monkeypatch.setenv("LEASEHOLD_CONNECT", address)
    begun = queue.Queue()
    with leasehold.from_env() as cluster:
        cluster.singleton("relay", lambda lease: (begun.put("relay"), lease.recalled.wait()))
        cluster.shards("orders", 1, lambda shard: (begun.put("shard"), shard.recalled.wait()))
        wait_until(lambda: "waiting for the cluster" in caplog.text)

        with leasehold.Agent("late", listen=address, founders=[address], ttl_max=2):
            assert {begun.get(timeout=PATIENCE) for _ in range(2)} == {"relay", "shard"}
            cluster.close()


def test_wait_raises_the_errors_of_a_worker_with_work(client, other, name, monkeypatch):
    with other.shards(name, 2):
        client.shards(name, 3, print)
        with pytest.raises(leasehold.Rejected, match="3"):
            client.wait()

    monkeypatch.setenv("LEASEHOLD_CONNECT", free_addresses(1)[0])
    with leasehold.from_env() as cluster:
        cluster.shards(name, 3, print, join_within=0.1)
        with pytest.raises(leasehold.Unavailable, match="could not join"):
            cluster.wait()


class Unusual(BaseException):
    """As `gevent.Timeout`."""


@pytest.mark.parametrize("kind", ["function", "coroutine", "coroutine of the program"])
def test_whatever_the_work_raises_ends_only_its_term(client, name, caplog, kind):
    errors = [SystemExit(3), asyncio.CancelledError(), Unusual(), KeyboardInterrupt(), StopAsyncIteration()]
    second_terms = queue.Queue()

    def start(number, error):
        terms = itertools.count()

        def function(lease):
            if next(terms) == 0:
                raise error
            second_terms.put(number)

        async def coroutine(lease):
            function(lease)

        client.singleton(f"{name}/{number}", function if kind == "function" else coroutine)

    def check():
        seen = set()
        while len(seen) < len(errors):
            seen.add(second_terms.get(timeout=PATIENCE))

    async def main():
        # With Python's own handler, a `KeyboardInterrupt` may be Ctrl-C.
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, print)
        list(itertools.starmap(start, enumerate(errors)))
        await asyncio.to_thread(check)
        await client.aclose()

    if kind == "coroutine of the program":
        asyncio.run(main())
    else:
        list(itertools.starmap(start, enumerate(errors)))
        check()
    assert {record.exc_info[1] for record in caplog.records if record.exc_info} == set(errors)


def test_signal_that_ends_the_program_passes_through_a_coroutine(run):
    program = run("""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))

        async def work(lease):
            print("works", flush=True)
            time.sleep(1000)

        async def main():
            leasehold.connect(addresses).singleton(name, work)
            await asyncio.Event().wait()

        asyncio.run(main())
    """)
    assert program.line() == "works"
    program.process.terminate()
    assert program.end()[0] == 7


def test_awaitable_that_the_work_returns_runs_in_the_event_loop_and_is_cancelled_at_a_loss(client, other, name):
    def with_argument(function):
        return functools.wraps(function)(lambda lease: function(lease, "argument"))

    async def main():
        events = asyncio.Queue()

        @with_argument
        async def work(lease, argument):
            events.put_nowait((lease, argument, asyncio.get_running_loop()))
            try:
                await asyncio.sleep(LONG)
            finally:
                events.put_nowait("ended")

        client.singleton(name, work, ttl=LONG)
        lease, argument, loop = await events.get()
        assert (argument, loop) == ("argument", asyncio.get_running_loop())
        await asyncio.to_thread(revoke, other, lease)
        assert await events.get() == "ended"
        assert (await events.get())[0].token > lease.token

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_coroutines_without_an_event_loop_keep_one_and_its_tasks(client, name):
    loops, late = queue.Queue(), queue.Queue()

    async def follow_up():
        await asyncio.sleep(0.05)
        late.put("sent")

    async def work(lease):
        loops.put((asyncio.get_running_loop(), asyncio.create_task(follow_up())))

    client.singleton(name, lambda lease: work(lease))
    (first, _), (second, _) = loops.get(timeout=PATIENCE), loops.get(timeout=PATIENCE)
    client.close()
    assert first is second and [late.get(timeout=PATIENCE) for _ in range(2)] == ["sent", "sent"]
    wait_until(first.is_closed)


def test_function_outlives_its_event_loop_and_a_coroutine_ends_the_wait(client, name):
    terms = queue.Queue()

    async def coroutine(lease):
        await lease.recalled

    async def register():
        client.singleton(f"{name}/function", terms.put)
        client.singleton(f"{name}/coroutine", coroutine)

    asyncio.run(register())
    assert len({terms.get(timeout=PATIENCE).token for _ in range(3)}) == 3
    with pytest.raises(leasehold.Rejected, match=r"event loop .* has ended"):
        client.wait()


@pytest.mark.parametrize("work", [lambda: None, lambda lease, pool: None, lambda *, lease: None])
def test_work_that_cannot_take_the_lease_is_refused_at_once(client, name, work):
    with pytest.raises(TypeError, match="only argument"):
        client.singleton(name, work)
    with pytest.raises(TypeError, match="only argument"):
        client.shards(name, 1, work)


def test_each_term_has_a_new_thread_and_a_second_of_its_own(client, name):
    local, terms = threading.local(), queue.Queue()

    def work(lease):
        with lease:
            terms.put((time.monotonic(), vars(local).copy()))
            local.connection = "broken"

    client.singleton(name, work)
    starts, seen = zip(*(terms.get(timeout=PATIENCE) for _ in range(3)), strict=True)
    assert seen == ({}, {}, {}) and starts[2] - starts[0] >= 2


def test_idle_loops_have_no_threads(run, other, name):
    with other.lock_all(subtrees=name, ttl=LONG):
        program = run("""
            async def coroutine(lease): pass
            client = leasehold.connect(addresses)
            for number in range(300):
                client.singleton(f"{name}/{number}", coroutine if number % 2 else print, ttl=600)
            while len(client.waiters(name)) < 300:
                time.sleep(0.1)
            print(len(os.listdir("/proc/self/task")) if sys.platform == "linux" else threading.active_count())
        """)
        assert int(program.line()) < 10
        assert program.end() == (0, "")


def test_no_term_begins_while_an_executor_call_of_the_last_one_runs(client, other, name):
    leases, may_end = queue.Queue(), threading.Event()

    async def work(lease):
        leases.put(lease)
        await asyncio.to_thread(may_end.wait, PATIENCE)

    client.singleton(name, work, ttl=2)
    revoke(other, leases.get(timeout=PATIENCE))
    # The name expires. A loop that asked again would be queued by the end of the second lease.
    for _ in range(2):
        with other.lock(name):
            time.sleep(1)
    assert leases.empty() and other.waiters(name) == []

    may_end.set()
    leases.get(timeout=PATIENCE)


def test_work_that_has_yielded_queues_again_and_gets_the_name_back(client, other, name):
    turns = queue.Queue()
    for replica in (client, other):
        work = lambda lease, who=replica.name: (turns.put(who), lease.recalled.wait())  # noqa: E731
        replica.singleton(name, work, ttl=LONG, yield_to=True, yield_after=0)

    seen = [turns.get(timeout=PATIENCE) for _ in range(6)]
    assert all(earlier != later for earlier, later in itertools.pairwise(seen))


def test_leave_is_no_error_and_a_loop_outlasts_one_that_fails(leasehold_cluster, name, caplog):
    agent, leases = leasehold_cluster.agent(0), queue.Queue()
    agent.singleton(name, lambda lease: (leases.put(lease), lease.recalled.wait()))
    leases.get(timeout=PATIENCE)

    leasehold_cluster.partition(0)
    with contextlib.suppress(leasehold.Error):
        agent.leave()
    wait_until(lambda: "has not left the cluster" in caplog.text)
    leasehold_cluster.heal()
    leases.get(timeout=PATIENCE)

    wait_until(agent.has_quorum)
    agent.leave()
    agent.wait()
    assert "does no more work" not in caplog.text


def test_asyncio_waits_for_a_recall_with_a_time_limit(client, other, name):
    async def main():
        async with client.lock(name, ttl=LONG, yield_to=True, yield_after=0) as lease:
            assert not await lease.recalled.wait_async(0.01) and not await lease.lost.wait_async(0)
            waiter = asyncio.create_task(other.lock(name).aacquire())
            assert await lease.recalled.wait_async(PATIENCE)
        assert await lease.lost.wait_async(PATIENCE)
        await (await waiter).arelease()

    asyncio.run(main())


@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
@pytest.mark.parametrize("end", ["client.wait()", "asyncio.run(client.wait_async())"])
def test_forked_child_has_no_handler_of_the_wait(run, end):
    program = run(f"""
        def work(lease):
            while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                time.sleep(0.01)
            codes = set()
            for _ in range(10):
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[1000], daemon=True)
                child.start()
                child.terminate()
                child.join()
                codes.add(child.exitcode)
            print(codes, flush=True)
            lease.recalled.wait()

        client = leasehold.connect(addresses)
        client.singleton(name, work)
        {end}
    """)
    assert program.line() == "{-15}"
    program.process.terminate()
    assert program.end() == (0, "")


NEEDS_EXECUTORS = """
    begun = threading.Semaphore(0)

    def upload(lease):
        begun.release()
        lease.recalled.wait()
        from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
        with ThreadPoolExecutor() as threads, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as processes:
            results.append((threads.submit(int).result(), processes.submit(int).result(), lease.owned()))
        os.write(1, f"upload {results}\\n".encode())

    async def fetch(lease):
        begun.release()
        await lease.recalled
        await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 80)
        os.write(1, f"fetch {lease.owned()}\\n".encode())

    def main():
        for work in (upload, fetch):
            leasehold.connect(addresses).singleton(f"{name}/{work.__name__}", work)
            begun.acquire()

    results = []
"""


@pytest.mark.parametrize("start", ["main()", "multiprocessing.get_context('fork').Process(target=main).start()"])
def test_exit_gives_the_work_its_grace_period_while_executors_run(run, start):
    program = run(f"{NEEDS_EXECUTORS}    {start}")
    assert {program.line(), program.line()} == {"upload [(0, 0, True)]", "fetch True"}
    assert program.end() == (0, "")


def test_loops_go_on_while_a_thread_outlives_the_main_thread(run):
    program = run(
        """
        terms = threading.Semaphore(0)

        def serve():
            threading.main_thread().join()
            for _ in range(3):
                terms.acquire()
            print("served", flush=True)

        leasehold.connect(addresses).singleton(name, lambda lease: terms.release())
        threading.Thread(target=serve).start()
        """,
        first=QUIET,
    )
    assert program.line() == "served" and program.end() == (0, "")


def test_second_replica_takes_over_when_the_first_exits(run, other, name):
    program = run("""
        work = lambda lease: (print("works", flush=True), lease.recalled.wait())
        leasehold.connect(addresses).singleton(name, work, ttl=600)
        input()
    """)
    assert program.line() == "works"
    begun = threading.Event()
    other.singleton(name, lambda lease: begun.set())
    wait_for_waiters(other, name, 1)

    assert program.process.communicate("\n", timeout=PATIENCE)[1] == ""
    assert begun.wait(PATIENCE)
