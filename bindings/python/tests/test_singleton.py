"""Singletons, shards with work, and `wait`."""

import asyncio
import logging
import queue
import re
import signal
import threading
import zlib

import leasehold
import pytest
from conftest import LONG, PATIENCE, connect, free_addresses, has_failed, revoke, wait_for_waiters, wait_until


def test_loop_goes_on_after_an_exception_a_return_and_a_loss(client, other, name, caplog):
    leases = queue.Queue()
    tokens = []

    def work(lease):
        tokens.append(lease.token)
        if len(tokens) == 1:
            raise ValueError("the outbox is gone")
        if len(tokens) > 2:
            leases.put(lease)
            lease.recalled.wait()
            lease.check()

    client.singleton(name, work, ttl=LONG)
    revoke(other, leases.get(timeout=PATIENCE))
    last = leases.get(timeout=PATIENCE)

    assert tokens == sorted(set(tokens)) and len(tokens) == 4 and last.owned()
    failures = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert [str(record.exc_info[1]) for record in failures] == ["the outbox is gone"]


@pytest.mark.parametrize("kind", ["function", "coroutine"])
def test_close_recalls_the_work_and_keeps_its_lease_valid_until_it_has_ended(agents, other, name, kind):
    begun, recalled, may_end, was_valid = threading.Event(), threading.Event(), threading.Event(), []

    def function(lease):
        begun.set()
        lease.recalled.wait()
        recalled.set()
        may_end.wait(PATIENCE)
        was_valid.append(lease.owned())

    async def coroutine(lease):
        await asyncio.to_thread(function, lease)

    client = connect(agents.addresses)
    client.singleton(name, {"function": function, "coroutine": coroutine}[kind], ttl=LONG)
    assert begun.wait(PATIENCE)
    closing = threading.Thread(target=client.close)
    closing.start()

    assert recalled.wait(PATIENCE) and other.holder(name) is not None
    may_end.set()
    closing.join()
    assert was_valid == [True] and other.holder(name) is None


def test_second_close_gives_the_work_no_second_grace_period(agents, name, monkeypatch):
    begun, may_end = threading.Event(), threading.Event()

    def work(lease):
        begun.set()
        may_end.wait()

    client = connect(agents.addresses)
    client.singleton(name, work, ttl=LONG)
    assert begun.wait(PATIENCE)
    monkeypatch.setattr(leasehold._background, "_GRACE_SECONDS", 0.1)
    client.close()

    monkeypatch.setattr(leasehold._background, "_GRACE_SECONDS", 2 * PATIENCE)
    second_close = threading.Thread(target=client.close)
    second_close.start()
    second_close.join(PATIENCE)
    has_returned = not second_close.is_alive()
    may_end.set()
    assert has_returned


def test_coroutine_runs_in_the_loop_of_its_caller(agents, other, name):
    async def main():
        loops = asyncio.Queue()

        async def work(lease):
            loops.put_nowait(asyncio.get_running_loop())
            await lease.recalled

        async with connect(agents.addresses) as client:
            client.singleton(name, work, ttl=LONG)
            assert await loops.get() is asyncio.get_running_loop()
            with pytest.raises(RuntimeError, match="wait_async"):
                client.wait()

    asyncio.run(main())
    assert other.holder(name) is None


def test_loop_goes_on_after_work_that_awaits_a_cancelled_task(client, name, caplog):
    second_term = threading.Event()

    async def work(lease):
        if not caplog.records:
            child = asyncio.create_task(asyncio.sleep(LONG))
            child.cancel()
            await child
        second_term.set()
        await lease.recalled

    client.singleton(name, work)
    assert second_term.wait(PATIENCE) and "cancelled task" in caplog.text


def test_client_of_the_environment_says_why_it_waits_without_a_majority(leasehold_cluster, name, caplog):
    with leasehold.from_env() as cluster:
        leasehold_cluster.kill(0)
        leasehold_cluster.kill(1)
        cluster.singleton(name, print)
        wait_until(lambda: "waiting for the cluster" in caplog.text)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("end", ["client.wait()", "asyncio.run(client.wait_async())"])
