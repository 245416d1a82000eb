"""The page shows the difference between names that look the same, in Chromium."""

from __future__ import annotations

import subprocess

from conftest import TIMEOUT_S, tool
from http_agent import HttpAgent
from playwright.sync_api import expect, sync_playwright

SHOWN = {
    "orders": "orders",
    "orders ": '"orders "',
    " orders": '" orders"',
    '"orders "': r'"\"orders \""',
    "orders\u00a0": r'"orders\u{a0}"',
    "\ufefforders": r'"\u{feff}orders"',
    "orders\u200b": r'"orders\u{200b}"',
    "it's\u202eorders": '"it\'s\\u{202e}orders"',
    "two words": "two words",
    "two  words": "two  words",
    "caf\u00e9": "caf\u00e9",
    "cafe\u0301": r'"cafe\u{301}"',
    "\u212aelvin": r'"\u{212a}elvin"',
    "\ud55c": "\ud55c",
    "\u1112\u1161\u11ab": '"\u1112\\u{1161}\\u{11ab}"',
    "\u0939\u093f\u0902\u0926\u0940": "\u0939\u093f\u0902\u0926\u0940",
}


def test_page_tells_look_alike_names_apart(agent: HttpAgent) -> None:
    for name in SHOWN:
        agent.acquire("ada ", name=name)
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=tool("chromium")).new_page()
        expect.set_options(timeout=TIMEOUT_S * 1000)
        page.goto(agent.url_with_password)
        expect(page.locator("#leases button")).to_have_count(len(SHOWN))
        expected = sorted(SHOWN.values())
        assert sorted(page.locator("#leases button").all_inner_texts()) == expected
        assert sorted(page.locator("#timeline .lane:not(.quiet) > :first-child").all_inner_texts()) == expected
        assert sorted(page.locator("#events span").all_inner_texts()) == [f'"ada " got {name}' for name in expected]

        # The command that the page suggests has the very bytes of the name.
        name = "it's\u202eorders"
        page.get_by_role("button", name=SHOWN[name]).click()
        command = page.locator(".details code").inner_text()
        script = 'leasehold() { printf %s "$2"; }; ' + command
        assert command.isascii() and subprocess.check_output(["bash", "-c", script]) == name.encode()
