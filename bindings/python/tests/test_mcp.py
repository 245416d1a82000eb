"""`leasehold mcp`, with the official client: AI agents claim files."""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import leasehold
import pytest
from conftest import Agents, command_line, free_addresses

# The import takes seconds, and each process of pytest collects this file.
if TYPE_CHECKING:
    from mcp import Client


class AiAgent:
    """A client that calls the tools as a language model does."""

    def __init__(self, client: Client) -> None:
        self.client = client

    async def call(self, tool: str, **arguments: object) -> tuple[bool, str]:
        """Whether the call succeeded, and the text that the model reads."""
        result = await self.client.call_tool(tool, arguments)
        (content,) = result.content
        assert content.type == "text"
        return not result.is_error, content.text

    async def succeed(self, tool: str, **arguments: object) -> str:
        succeeded, text = await self.call(tool, **arguments)
        assert succeeded, text
        return text

    async def read(self, uri: str) -> dict[str, Any]:
        (contents,) = (await self.client.read_resource(uri)).contents
        assert contents.mime_type == "application/json"
        state: dict[str, Any] = json.loads(contents.text)
        return state

    async def fail(self, tool: str, **arguments: object) -> str:
        succeeded, text = await self.call(tool, **arguments)
        assert not succeeded, text
        return text


@asynccontextmanager
async def serve(*arguments: str) -> AsyncIterator[AiAgent]:
    from mcp import Client, StdioServerParameters

    # The client passes on only a few variables, and this one has the default secret of the tests.
    env = {"LEASEHOLD_LOCAL_DIR": os.environ["LEASEHOLD_LOCAL_DIR"]}
    async with Client(StdioServerParameters(command=command_line(), args=["mcp", *arguments], env=env)) as client:
        yield AiAgent(client)


def start(agents: Agents, name: str, *options: str) -> AbstractAsyncContextManager[AiAgent]:
    return serve("--connect", ",".join(agents.addresses), "--as", name, *options)


async def wait_for_waiter(agent: AiAgent, name: str, waiter: str) -> None:
    while f"Waiting for it: {waiter}" not in await agent.succeed("holder", name=name):
        await asyncio.sleep(0.05)


def test_model_learns_who_has_a_claim_and_what_to_do(agents: Agents) -> None:
    async def work() -> None:
        async with (
            start(agents, "ada", "--prefix", "p/") as ada,
            start(agents, "bob", "--prefix", "p/") as bob,
        ):
            assert ada.client.instructions and "claim" in ada.client.instructions
            tools = {tool.name: tool for tool in (await ada.client.list_tools()).tools}
            assert set(tools) == {"claim", "wait", "release", "hand_over", "holder", "list"}
            assert all(tool.description for tool in tools.values())
            assert set(tools["claim"].input_schema["required"]) == {"purpose"}
            assert all(
                tool.annotations and tool.annotations.destructive_hint is False for tool in tools.values()
            )

            file = "src/größe.rs"
            assert "is yours" in await ada.succeed("claim", name=file, purpose="refactor the parser")
            refusal = await bob.fail("claim", name=file, purpose="fix a typo")
            assert 'claimed by ada for "refactor the parser", since ' in refusal and "call `wait`" in refusal
            assert "subagent" in await ada.fail("claim", name=file, purpose="again")
            assert "root of the repository" in await bob.fail("claim", name="/home/bob/a", purpose="x")
            assert "missing field `purpose`" in await bob.fail("claim", name=file)
            assert "is kept for 15s" in await bob.fail("wait", name=file, purpose="fix a typo", seconds=1)
            assert "left the queue" in await bob.succeed("release", name=file)
            while "Waiting" in await ada.succeed("holder", name=file):
                await asyncio.sleep(0.05)

            assert "bob doesn't wait for it" in await ada.fail("hand_over", name=file, to="bob")
            waiting = asyncio.create_task(bob.succeed("wait", name=file, purpose="fix a typo"))
            await wait_for_waiter(ada, file, "bob")
            assert "belongs to bob" in await ada.succeed("hand_over", name=file, to="bob")
            assert "is yours" in await waiting

            assert "claimed by you" in await bob.succeed("list")
            assert 'claimed by bob for "fix a typo"' in await ada.succeed("list", start="src/")
            assert "no claims" in await ada.succeed("list", start="docs/")
            claims = (await ada.read("leasehold://claims"))["claims"]
            assert [(claim["name"], claim["agent"]) for claim in claims] == [(file, "bob")]
            claim = await ada.read(f"leasehold://claims/{quote(file)}")
            assert (claim["name"], claim["metadata"]) == (file, "fix a typo")

            assert "is released" in await bob.succeed("release", name=file)
            assert "no claim" in await bob.fail("release", name=file)
            assert "is free" in await ada.succeed("holder", name=file)

    asyncio.run(work())


def test_callers_of_one_server_wait_for_each_other_with_progress(agents: Agents) -> None:
    from mcp import MCPError

    async def work() -> None:
        async with start(agents, "ada") as ada:
            with pytest.raises(MCPError, match="Unknown tool") as unknown:
                await ada.call("unknown-tool")
            assert unknown.value.code == -32602

            await ada.succeed("claim", names=["Lib/", "NOTES.md"], purpose="rename", caller="first")
            arguments = {"name": "./lib/a.py", "purpose": "fix", "caller": "second"}
            assert 'which is claimed by ada (caller "first")' in await ada.fail("claim", **arguments)

            reported = asyncio.Event()

            async def report(progress: float, total: float | None, message: str | None) -> None:
                reported.set()

            waiting = asyncio.create_task(
                ada.client.call_tool("wait", {**arguments, "seconds": 600}, progress_callback=report)
            )
            await reported.wait()
            while 'ada (caller "second") waits for your claim' not in await ada.succeed(
                "list", caller="first"
            ):
                await asyncio.sleep(0.05)
            await ada.succeed("release", name="lib/**", caller="first")
            assert not (await waiting).is_error
            assert "claimed by you" in await ada.succeed("holder", name="notes.md", caller="first")

    asyncio.run(work())


