"""The page of `leasehold agent --http`, in Chromium."""

from __future__ import annotations

import json
import re
import shutil
import signal
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from conftest import PATIENCE, command_line, free_addresses
from http_agent import HttpAgent
from loopback_cluster import NO_BOOTSTRAP_WAIT, LoopbackCluster
from playwright.sync_api import Locator, Page, expect, sync_playwright

CHROMIUM = shutil.which("chromium")
TIMEOUT_MS = PATIENCE * 1_000


@pytest.fixture
def page() -> Iterator[Page]:
    """An empty page. The test fails if a script throws an error."""
    assert CHROMIUM, "the program `chromium` is missing; install it"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM)
        page = browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        errors: list[object] = []
        page.on("pageerror", lambda error: errors.append(error))
        yield page
        browser.close()
    assert not errors


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[HttpAgent]:
    with ExitStack() as stack:
        yield HttpAgent(stack, tmp_path, Path(command_line()))


def column(page: Page, table: str, label: str) -> Locator:
    return page.locator(f'#{table} td[data-label="{label}"]')


def brightness(page: Page, css_property: str) -> float:
    """The brightness of a color of the page's body, from 0 to 255."""
    color = page.evaluate("name => getComputedStyle(document.body).getPropertyValue(name)", css_property)
    return sum(int(part) for part in re.findall(r"\d+", color)[:3]) / 3


def test_page_shows_holders_waiters_events_and_a_dead_member(page: Page, tmp_path: Path) -> None:
    pages = free_addresses(3)
    with ExitStack() as stack:
        cluster = LoopbackCluster(stack, tmp_path, Path(command_line()), 3)
        for index, address in enumerate(pages):
            cluster.spawn_founder(index, "--http", address, "--danger-open-reads", "--ttl", "50s")
        cluster.wait_for_agents()

        run = ("run", "orders", "--as")
        holder = cluster.client("ada", *run, "ada", "--", "sh", "-c", "echo held; sleep 300")
        assert holder.wait_for_output("\n") == "held\n"
        cluster.client("bob", *run, "bob", "--", "sleep", "300")
        refused = cluster.run(*run, "eve", "--no-wait", "--", "true")
        assert refused.returncode == 75, refused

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
        page.locator("#leases").get_by_role("button", name="orders").press("Enter")
        expect(page.get_by_text("leasehold revoke 'orders'")).to_be_visible()
        expect(column(page, "leases", "Holder")).to_have_text("ada (watchdog)")
        expect(page.get_by_text("Revoking can kill ada")).to_be_visible()
        page.keyboard.press("/")
        page.keyboard.type("x")
        expect(page.get_by_text("No lease with such a name is held.")).to_be_visible()

        cluster.agents[2].kill()
        expect(page.get_by_text("check that the agent runs")).to_be_visible()
        expect(page.get_by_role("alert")).to_contain_text("The leader doesn't hear agent-2")
        page.set_viewport_size({"width": 360, "height": 640})
        assert page.evaluate("document.documentElement.scrollWidth") <= 360


def test_page_says_how_safe_the_cluster_is_and_which_voters_must_return(page: Page, tmp_path: Path) -> None:
    (http,) = free_addresses(1)
    with ExitStack() as stack:
        cluster = LoopbackCluster(stack, tmp_path, Path(command_line()), 4)

        def start(index: int) -> None:
            flags = {0: ["--http", http, "--danger-open-reads"], 3: ["--learner-only"]}.get(index, [])
            flags += ["--zone", f"rack-{index}"]
            cluster.spawn_agent(index, "--founder", ",".join(cluster.addresses[:3]), *NO_BOOTSTRAP_WAIT, *flags)

        for index in range(4):
            start(index)
        cluster.wait_for_agents()
        page.goto(f"http://{http}/")
        tolerance = page.locator("#tolerance")
        zones = "It survives the loss of any one zone (rack-0: 1 vote, rack-1: 1 vote, rack-2: 1 vote)."
        expect(tolerance).to_have_text(f"The cluster grants, and survives 1 more failure. {zones}")
        for index in range(4):
            expect(column(page, "members", "Zone").filter(has_text=f"rack-{index}")).to_have_count(1)
        cluster.agents[1].kill()
        expect(tolerance).to_have_text("The cluster grants, and survives 0 more failures instead of 1.")
        expect(page.locator("#warnings")).to_contain_text("the loss of zone rack-0 would stop the cluster")
        cluster.agents[2].kill()
        cluster.agents[3].kill()
        expect(tolerance).to_have_text("This agent hears no majority, and grants nothing.")
        needed = re.compile(r"1 of these voters must return: agent-[12], agent-[12]\.")
        expect(page.get_by_role("alert")).to_contain_text(needed)
        expect(column(page, "members", "Role")).to_have_text(["voter", "voter", "voter", "learner"])

        # An agent that starts without a majority knows them, too.
        cluster.agents[0].kill()
        expect(tolerance).to_be_empty()
        start(0)
        voters = re.compile(r"voters must run: agent-[012], agent-[012], agent-[012]; start them ")
        expect(page.get_by_role("alert")).to_contain_text(voters)


