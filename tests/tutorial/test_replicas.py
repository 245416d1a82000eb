import os
import time
from functools import partial
from random import Random
from signal import SIGKILL, SIGTERM

import programs
import pytest
from fleet import HOSTS, OUTSIDE, Container, Fleet
from http_client import HttpClient
from output import SLOT, TOKEN

SLOT_SECONDS = 5
START_SECONDS_MAX = 12
# Longer than the bootstrap wait, so a client may find the name only when the cluster grants.
DNS_DELAY_MAX = 15


def seeds() -> range:
    """LEASEHOLD_SEEDS is one seed, or a range such as `0..30`."""
    first, _, end = os.environ.get("LEASEHOLD_SEEDS", "0..2").partition("..")
    found = range(int(first), int(end) if end else int(first) + 1)
    assert found, "LEASEHOLD_SEEDS has no seed"
    return found


def start_in_any_order(fleet: Fleet, random: Random) -> None:
    starts = {host: random.uniform(0, START_SECONDS_MAX) for host in {*HOSTS, *fleet.agent_hosts}}
    events = [(starts[host], partial(fleet.start, host)) for host in HOSTS]
    if fleet.has_clients:
        events.append((starts[OUTSIDE], fleet.start_agent))
    for host in fleet.agent_hosts:
        delay = random.choice([0, random.uniform(0, DNS_DELAY_MAX)])
        events.append((starts[host] + delay, partial(fleet.list_in_dns, host)))

    # The first replica may stop and start again while it waits for the last agent.
    first, last_agent = min(HOSTS, key=starts.get), max(starts[host] for host in fleet.agent_hosts)
    if starts[first] < last_agent and (number := random.choice([None, SIGTERM, SIGKILL])):
        stop, start = sorted(random.uniform(starts[first], last_agent) for _ in range(2))
        events += [(stop, partial(fleet.stop, first, number)), (start, partial(fleet.start, first))]

    begin = time.monotonic()
    for seconds, event in sorted(events, key=lambda event: event[0]):
        time.sleep(max(0, begin + seconds - time.monotonic()))
        event()


def start_at_once(fleet: Fleet) -> None:
    for host in fleet.agent_hosts:
        fleet.list_in_dns(host)
    if fleet.has_clients:
        fleet.start_agent()
        fleet.wait_for_grant()
    for host in HOSTS:
        fleet.start(host)


def expect_loops(fleet: Fleet) -> Container:
    """One replica works, and all others are queued. Returns the one that works."""
    since = time.time()
    running = {replica.name: replica for replica in fleet.replicas.values()}
    hostnames = {replica.hostname for replica in running.values()}
    for replica in running.values():
        replica.wait_for_handler()

    def has_all() -> bool:
        is_working = fleet.output.find(TOKEN, since)
        return is_working and hostnames <= fleet.hostnames(fleet.program.loop, "held_by", "queue")

    fleet.expect(f"one of {list(running)} works, and the others wait", has_all, fleet.program.first_line_seconds)
    return running[fleet.output.find(TOKEN, since)[-1].process]


def expect_report(fleet: Fleet) -> None:
    since = time.time()
    time.sleep(SLOT_SECONDS - since % SLOT_SECONDS)
    fleet.expect("the job reports", lambda: fleet.output.find(SLOT, since))


def expect_answers(fleet: Fleet) -> None:
    """The service of each replica names a scheduler."""
    for host in fleet.replicas:
        client = HttpClient(fleet.network.hosts[host], programs.HTTP_PORT)
        fleet.stack.callback(client.close)
        fleet.expect(f"host {host} answers", lambda client=client: "is replica-" in client.request("/")[1])


