"""The memory that leases cost a Python process."""

import sys

import pytest
from conftest import LONG, QUIET

PROGRAM = """
def resident_kib():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon"))

client, leases = leasehold.connect(addresses), []

async def take(numbers):
    for number in numbers:
        leases.append(await client.lock(f"{name}/{tasks}/{number}", ttl=ttl).aacquire())

async def grow_by(count):
    numbers = iter(range(len(leases), len(leases) + count))
    before = resident_kib()
    await asyncio.gather(*(take(numbers) for _ in range(tasks)))
    return (resident_kib() - before) / count

async def main():
    await grow_by(500)
    print(await grow_by(2000), flush=True)
    await asyncio.gather(*(lease.arelease() for lease in leases))

asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_leases_of_many_tasks_take_no_more_memory_than_those_of_one(run):
    def kib_per_lease(tasks):
        program = run(f"tasks, ttl = {tasks}, {LONG}" + PROGRAM, QUIET)
        kib = float(program.line())
        assert program.end() == (0, "")
        return kib

    assert kib_per_lease(50) < 2 * kib_per_lease(1)