def test_page_has_one_entry_for_a_set_and_shows_who_waits_for_it(page: Page, agent: HttpAgent) -> None:
    markup = "<img src=x onerror=alert(1)>"
    agent.acquire("ada", names=[f"data/{number:03}" for number in range(256)])
    agent.acquire("bob", names=[markup], subtrees=["src"])
    gpu = agent.acquire("carol", name="gpu/0")
    agent.acquire("carol", name="gpu/1")
    agent.acquire("carol", name="tests/a.py")
    agent.queue("dan", name="src/main.rs")
    agent.queue("eve", any_of=["gpu/0", "gpu/1"])
    agent.queue("fay", names=["free/1", "free/2"], subtrees=["tests"])
    page.goto(agent.url_with_password)

    data, source = "data/000, data/001, data/002 and 253 more", f"{markup}, subtree src"
    expect(column(page, "leases", "Name")).to_have_text([source, data, "gpu/0", "gpu/1", "tests/a.py"])
    expect(column(page, "leases", "Waiting")).to_have_text(["1", "0", "1", "1", "1"])
    expect(column(page, "contended", "Name")).to_have_text([source, "gpu/0", "gpu/1", "tests/a.py", "free/1, free/2"])
    expect(column(page, "contended", "Holder")).to_have_text(["bob", "carol", "carol", "carol", "free"])
    eve, fay = "eve, for any of gpu/0, gpu/1", "fay, for all of free/1, free/2, subtree tests"
    expect(column(page, "contended", "Waiting")).to_have_text(["dan", eve, eve, fay, fay])
    expect(page.locator("#events span", has_text="ada")).to_have_text([f"ada got all of {data}"])
    expect(page.locator("#timeline .lane", has_text="data/")).to_have_count(1)

    page.locator("#leases").get_by_role("button", name=data).click()
    expect(page.locator(".details")).to_contain_text("data/254, data/255")
    expect(page.locator(".details")).to_contain_text("To take the whole set away: leasehold revoke 'data/000'")
    assert page.locator("img").count() == 0

    agent.release(gpu)
    expect(page.locator("#events span", has_text="eve")).to_have_text(
        ["eve got gpu/0", "eve waits for any of gpu/0, gpu/1"]
    )
    expect(page.locator('#timeline [title="eve waits"]')).to_have_count(0)

    # A name inside a subtree finds the subtree.
    page.locator("#filter").fill("src/m")
    expect(column(page, "leases", "Name")).to_have_text(["subtree src and 1 more"])
    expect(column(page, "contended", "Waiting")).to_have_text(["dan"])


