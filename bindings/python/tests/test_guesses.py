"""A natural guess works, or fails loudly."""

import asyncio
import inspect

import pytest
from conftest import LONG, PATIENCE, revoke


def test_events_are_true_only_when_they_are_set(client, other, name):
    lease = client.lock(name, ttl=LONG, yield_to=True, yield_after=0).acquire()
    assert not lease.lost and not lease.recalled

    async def recall():
        waiter = asyncio.create_task(other.lock(name).aacquire())
        await asyncio.wait_for(lease.recalled, PATIENCE)
        waiter.cancel()

    asyncio.run(recall())
    assert lease.recalled and not lease.lost
    revoke(other, lease)
    assert lease.lost


@pytest.mark.parametrize("leasehold_cluster", [1], indirect=True)
def test_method_that_looks_like_a_property_is_never_true(leasehold_cluster):
    agent = leasehold_cluster.agent(0)
    lock = agent.lock("x")
    with lock as lease:
        methods = [lease.owned, lease.lost.is_set, lease.recalled.is_set, lock.locked, agent.election("x").leader]
        methods += [agent.has_quorum, agent.allows_rollout, agent.ready, agent.stopped, agent.waiting_for]
        for method in methods:
            with pytest.raises(TypeError, match=rf"as in `{method.__name__}\(\)`"):
                bool(method)

        # Frameworks get them as callbacks.
        assert lease.owned == lease.owned and len({lease.owned, lease.owned}) == 1
        assert list(inspect.signature(agent.stopped).parameters) == ["timeout"]
        assert agent.stopped.__doc__ == type(agent).stopped.__doc__


@pytest.mark.parametrize("leasehold_cluster", [1], indirect=True)
def test_wait_that_would_block_the_event_loop_names_await(leasehold_cluster):
    agent = leasehold_cluster.agent(0)

    async def main():
        async with agent.lock("x") as lease, await agent.ashards("group", 1) as worker:
            await (await anext(worker)).arelease()
            calls = [lease.lost.wait, lease.recalled.wait, agent.stopped]
            calls += [lambda: lease.lost.wait(LONG), lambda: lease.recalled.wait(LONG), lambda: agent.stopped(LONG)]
            calls += [lambda: next(agent.watch("y")), lambda: next(worker)]
            for call in calls:
                with pytest.raises(RuntimeError, match="await"):
                    call()

            # These block nothing.
            assert not lease.lost.wait(0) and not lease.recalled.wait(0) and agent.stopped(0) is None
            assert not await asyncio.to_thread(lease.lost.wait, 0.01)
        assert lease.lost.wait() and lease.recalled.wait()

    asyncio.run(main())


@pytest.mark.parametrize("leasehold_cluster", [1], indirect=True)
def test_awaited_blocking_call_is_refused_before_it_has_an_effect(leasehold_cluster):
    agent = leasehold_cluster.agent(0)

    async def main():
        # Python specialises a call that it has run often.
        for _ in range(100):
            with pytest.raises(TypeError, match="`await` with `aacquire`"):
                await agent.lock("x").acquire(blocking=False)
            with pytest.raises(TypeError, match="`await` with `aready`"):
                await agent.ready()
        assert agent.holder("x") is None
        async with await agent.ashards("group", 1) as worker:
            with pytest.raises(TypeError, match="`await` with `aclose`"):
                await worker.close()

        # A notebook runs its cells in an event loop.
        agent.ready()
        agent.lock("x").acquire().release()

    asyncio.run(main())
