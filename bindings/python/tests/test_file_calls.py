"""Starts in an event loop. `langgraph dev` forbids file calls there, with the package blockbuster."""

import asyncio
import os

import leasehold
import pytest
from conftest import QUIET, free_addresses, wait_until

STARTS = """
from blockbuster import BlockBuster

os.chdir(folder)
os.environ.update(HOME=folder, LEASEHOLD_LOCAL_DIR=folder + "/local", LEASEHOLD_SECRET_FILE="secret")
os.environ.update(LEASEHOLD_DISCOVER=address, LEASEHOLD_EXPECT="1", LEASEHOLD_TTL="2s", LEASEHOLD_TTL_MAX="2s")

async def main():
    async with leasehold.Agent.from_env(data_dir="~/data") as agent:
        agent.serve_http("127.0.0.1:0")
        leasehold.connect(ticket_file="~/ticket").close()
        for start in (
            leasehold.aconnect(ticket_file="ticket", connect_within=120),
            leasehold.aconnect(address, secret_file="secret", connect_within=120),
            leasehold.Client.afrom_env(connect_within=120),
        ):
            await (await start).aclose()
    await (await leasehold.Agent.afrom_env(data_dir="data")).aclose()

    async with await leasehold.alocal() as client, client.lock(name):
        leasehold._program.installed_program.cache_clear()
        leasehold.local().close()

BlockBuster().activate()
asyncio.run(main())

# Even without this package, blockbuster's patches crash Python 3.11 when its exit closes a buffered output.
sys.stdout.flush()
os._exit(0)
"""


def test_starts_make_no_file_call_in_the_loop(run, tmp_path):
    (address,) = free_addresses(1)
    secret = leasehold.Secret.generate()
    (tmp_path / "secret").write_text(secret.reveal())
    (tmp_path / "ticket").write_text(secret.ticket("client", agents=address).reveal())
    program = run(f"folder = {str(tmp_path)!r}; address = {address!r}" + STARTS, QUIET)
    assert program.end() == (0, "")


@pytest.mark.parametrize(
    "start", ["aconnect(ticket_file=path)", "ainit(secret_file=path)", "Agent.afrom_env(secret_file=path)"]
)
def test_loop_goes_on_while_a_file_hangs(run, tmp_path, start):
    os.mkfifo(tmp_path / "pipe")
    program = run(f"""
        path = {str(tmp_path / "pipe")!r}
        # The real function refuses a pipe at once.
        leasehold.Secret.from_file = lambda path: leasehold.Secret(open(path).read())
        async def main():
            task = asyncio.create_task(leasehold.{start})
            pipe = await asyncio.to_thread(open, path, "w")
            pipe.close()
            try:
                await task
            except leasehold.Rejected:
                print("empty")
        asyncio.run(main())
    """)
    assert program.line() == "empty"


def test_cancelled_start_leaves_no_agent(monkeypatch):
    (address,) = free_addresses(1)
    from_env = leasehold.Agent.from_env

    async def cancel():
        def start_and_cancel(**settings):
            agent = from_env(**settings)
            task.get_loop().call_soon_threadsafe(task.cancel)
            return agent

        monkeypatch.setattr(leasehold.Agent, "from_env", start_and_cancel)
        task = asyncio.create_task(leasehold.Agent.afrom_env(listen=address, discover=address))
        await asyncio.wait([task])
        return task

    def start_again():
        try:
            return from_env(listen=address, discover=address)
        except leasehold.Unavailable:
            return None

    task = asyncio.run(cancel())
    wait_until(start_again).close()
    assert task.cancelled()
