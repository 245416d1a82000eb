"""The record of a single run says what the run did."""

import asyncio
import contextlib
import signal
import sys

import pytest
from conftest import has_failed


def exits_in_block(code):
    def job(lock):
        with lock:
            sys.exit(code)

    return job


def exits_in_async_block(lock):
    async def job():
        with contextlib.suppress(SystemExit):
            async with lock:
                sys.exit(0)

    asyncio.run(job())


def exits_before_finally(lock):
    lease = lock.acquire()
    try:
        sys.exit(0)
    finally:
        lease.release()


def is_ended_by_a_signal_handler(lock):
    earlier = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        with lock:
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, earlier)


def fails_and_shields_its_release(lock):
    async def job():
        lease = await lock.aacquire()
        try:
            raise OSError("the mail server is down")
        finally:
            await asyncio.shield(lease.arelease())

    asyncio.run(job())


@pytest.mark.parametrize(
    ("job", "is_failure"),
    [
        (exits_in_block(0), False),
        (exits_in_block(None), False),
        (exits_in_block(2), True),
        (exits_in_block("a message"), True),
        (exits_in_async_block, False),
        (exits_before_finally, False),
        (is_ended_by_a_signal_handler, True),
        (fails_and_shields_its_release, True),
    ],
)
def test_record_agrees_with_the_end_of_the_run(client, name, job, is_failure):
    with contextlib.suppress(SystemExit, OSError):
        job(client.lock(name, cron="@yearly", timezone="UTC"))
    assert has_failed(client, name) == is_failure
