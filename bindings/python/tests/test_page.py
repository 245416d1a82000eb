"""The page of `leasehold agent --http`, in Chromium."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from conftest import PATIENCE, command_line, free_addresses
from playwright.sync_api import Page, expect, sync_playwright

CHROMIUM = shutil.which("chromium")
TIMEOUT_MS = PATIENCE * 1_000


@contextmanager
def program(*args: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen([command_line(), *args], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def brightness(page: Page, css_property: str) -> float:
    """The brightness of a color of the page's body, from 0 to 255."""
    color = page.evaluate("name => getComputedStyle(document.body).getPropertyValue(name)", css_property)
    return sum(int(part) for part in re.findall(r"\d+", color)[:3]) / 3


def test_page_shows_holders_waiters_events_and_a_dead_member(tmp_path: Path) -> None:
    assert CHROMIUM, "the program `chromium` is missing; install it"
    addresses, pages = free_addresses(3), free_addresses(3)
    founders = ",".join(addresses)
    with ExitStack() as stack:
        agents = [
            stack.enter_context(
                program("agent", "--name", f"agent-{i}", "--listen", addresses[i], "--http", pages[i],
                        "--founder", founders, "--data-dir", f"{tmp_path}/{i}", "--memory-ttl-max", "1s", "--ttl", "50s")
            )
            for i in range(3)
        ]  # fmt: skip
        for agent in agents:
            assert agent.stdout and agent.stdout.readline().startswith("ready ")
        run = ("run", "orders", "--connect", founders, "--as")
        holder = stack.enter_context(program(*run, "ada", "--", "sh", "-c", "echo held; sleep 300"))
        assert holder.stdout and holder.stdout.readline() == "held\n"
        stack.enter_context(program(*run, "bob", "--", "sleep", "300"))
        refused = subprocess.run([command_line(), *run, "eve", "--no-wait", "--", "true"], capture_output=True)
        assert refused.returncode == 75, refused

        browser = stack.enter_context(sync_playwright()).chromium.launch(executable_path=CHROMIUM)
        page = browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        errors: list[object] = []
        page.on("pageerror", errors.append)
        # Only the agent that refused the request knows about it, and each page shows it.
        for address in pages:
            page.goto(f"http://{address}/")
            expect(page.get_by_text("eve didn't get orders")).to_be_visible()
        page.goto(f"http://{pages[0]}/")

        expect(page.get_by_role("row", name=re.compile(r"^orders ada .* in \d+ s \(ttl 50 s\) .* 1$"))).to_be_visible()
        lane = page.locator("#timeline .lane", has_text="orders")
        expect(lane.get_by_text("ada")).to_be_visible()
        expect(lane.locator(".waiting")).to_have_attribute("title", "bob waits")
        expect(page.get_by_text("bob waits for orders")).to_be_visible()

        # The page follows the system's colors. The rest of the test runs in dark mode.
        assert brightness(page, "color") < 64 and brightness(page, "background-color") > 192
        page.emulate_media(color_scheme="dark")
        assert brightness(page, "color") > 192 and brightness(page, "background-color") < 64

        # With the keyboard alone: filter, and show the queue.
        page.keyboard.press("/")
        page.keyboard.type("ord")
        page.get_by_role("button", name="orders").press("Enter")
        expect(page.get_by_text("leasehold revoke 'orders'")).to_be_visible()
        page.keyboard.press("/")
        page.keyboard.type("x")
        expect(page.get_by_text("No lease with such a name is held.")).to_be_visible()

        agents[2].kill()
        expect(page.get_by_text("check that the agent runs")).to_be_visible()
        expect(page.get_by_role("alert")).to_contain_text("The leader doesn't hear agent-2")
        page.set_viewport_size({"width": 360, "height": 640})
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        assert not errors
        browser.close()