def take_over_in_turn(fleet: Fleet, random: Random, expect_other_work) -> Container:
    """Replaces the replica that works, until each of the first ones has worked. Returns the last of them."""
    idle = set(fleet.replicas.values())
    holder = expect_loops(fleet)
    fleet.wait_for_voters()

    # The queue is first in, first out. But a starved holder loses its lease, and its turn.
    for _ in range(3 * len(HOSTS)):
        expect_other_work(fleet)
        idle.discard(holder)
        if not idle:
            return holder

        stopped, number = holder, random.choice([SIGTERM, SIGKILL])
        fleet.stop(stopped.host, number)
        if number == SIGKILL:
            fleet.wait_for_expiry(stopped)
        expect_loops(fleet)

        fleet.start(stopped.host)
        fleet.wait_for_voters()
        holder = expect_loops(fleet)
    pytest.fail(f"{[replica.name for replica in idle]} never took over")


@pytest.mark.parametrize("role", ["members", "clients"])
@pytest.mark.parametrize("program", [programs.python, programs.rust])
@pytest.mark.parametrize("seed", seeds(), ids="seed={}".format)
def test_each_replica_of_the_tutorial_takes_over(new_fleet, seed, program, role):
    fleet, random = new_fleet(program(), role), Random(f"{seed} {program.__name__} {role}")
    start_in_any_order(fleet, random)
    last = take_over_in_turn(fleet, random, expect_report)

    # Any replica may win a slot. So only one that is alone shows that its own job runs.
    for host in fleet.replicas.keys() - {last.host}:
        fleet.stop(host, SIGTERM)
    expect_loops(fleet)
    expect_report(fleet)
    fleet.stop(last.host, SIGTERM)
    fleet.output.check()


@pytest.mark.parametrize("program", [programs.gunicorn, programs.uvicorn])
@pytest.mark.parametrize("seed", seeds(), ids="seed={}".format)
def test_each_replica_of_the_service_takes_over(new_fleet, seed, program):
    fleet, random = new_fleet(program(), "members"), Random(f"{seed} {program.__name__}")
    start_in_any_order(fleet, random)
    last = take_over_in_turn(fleet, random, expect_answers)

    fleet.stop(last.host, SIGTERM)
    expect_loops(fleet)
    fleet.output.check()


def test_job_ends_its_process_pool(new_fleet):
    fleet = new_fleet(programs.python().with_step("report", "after_process_pool"), "clients")
    start_at_once(fleet)
    holder = expect_loops(fleet)
    expect_report(fleet)

    fleet.stop(holder.host, SIGTERM)
    expect_loops(fleet)
    expect_report(fleet)
    fleet.output.check()


@pytest.mark.parametrize(
    "program, function, role", [(programs.python, "relay", "clients"), (programs.gunicorn, "schedule", "members")]
)
def test_work_has_a_thread_pool_in_its_grace_period(new_fleet, program, function, role):
    fleet = new_fleet(program().with_step(function, "before_thread_pool"), role)
    start_at_once(fleet)
    holder = expect_loops(fleet)

    since = time.time()
    fleet.stop(holder.host, SIGTERM)
    assert holder.name in {line.process for line in fleet.output.find("finishing", since)}, "the last step is missing"
    expect_loops(fleet)
    fleet.output.check()


def stop_in_blocking_step(fleet: Fleet, exit_code: int) -> Container:
    """The process must end before its successor begins. Returns it."""
    start_at_once(fleet)
    holder = expect_loops(fleet)
    fleet.wait_for_voters()

    fleet.stop(holder.host, SIGTERM, exit_code)
    fleet.wait_for_expiry(holder)
    expect_loops(fleet)
    assert holder.name in {line.process for line in fleet.output.find("blocking with")}
    fleet.output.check()
    return holder


def test_blocking_step_in_python_ends_with_its_process(new_fleet):
    stop_in_blocking_step(new_fleet(programs.python().with_step("relay", "before_blocking_step"), "clients"), 0)


@pytest.mark.parametrize("role", ["members", "clients"])
def test_blocking_step_in_rust_is_logged_and_ends_with_its_process(new_fleet, role):
    fleet = new_fleet(programs.rust("blocking"), role)
    holder = stop_in_blocking_step(fleet, 1)
    assert holder.name in {line.process for line in fleet.output.find(r"ERROR.*\brelay\b")}