def test_page_shows_failing_shards_and_workers(page: Page, agent: HttpAgent) -> None:
    # The bitmap has the shards 2 and 7. Only the last worker has joined after the presences of the others.
    for number, (name, status) in enumerate([
        ("ada", '"joined":1,"failed":"2"'),
        ("bob", '"joined":2,"failed":"#EC"'),
        ("eve", '"joined":3,"failed":"4-6","failing":true'),
        ("new", '"failed":"4000000000"'),
    ]):
        metadata = f'{{"shards":8,"worker":"{number}","rules":2,{status}}}'
        agent.acquire(name, name="orders/shards/workers", mode="shared", metadata=metadata)
    page.goto(agent.url_with_password)

    expect(column(page, "groups", "Workers")).to_have_text(["4, 1 waiting"])
    failures = ["every shard at eve", "1 shard at every worker: 2", "1 shard at some workers: 7"]
    expect(column(page, "groups", "Failing").locator("div div")).to_have_text(failures)
    page.locator("#groups").get_by_role("button", name="orders").click()
    expect(page.locator(".details li")).to_have_text([
        "ada: 0 shards; fails at 1 shard: 2",
        "bob: 0 shards; fails at 2 shards: 2, 7",
        "eve: 0 shards; fails at every shard",
        "new: 0 shards; waits for an older worker that doesn't answer",
    ])


def test_page_sums_up_a_shard_group(page: Page, agent: HttpAgent) -> None:
    # Two workers have the same agent name, and one has no shards.
    for number, (name, shards) in enumerate([("pod", range(20)), ("pod", range(20, 37)), ("spare", [])]):
        metadata = json.dumps({"shards": 40, "worker": f"{number:016x}"})
        agent.acquire(name, name="orders/shards/workers", mode="shared", metadata=metadata)
        for shard in shards:
            agent.acquire(name, name=f"orders/shards/{shard}", metadata=metadata)
    agent.acquire("ada", name="no-group/shards/workers", mode="shared", metadata="null")
    page.goto(agent.url_with_password)

    cells = ["orders", "40", "3", "0 to 20", "3 shards: 37\u201339", "none"]
    expect(page.locator("#groups td")).to_have_text(cells)
    expect(column(page, "leases", "Name")).to_have_text(["no-group/shards/workers"])
    expect(page.get_by_text("pod got 20 shards of orders")).to_be_visible()
    expect(page.locator("#timeline .lane", has_text="orders")).to_have_count(0)
    page.locator("#groups").get_by_role("button", name="orders").click()
    expect(page.locator(".details li")).to_have_text(["pod: 20 shards", "pod: 17 shards", "spare: 0 shards"])
    page.get_by_role("button", name="List its leases").click()
    expect(page.locator("#leases-pager")).to_contain_text("1 to 25 of 40")


def test_members_and_contended_leases_come_before_thousands_of_others(page: Page, agent: HttpAgent) -> None:
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda number: agent.acquire("ada", name=f"job/{number:04}"), range(2_000)))
    agent.acquire("bob", name="zebra")
    agent.queue("carol", names=["zebra", "zoo"])
    page.goto(agent.url_with_password)

    def expect_contended_on_the_first_screen() -> None:
        expect(column(page, "contended", "Name")).to_have_text(["zebra", "zoo"])
        expect(column(page, "contended", "Holder")).to_have_text(["bob", "free"])
        page.evaluate("scrollTo(0, 0)")
        for table in ["#members", "#contended"]:
            expect(page.locator(table)).to_be_in_viewport(ratio=1)

    expect_contended_on_the_first_screen()
    pager, names = page.locator("#leases-pager"), column(page, "leases", "Name")
    expect(pager).to_contain_text("1 to 25 of 2001")
    pager.get_by_role("button", name="Next").click()
    expect(names.first).to_have_text("job/0025")
    page.locator("#filter").fill("job/199")
    expect(names).to_have_text([f"job/199{digit}" for digit in range(10)])

    # Now the cluster has more names than the page loads at a time, and the contended ones are not among the first.
    for number in range(10):
        agent.acquire("dan", names=[f"files/{number}/{file:03}" for file in range(1_000)])
    page.locator("#filter").fill("")
    expect(pager).to_contain_text("1 to 10 of 10 loaded")
    expect(page.locator("#incomplete")).to_contain_text("Not all leases are loaded")
    expect_contended_on_the_first_screen()
    pager.get_by_role("button", name="Next").click()
    expect(names.first).to_have_text("job/0000")
    pager.get_by_role("button", name="Previous").click()
    expect(names.first).to_contain_text("files/0/000")


