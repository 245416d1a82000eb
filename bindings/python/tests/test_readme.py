"""The examples in the README run as they are written. They pass mypy, and so do those in docstrings.

`tests/deploy/test_web_service.py` runs the web service.
"""

from __future__ import annotations

import ast
import asyncio
import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import leasehold
import pytest
from conftest import PATIENCE, Program, command_line, free_addresses, wait_until
from leasehold.testing import TestCluster

README = Path(__file__).parents[1] / "README.md"


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README.read_text(), re.M | re.S)


def block_with(language: str, text: str) -> str:
    (block,) = (block for block in blocks(language) if text in block)
    return block


def docstring_examples() -> list[str]:
    """The paragraphs of docstrings that are indented as code."""
    examples = []
    for file in sorted(README.parent.glob("python/leasehold/_[a-z]*.py")):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ClassDef | ast.FunctionDef):
                examples += re.findall(r"(?<=\n\n)(?: {4}.*\n+)+", f"{ast.get_docstring(node)}\n")
    return [textwrap.dedent(example) for example in examples]


def test_first_example_works_in_three_processes_that_end_in_turn(tmp_path: Path) -> None:
    """Only the ports differ, so that two runs of this test don't meet."""
    (tmp_path / "replica.py").write_text(blocks("python")[0])
    addresses = free_addresses(3)
    script = re.sub(r"127\.0\.0\.1:\d+", lambda _: addresses.pop(), block_with("sh", "replica.py"))
    variables = {**os.environ, "PATH": os.pathsep.join([os.path.dirname(command_line()), os.environ["PATH"]])}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(["sh", "-ec", script], cwd=tmp_path, env=variables, start_new_session=True, **pipes) as shell:
        try:
            output, errors = shell.communicate(timeout=PATIENCE)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0 and "Traceback" not in errors, errors
    holders = re.findall(r"^(\S+) has the lock, with token (\d+)$", output, re.M)
    assert len({name for name, _ in holders}) == 3, output + errors
    tokens = [int(token) for _, token in holders]
    assert tokens == sorted(set(tokens))


def test_example_for_one_machine_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))
    names = {"leasehold": leasehold}
    exec(block_with("python", "leasehold.local()"), names)
    assert names["held"].token > names["lease"].token


def test_example_for_asyncio_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_LOCAL_DIR", str(tmp_path / "local"))
    names = {"leasehold": leasehold, "store": AsyncMock(), "record": "order"}
    code = compile(block_with("python", "alocal()"), "README.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    asyncio.run(eval(code, names))
    names["store"].append.assert_awaited_once_with("order", token=names["lease"].token)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the watchdog")
def test_example_of_the_watchdog_commits(run: Callable[..., Program], tmp_path: Path) -> None:
    program = run(f"""
import sqlite3
from contextlib import closing
os.chdir({str(tmp_path)!r})
client = leasehold.connect(addresses)
sqlite3.connect("orders.db").execute("CREATE TABLE orders (item)")
{block_with("python", "sqlite3.connect")}
print(*sqlite3.connect("orders.db").execute("SELECT * FROM orders").fetchone())
""")
    assert program.line() == "tea"


def test_example_of_a_lifespan_works(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEASEHOLD_DISCOVER", ",".join(free_addresses(3)))
    names, app = {"leasehold": leasehold, "asynccontextmanager": asynccontextmanager}, Mock()
    exec(block_with("python", "lifespan"), names)

    async def serve() -> None:
        async with names["lifespan"](app):
            assert app.state.agent.waiting_for() is not None

    asyncio.run(serve())
    assert app.state.agent.stopped(PATIENCE) is not None


def test_example_of_other_locks_works(client: leasehold.Client) -> None:
    granted = []
    for line in block_with("python", "lock_all").splitlines():
        with eval(line, {"client": client}) as lease:
            lease.check()
            granted.append((list(lease.names), list(lease.subtrees)))
    assert granted[:4] == [(["orders.db"], []), (["gpu"], []), (["accounts/7", "accounts/9"], ["src"]), (["gpu/0"], [])]


def test_example_of_shards_works(client: leasehold.Client) -> None:
    processed = set()
    names = {"client": client, "process": lambda index, token: processed.add(index)}
    code = next(block for block in docstring_examples() if ".shards(" in block)
    exec(code, names)
    wait_until(lambda: len(processed) == 16)
    names["worker"].close()
    assert client.leases("orders/shards/") == []


PRELUDE = """
# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls
import sqlite3, threading
from contextlib import asynccontextmanager, closing
from datetime import timedelta
from typing import Any
import leasehold, leasehold.testing
from leasehold import Lease
from typing_extensions import assert_type
client: leasehold.Client
lease: leasehold.Lease
app: Any
boto3: Any
connection: Any
duckdb: Any
process: Any
record: Any
store: Any
"""
"""The names that the examples take for granted."""

ACQUIRES = """
for lock in [client.lock("a", ttl=2), client.lock_all(["a"]), client.lock_any(["a"]), client.election("a").campaign()]:
    assert_type(lock.acquire(), Lease)
    assert_type(await lock.aacquire(blocking=True), Lease)
    assert_type(lock.acquire(blocking=False), Lease | None)
    assert_type(await lock.aacquire(blocking_timeout=1), Lease | None)
assert_type(client.lock("a", blocking=False).acquire(), Lease | None)
assert_type(client.lock("a", cron="@yearly").acquire(), Lease | None)
assert_type(client.lock_all(["a"], blocking_timeout=1).acquire(), Lease | None)
assert_type(client.lock_any(["a"], blocking=False).acquire(), Lease | None)
assert_type(client.election("a").campaign(blocking_timeout=1).acquire(), Lease | None)
"""


def test_examples_pass_mypy_and_only_an_acquire_that_can_give_up_may_be_none(tmp_path: Path) -> None:
    """Without annotations, mypy would accept any use of a parameter."""
    source = PRELUDE
    for number, block in enumerate([*blocks("python"), *docstring_examples(), ACQUIRES]):
        block = block.replace("(leasehold_cluster):", "(leasehold_cluster: leasehold.testing.TestCluster):")
        block = block.replace("(shard):", "(shard: leasehold.Shard):").replace("(lease):", "(lease: leasehold.Lease):")
        source += f"async def example_{number}() -> None:\n{textwrap.indent(block, '    ')}\n"
    (tmp_path / "examples.py").write_text(source)
    # With the settings and the cache of the package's own check, mypy doesn't analyse the standard library again.
    cache = README.with_name(".mypy_cache")
    command = [sys.executable, "-m", "mypy", "--strict", "--pretty", "--cache-dir", str(cache), "examples.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_example_of_a_test_passes(leasehold_cluster: TestCluster) -> None:
    names = {}
    exec(block_with("python", "leasehold_cluster"), names)
    names["test_holder_stops_when_it_is_cut_off"](leasehold_cluster)
