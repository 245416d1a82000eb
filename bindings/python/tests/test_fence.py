"""Fences in memory and in files."""

from __future__ import annotations

import asyncio
import fcntl
import runpy
import signal
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from conftest import LONG, wait_until
from leasehold import Client, Error, Fence, StaleToken


@pytest.mark.parametrize("path", [None, "fence"])
def test_fence_refuses_the_previous_holder(
    client: Client, name: str, tmp_path: Path, path: str | None
) -> None:
    fence = Fence(tmp_path / path) if path else Fence.in_memory()
    assert fence.largest is None
    with client.lock(name) as first:
        fence.admit(first.token)
    with client.lock(name) as second:
        assert fence.admit_then(second.token, lambda: "written") == "written"
    assert fence.largest == second.token
    for call in (lambda: fence.admit(first.token), lambda: fence.admit_then(first.token, pytest.fail)):
        with pytest.raises(StaleToken, match=str(second.token)):
            call()
    with pytest.raises(ZeroDivisionError):
        fence.admit_then(second.token, lambda: 1 // 0)
    if path:
        assert Fence(tmp_path / path).largest == second.token


def test_write_that_would_run_outside_the_fence_is_refused():
    fence = Fence.in_memory()
    written = []

    async def coroutine():
        written.append("coroutine")

    def generator():
        yield written.append("generator")

    async def async_generator():
        yield written.append("async generator")

    def assert_refused(*functions):
        for function in functions:
            with pytest.raises(TypeError, match="outside the fence.*asyncio.to_thread"):
                fence.admit_then(7, function)

    async def main():
        assert_refused(coroutine, generator, async_generator)
        assert fence.largest is None
        assert_refused(lambda: coroutine(), lambda: generator(), lambda: async_generator())
        assert_refused(contextmanager(generator), asynccontextmanager(async_generator))
        await asyncio.to_thread(fence.admit_then, 7, lambda: written.append("remedy"))

    asyncio.run(main())
    assert written == ["remedy"]


def test_pending_future_is_returned_with_a_warning(caplog):
    assert not Fence.in_memory().admit_then(7, Future).cancelled()
    assert "outside the fence" in caplog.text


@pytest.mark.skipif(not Path("/proc/locks").exists(), reason="needs Linux")
@pytest.mark.parametrize("call", ["fence.admit_then(7, lambda: 7)", "fence.largest", "leasehold.Fence(path).largest"])
def test_signal_ends_a_wait_only_if_its_handler_raises(run, tmp_path, call):
    program = run(f"""
        path = {str(tmp_path / "fence")!r}
        fence = leasehold.Fence(path)
        fence.admit(7)
        signal.signal(signal.SIGUSR1, lambda *_: print("handled", flush=True))
        input("ready\\n")
        try:
            {call}
        except KeyboardInterrupt:
            print("interrupted", flush=True)
        print({call}, flush=True)
    """)

    def is_waiting():
        locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
        return any("->" in words and str(program.pid) in words for words in locks)

    assert program.line() == "ready"
    with open(tmp_path / "fence.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        print(file=program.process.stdin, flush=True)
        for sent, answer in [(signal.SIGINT, "interrupted"), (signal.SIGUSR1, "handled")]:
            assert wait_until(is_waiting)
            program.process.send_signal(sent)
            assert program.line() == answer
    assert program.line() == "7"


def test_refusal_names_a_second_lease_name_as_a_cause(client, name):
    fence = Fence.in_memory()
    with client.lock(f"{name}/a") as first, client.lock(f"{name}/b") as second:
        fence.admit(second.token)
        with pytest.raises(StaleToken, match="two lease names.*its own"):
            fence.admit(first.token)


def test_missing_folder_is_named_with_its_remedy(tmp_path):
    with pytest.raises(Error, match="(?s)absent.*create the fence's folder"):
        Fence(tmp_path / "absent/fence")


def test_counter_example_refuses_an_old_write_after_its_first_read(client, name, tmp_path):
    example = runpy.run_path(str(Path(__file__).parents[1] / "examples/redeployed_counter.py"))
    file = tmp_path / "counter"
    file.touch()
    fence = Fence(tmp_path / "fence")

    def read_before_an_old_write(file):
        count = example["last_count"](file)
        with suppress(StaleToken):
            fence.admit_then(1, lambda: example["append"](file, f"{count + 1} old\n"))
        return count

    example["count"].__globals__["last_count"] = read_before_an_old_write
    with client.lock(name, ttl=LONG) as lease:
        example["count"](file, fence, lease, "new")
    assert [int(line.split()[0]) for line in file.read_text().splitlines()] == list(range(1, 21))


def test_fence_without_a_path_is_refused() -> None:
    with pytest.raises(TypeError, match="path"):
        Fence()
    with pytest.raises(TypeError, match=r"Fence\.in_memory\(\)"):
        Fence(None)
