"""The settings for the membership, and a leave that is refused."""

import asyncio
from datetime import timedelta

import leasehold
import pytest
from conftest import LONG, free_addresses
from leasehold import Agent


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({"voters_min": 5, "voters_max": 3}, "smallest number of voters is 5"),
        ({"zone": "z" * 256}, "more than 255 bytes"),
        ({"dead_after": 1}, "replaced after 1s"),
        ({"forget_after": timedelta(seconds=7)}, "at most 7s"),
    ],
)
def test_each_setting_reaches_the_agent(settings, fault):
    with pytest.raises(leasehold.Rejected, match=fault):
        Agent(discover=free_addresses(1), **settings)


def test_settings_come_from_the_environment(monkeypatch):
    monkeypatch.setenv("LEASEHOLD_VOTERS_MIN", "7")
    with pytest.raises(leasehold.Rejected, match="smallest number of voters is 7"):
        Agent.from_env(discover=free_addresses(1))


def test_refused_leave_says_that_it_has_ended_the_work_of_another_task(tmp_path):
    async def work(agent, is_working):
        async with agent.lock("scheduler", ttl=LONG):
            is_working.set()
            await asyncio.Event().wait()

    async def main():
        (address,) = free_addresses(1)
        async with Agent("a", listen=address, founders=address, data_dir=tmp_path, danger_holders_gone=True) as agent:
            is_working = asyncio.Event()
            task = asyncio.create_task(work(agent, is_working))
            await is_working.wait()
            with pytest.raises(leasehold.UnknownEffect, match=r"(?s)only voter.*has given up its leases"):
                await agent.aleave()
            with pytest.raises(leasehold.LeaseLost):
                await task

    asyncio.run(main())
