"""The ways in which a FastAPI application uses a lock."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

import anyio
import leasehold
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse

app = FastAPI()
client = leasehold.connect(os.environ["ADDRESSES"], connect_within=120)
permit = client.lock("fastapi/shared/permits", permits=3, ttl=600)
lock = client.lock("fastapi/shared/lock", ttl=600)
kept: list[leasehold.Lease] = []
"""Garbage collection must not be what releases a lease."""


def lease_in_thread() -> Iterator[leasehold.Lease]:
    with permit as lease:
        kept.append(lease)
        yield lease


async def lease_in_task() -> AsyncIterator[leasehold.Lease]:
    async with permit as lease:
        kept.append(lease)
        yield lease


def answer(is_protected: bool, fail: bool) -> str:
    if fail:
        raise HTTPException(418)
    return "protected" if is_protected else "unprotected"


@app.get("/dependency")
def dependency(lease: Annotated[leasehold.Lease, Depends(lease_in_thread)], fail: bool = False) -> str:
    time.sleep(0.02)
    return answer(lease.owned(), fail)


@app.get("/async_dependency")
async def async_dependency(
    lease: Annotated[leasehold.Lease, Depends(lease_in_task)], fail: bool = False
) -> str:
    await asyncio.sleep(0.02)
    return answer(lease.owned(), fail)


@app.get("/decorated")
@lock
def decorated(fail: bool = False) -> str:
    return answer(lock.locked(), fail)


@app.get("/async_decorated")
@lock
async def async_decorated(fail: bool = False) -> str:
    return answer(await lock.alocked(), fail)


@app.get("/stream")
async def stream() -> StreamingResponse:
    async def lines() -> AsyncIterator[str]:
        async with client.lock("fastapi/stream", ttl=600) as lease:
            kept.append(lease)
            yield "locked\n"
            await anyio.sleep_forever()

    return StreamingResponse(lines())
