"""The list of scheduled jobs."""

import asyncio
from datetime import datetime, timezone

import leasehold
import pytest


def test_jobs_have_their_slots_results_and_hosts(client, other, name):
    with pytest.raises(ZeroDivisionError), other.lock(f"{name}/failed", cron="@yearly"):
        _ = 1 / 0
    with other.lock(f"{name}/ok", cron="@yearly"):
        pass

    with other.lock(f"{name}/running", cron="@yearly") as lease, other.lock(f"{name}/no-job"):
        failed, ok, running = jobs = client.jobs(f"{name}/")
        assert asyncio.run(client.ajobs(f"{name}/")) == jobs

    assert [(job.failed, job.exit_code) for job in jobs] == [(True, 1), (False, 0), (False, None)]
    assert failed.name == f"{name}/failed" and ok.duration is not None and running.duration is None
    assert isinstance(running, leasehold.Job) and running.agent == other.name and not running.overdue
    assert running.slot == lease.slot and running.slot < running.started < running.next_slot
    assert running.next_slot == datetime(lease.slot.year + 1, 1, 1, tzinfo=timezone.utc)