def test_page_says_why_a_lease_expired_and_warns_of_no_absent_watchdog(page: Page, agent: HttpAgent) -> None:
    agent.post("/v1/acquire", 200, agent="ada", name="writer", lease_id=str(uuid.uuid4()), ttl_ms=2_000)
    agent.acquire("bob", name="orders")
    page.goto(agent.url_with_password)
    expect(page.locator("#events")).to_contain_text("ada no longer has writer: expired, because it fell silent")

    page.locator("#leases").get_by_role("button", name="orders").click()
    expect(page.locator(".details")).to_contain_text("leasehold revoke 'orders'")
    expect(page.locator("#leases")).not_to_contain_text("watchdog")


def test_failed_job_is_not_green(page: Page, agent: HttpAgent) -> None:
    for name, exit_code in [("backup", 3), ("report", 0)]:
        agent.release(agent.acquire("cron", name=name, cron="@yearly"), exit_code)
    page.goto(agent.url_with_password)

    def is_green(element: Locator, css_property: str) -> bool:
        color = element.evaluate("(element, name) => getComputedStyle(element).getPropertyValue(name)", css_property)
        red, green = (int(part) for part in re.findall(r"\d+", color)[:2])
        return green > red + 20

    expect(page.get_by_text("cron no longer has backup: released, failed with exit code 3")).to_be_visible()
    for name, has_succeeded in [("backup", False), ("report", True)]:
        bar = page.locator("#timeline .lane", has_text=name).locator('.bar[title="cron"]')
        assert is_green(bar, "background-color") == has_succeeded
        assert is_green(page.get_by_text(f"cron got {name}"), "color") == has_succeeded


def test_jobs_are_listed_with_the_failed_ones_first(page: Page, agent: HttpAgent) -> None:
    for number in range(11):
        agent.release(agent.acquire("web1", name=f"backup-{number:02}", cron="@yearly"))
    agent.release(agent.acquire("web2", name="z/<b>invoices</b>", cron="@yearly"), 3)
    page.goto(agent.url_with_password)

    expect(column(page, "jobs", "Result")).to_have_text(["failed (exit code 3)"] + ["ok"] * 9)
    expect(column(page, "jobs", "Name").first).to_have_text("z/<b>invoices</b>")
    expect(column(page, "jobs", "On").first).to_have_text("web2")
    expect(page.locator("#jobs-pager")).to_contain_text("1 to 10 of 12")

    agent.acquire("web3", name="z/<b>invoices</b>", cron="@yearly", retry_failed=True)
    page.locator("#filter").fill("z/")
    expect(column(page, "jobs", "Result")).to_have_text([re.compile("running for .*, after a failure")])
    page.set_viewport_size({"width": 360, "height": 640})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    page.locator("#filter").fill("none")
    expect(page.locator("#jobs-section")).to_be_hidden()


def test_simultaneous_leases_do_not_cover_each_other(page: Page, agent: HttpAgent) -> None:
    for number in range(10):
        agent.acquire(f"reader-{number}", name="catalog", mode="shared")
    agent.queue("writer", name="catalog")
    page.goto(agent.url_with_password)
    expect(page.locator("#timeline .bar.waiting")).to_have_count(1)
    track, *bars = page.evaluate(
        "[...document.querySelectorAll('#timeline .track, #timeline .bar')].map(it => it.getBoundingClientRect())"
    )
    edges = [track["top"], *(bar[edge] for bar in bars for edge in ("top", "bottom")), track["bottom"]]
    assert edges == sorted(edges)
    expect(page.locator('#timeline .bar[title="2 more leases"]')).to_have_count(1)


def green_parts(page: Page) -> Locator:
    """With one agent: its readiness, the cluster's tolerance, and its row. Past events keep their colors."""
    return page.locator("header .good, table .good")


def test_page_is_not_green_while_its_agent_hangs(page: Page, agent: HttpAgent) -> None:
    agent.acquire("ada", name="orders")
    page.goto(agent.url_with_password)
    expect(green_parts(page)).to_have_count(3)
    page.locator("body").select_text()

    process = agent.cluster.agents[0].process
    process.send_signal(signal.SIGSTOP)
    expect(green_parts(page)).to_have_count(0)
    expect(page.get_by_role("alert")).to_contain_text("doesn't answer")

    # A click draws the old tables again.
    page.get_by_role("button", name="orders").click()
    assert green_parts(page).count() == 0

    process.send_signal(signal.SIGCONT)
    expect(green_parts(page)).to_have_count(3)
    expect(page.get_by_role("alert")).to_be_hidden()