def test_next_call_reports_a_lost_claim(agents: Agents, client: leasehold.Client) -> None:
    async def work() -> None:
        async with start(agents, "ada") as ada:
            for number, call in enumerate(
                [
                    ada.call("list"),
                    ada.call("claim", name="other", purpose="x"),
                    ada.call("release", name="lost-2"),
                    ada.call("claim", wrong="arguments"),
                ]
            ):
                name = f"lost-{number}"
                await ada.succeed("claim", name=name, purpose="refactor")
                watch = await client.awatch(name)
                assert client.revoke(name, "maintenance") == 1
                async for change in watch:
                    if change.kind == "ended":
                        break
                _, text = await call
                assert text.startswith(f'You have lost your claim on "{name}" for "refactor"'), text
                assert "maintenance" in text and "stop changing it" in text
                assert "lost" not in await ada.succeed("holder", name="x")

    asyncio.run(work())


def test_claims_end_with_the_client(agents: Agents, client: leasehold.Client) -> None:
    async def work() -> None:
        async with start(agents, "ada", "--ttl", "1h") as ada, start(agents, "bob", "--ttl", "1h") as bob:
            await ada.succeed("claim", name="first", purpose="x")
            async with start(agents, "eve", "--ttl", "1h") as eve:
                await eve.succeed("claim", name="second", purpose="x")
                # The session ends while a call waits.
                waiting = asyncio.create_task(eve.call("wait", name="first", purpose="x", seconds=3600))
                await wait_for_waiter(ada, "first", "eve")
            await asyncio.gather(waiting, return_exceptions=True)
            # Without a release, it would take an hour.
            assert "is yours" in await bob.succeed("wait", name="second", purpose="x")
            assert "Waiting" not in await bob.succeed("holder", name="first")

    asyncio.run(work())


def test_model_learns_that_the_cluster_does_not_answer() -> None:
    async def work() -> None:
        (address,) = free_addresses(1)
        async with serve("--connect", address) as agent:
            text = await agent.fail("claim", name="x", purpose="x")
            assert "no agent answered" in text and "Nothing has changed" in text and "tell the user" in text

    asyncio.run(work())


def test_killed_server_loses_its_claims(agents: Agents, client: leasehold.Client) -> None:
    """And an older client, without the official package, is served as well."""
    command = [command_line(), "mcp", "--connect", ",".join(agents.addresses), "--ttl", "1500ms"]
    client_info = {"name": "test", "version": "1"}
    requests: list[tuple[str, dict[str, Any]]] = [
        ("initialize", {"protocolVersion": "2025-03-26", "capabilities": {}, "clientInfo": client_info}),
        ("tools/call", {"name": "claim", "arguments": {"name": "killed", "purpose": "x"}}),
    ]
    changes = client.watch("killed")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdin and server.stdout
        for number, (method, params) in enumerate(requests):
            request = {"jsonrpc": "2.0", "id": number, "method": method, "params": params}
            print(json.dumps(request), file=server.stdin, flush=True)
            assert json.loads(server.stdout.readline())["id"] == number
        server.kill()
        assert any(change.reason == "expired" for change in changes)
        with client.lock("killed"):
            pass


def test_ten_clients_never_claim_a_file_twice_while_agents_are_killed(
    mortal_agents: Agents, tmp_path: Path
) -> None:
    """Each client reads a count from a file, and writes the next one a moment later."""
    files = [f"file-{number}" for number in range(20)]
    for file in files:
        (tmp_path / file).write_text("0")
    editors: dict[str, str] = {}
    edits = dict.fromkeys(files, 0)
    kills = 0

    async def kill_agents() -> None:
        nonlocal kills
        for number in [0, 1, 2, 0]:
            await asyncio.sleep(1)
            mortal_agents.agents[number].kill()
            kills += 1
            await asyncio.sleep(1)
            await asyncio.to_thread(mortal_agents.restart, number)

    async def edit(name: str, killing: asyncio.Task[None]) -> None:
        # With a long ttl, a busy machine loses no claim.
        async with start(mortal_agents, name, "--ttl", "60s") as agent:
            while not killing.done() or min(edits.values()) == 0:
                file = random.choice(files)
                wait = random.choice([{"tool": "claim"}, {"tool": "wait", "seconds": 5}])
                claimed, _ = await agent.call(**wait, name=file, purpose="count")
                if not claimed:
                    continue
                assert file not in editors, f"{name} and {editors[file]} have claimed {file}"
                editors[file] = name
                count = int((tmp_path / file).read_text())
                await asyncio.sleep(random.random() / 4)
                (tmp_path / file).write_text(str(count + 1))
                edits[file] += 1
                del editors[file]
                _, released = await agent.call("release", name=file)
                assert "You have lost" not in released, released

    async def work() -> None:
        killing = asyncio.create_task(kill_agents())
        await asyncio.gather(killing, *(edit(f"client-{number}", killing) for number in range(10)))

    asyncio.run(work())
    assert kills == 4 and min(edits.values()) > 0, edits
    assert {file: int((tmp_path / file).read_text()) for file in files} == edits