def test_signal_ends_the_wait_and_hands_over(run, other, name, number, end):
    program = run(f"""
        client = leasehold.connect(addresses)
        def work(lease):
            while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                time.sleep(0.01)
            print("works", flush=True)
            lease.recalled.wait()
            print(lease.owned(), flush=True)
        client.singleton(name, work, ttl={LONG})
        {end}
    """)
    assert program.line() == "works"
    begun = threading.Event()
    other.singleton(name, lambda lease: (begun.set(), lease.recalled.wait()))
    wait_for_waiters(other, name, 1)

    program.process.send_signal(number)
    assert program.line() == "True" and program.end() == (0, "")
    assert begun.wait(PATIENCE)


def test_wrong_work_or_option_is_refused_at_once(client, name):
    with pytest.raises(TypeError, match="must be a function"):
        client.singleton(name, None)
    with pytest.raises(leasehold.Rejected, match="ttl"):
        client.singleton(name, print, ttl=0.001)


def test_refusal_for_good_ends_the_wait(name):
    (address,) = free_addresses(1)
    with leasehold.Agent("only", listen=address, founders=[address], ttl_max=2):
        client = connect(address)
        client.singleton(name, print, ttl=60)
        with pytest.raises(leasehold.Rejected, match="too long"):
            client.wait()


@pytest.mark.parametrize("kind", ["function", "coroutine"])
def test_every_shard_begins_and_is_given_back_at_the_close(agents, other, name, kind):
    begun, ended = set(), set()

    def function(shard):
        begun.add(shard.index)
        shard.recalled.wait()
        ended.add((shard.index, shard.owned()))

    async def coroutine(shard):
        begun.add(shard.index)
        await shard.recalled
        ended.add((shard.index, shard.owned()))

    with connect(agents.addresses) as client:
        client.shards(name, 40, {"function": function, "coroutine": coroutine}[kind], ttl=LONG)
        wait_until(lambda: len(begun) == 40)

    assert ended == {(index, True) for index in range(40)}
    assert other.leases(name) == []


def test_job_runs_each_slot_once_and_goes_on_after_a_failure(client, other, name, caplog):
    slots = queue.Queue()

    def work(lease):
        slots.put(lease.slot)
        raise ValueError("the report fails")

    with pytest.raises(leasehold.Rejected, match="matches no time"):
        client.singleton(name, work, cron="0 0 30 2 *")
    for replica in (client, other):
        replica.singleton(name, work, cron="* * * * * *", timezone="Europe/Berlin")

    seen = [slots.get(timeout=PATIENCE) for _ in range(3)]
    assert seen == sorted(set(seen)) and seen[0].tzname() in ("CET", "CEST", "Europe/Berlin")
    wait_until(lambda: re.search("the run of .* in the slot from .* has failed", caplog.text))


def test_interrupted_run_is_logged_with_its_slot(client, other, name, caplog):
    leases = queue.Queue()

    def work(lease):
        leases.put(lease)
        lease.recalled.wait()

    client.singleton(name, work, cron="* * * * * *", ttl=LONG)
    revoke(other, leases.get(timeout=PATIENCE))

    wait_until(lambda: re.search("the run of .* in the slot from .* was interrupted", caplog.text))


@pytest.mark.parametrize(
    ("work", "was_interrupted"),
    [
        ("lease.recalled.wait()", True),
        ("asyncio.wait_for(lease.recalled, 100)", True),
        ("(lease.recalled.wait(), lease.release())", True),
        ("(lease.recalled.wait(), lease.release(0))", False),
        ("(lease.recalled.wait(), sys.exit(0))", True),
        ("(lease.recalled.wait(0), begun.set(), closing.wait(), time.sleep(0.3))", False),
        ("(closing.wait(), time.sleep(0.3), sys.exit(0))", False),
    ],
)
def test_run_at_a_close_was_interrupted_only_if_it_has_seen_its_recall(run, other, work, was_interrupted):
    name = f"interrupted-{zlib.crc32(work.encode())}"
    program = run(f"""
        import logging
        logging.basicConfig(stream=sys.stdout)
        client, begun, closing = leasehold.connect(addresses), threading.Event(), threading.Event()
        client.lock({name!r}, cron="@yearly", timezone="UTC").acquire().release(1)

        def work(lease):
            if "begun" not in {work!r}:
                begun.set()
            return {work}

        client.singleton({name!r}, work, cron="@yearly", retry_failed=True)
        begun.wait()
        closing.set()
        client.close()
        leasehold._log.flush(may_switch=False)
        print("closed", flush=True)
    """)
    lines = [line for line in iter(program.line, "closed") if "the run of" in line]
    assert ["was interrupted" in line for line in lines] == [True] * was_interrupted
    assert has_failed(other, name) == was_interrupted