def test_page_is_not_green_after_an_error(page: Page, agent: HttpAgent) -> None:
    page.goto(agent.url_with_password)
    for path, status, body, alert, green_count in [
        ("**/*", 502, "<h1>Bad Gateway</h1>", "status 502", 0),
        ("**/*", 200, "<h1>Log in</h1>", "any proxy", 0),
        ("**/*", 200, "{}", "doesn't answer", 0),
        ("**/v1/**", 401, '{"detail": "no bearer token"}', "no bearer token", 0),
        # The first line still has fresh answers.
        ("**/v1/members*", 503, '{"detail": "overloaded"}', "overloaded", 2),
    ]:
        expect(green_parts(page)).to_have_count(3)
        page.route(path, lambda route, _, status=status, body=body: route.fulfill(status=status, body=body))
        expect(page.get_by_role("alert")).to_contain_text(alert)
        expect(green_parts(page)).to_have_count(green_count)
        page.unroute_all(behavior="wait")


def test_hidden_page_does_not_stay_green(page: Page, agent: HttpAgent) -> None:
    page.goto(agent.url_with_password)
    expect(green_parts(page)).to_have_count(3)

    # A browser without a screen hides no tab.
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
    expect(green_parts(page)).to_have_count(0)
    page.evaluate("delete document.hidden")
    expect(green_parts(page)).to_have_count(3)


def select(element: Locator, text: str) -> None:
    element.evaluate(
        """({ firstChild: node }, text) => {
            const start = node.data.indexOf(text);
            getSelection().setBaseAndExtent(node, start, node, start + text.length);
        }""",
        text,
    )


def test_refresh_keeps_the_selected_text(page: Page, agent: HttpAgent) -> None:
    agent.acquire("ada", name="orders")
    page.goto(agent.url_with_password)
    button = page.locator("#leases").get_by_role("button", name="orders")
    button.click()

    for number, (part, text) in enumerate([
        ("#leases code", "leasehold revoke 'orders'"),
        ("#leases span", "ada"),
        ("#members td", agent.cluster.addresses[0]),
        ("#summary", "agent-0"),
        ("#summary", "term"),
        ("#tolerance", "The cluster grants"),
        ("#timeline .lane > div", "orders"),
        ("#events span", "ada got orders"),
    ]):
        select(page.locator(part, has_text=text), text)

        # Both add lines above the selection.
        agent.queue(f"waiter-{number}", name="orders")
        agent.acquire("bob", name=f"earlier/{number}")
        expect(page.locator(".details li")).to_have_count(number + 1)
        expect(page.get_by_text(f"bob got earlier/{number}")).to_be_visible()
        expect(column(page, "leases", "Name")).to_have_count(number + 2)
        assert page.evaluate("String(getSelection())") == text
    expect(button).to_be_focused()


def test_selection_follows_a_row_that_changes_its_place(page: Page, agent: HttpAgent) -> None:
    for holder, name in [("ada", "a"), ("bob", "b")]:
        agent.acquire(holder, name=name)
        agent.queue("first", name=name)
    page.goto(agent.url_with_password)
    select(page.locator("#contended span", has_text="bob"), "bob")

    for name, holders in [("b", ["bob", "ada"]), ("a", ["ada", "bob"])]:
        agent.queue("second", name=name)
        expect(column(page, "contended", "Holder")).to_have_text(holders)
        assert page.evaluate("String(getSelection())") == "bob"


def test_page_counts_the_names_and_waiters_that_it_leaves_out(page: Page, agent: HttpAgent) -> None:
    for number in range(33):
        agent.acquire("ada", name=f"job/{number:02}")
    for number in range(52):
        agent.queue(f"waiter-{number}", name="job/00")
    page.goto(agent.url_with_password)

    expect(page.locator("#timeline")).to_contain_text("leaves out 3 more names")
    page.locator("#leases").get_by_role("button", name="job/00").click()
    expect(page.locator(".details li")).to_have_count(50)
    expect(page.locator(".details")).to_contain_text("and 2 more")
