"""The features, each with its job for a size N. A job uses the operations of `callers.py`, so all get the same one."""

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from callers import (
    Asyncio,
    AsyncRedis,
    Caller,
    Cli,
    Etcd,
    Etcdctl,
    Flock,
    Http,
    Redis,
    Request,
    Rust,
    Threads,
)

LIBRARIES = (Rust, Threads, Asyncio)
OURS = (*LIBRARIES, Http, Cli)
ALL = (*OURS, Redis, Etcd, Etcdctl, Flock)

# A short operation is repeated until it has reached one of these.
REPEATS_MAX = 200
REPEAT_SECONDS = 0.4
# The longest wait that a user must not notice.
PROMPT_SECONDS = 0.1
# Of all callers together, when the CPU time is measured.
PAIRS = 4096


class Feature(NamedTuple):
    titles: tuple[str, ...]
    """One for each figure."""
    sizes: tuple[int, ...]
    """The usual one first."""
    measure: Callable[[Caller, int], list[float]]
    kinds: tuple[type[Caller], ...]
    grows: bool = False
    """Whether the job grows in proportion to N. Otherwise N must not matter."""
    limit: Callable[[list[float], int], float | None] = lambda figures, figure: None
    """The most seconds for a figure, if that decides instead of its growth."""


def repeated(measure: Callable[[], float]) -> list[float]:
    end = time.monotonic() + REPEAT_SECONDS
    times = [measure()]
    while len(times) < REPEATS_MAX and time.monotonic() < end:
        times.append(measure())
    return [median(times)]


def names(prefix: str, size: int) -> list[str]:
    """Each size has names of its own, because the leases of the smaller size remain."""
    return [f"{prefix}-{size}/{number}" for number in range(size)]


def each(prefix: str, size: int, **options: Any) -> list[Request]:
    return [Request([name], **options) for name in names(prefix, size)]


def pair(request: Request, caller: Caller) -> list[float]:
    return repeated(partial(caller.time, "pair", request))


def pair_beside(request: Request, caller: Caller, size: int) -> list[float]:
    caller.time("hold", each("held", size, watchdog=request.watchdog, hold_at_most=request.hold_at_most))
    return pair(request, caller)


def cpu_time(caller: Caller, size: int) -> list[float]:
    """That of all threads of this process. The servers have processes of their own."""
    requests = each("own", size)
    caller.time("pairs", requests, 1)

    began = time.process_time()
    caller.time("pairs", requests, PAIRS // size)
    return [(time.process_time() - began) / PAIRS]


def pair_among_holders(caller: Caller, size: int, **options: Any) -> list[float]:
    request = Request([f"common-{size}"], **options)
    caller.time("hold", [request] * size)
    return pair(request, caller)


def pair_of_set(field: str, caller: Caller, size: int, **options: Any) -> list[float]:
    return pair(Request(**{field: names("set", size)}, **options), caller)


def job_list(caller: Caller, size: int) -> list[float]:
    caller.other.time("crowd", each("past", size, is_job=True))
    return repeated(partial(caller.time, "jobs", f"past-{size}/", size))


def job(caller: Caller, size: int) -> list[float]:
    caller.other.time("crowd", each("past", size, is_job=True))
    return repeated(lambda: caller.time("pair", Request([f"job/{time.monotonic_ns()}"], is_job=True)))


def loops(caller: Caller, size: int) -> list[float]:
    first, second = type(caller)(caller.site), type(caller)(caller.site)
    start = first.time("loops", names("loop", size)) + first.time("begun", size)

    second.time("loops", names("loop", size))
    caller.site.wait_until(lambda status: status["waiters"] >= size)
    handover = first.time("close") + second.time("begun", size)

    second.time("close")
    return [start, handover]


def crowd(requests: Callable[[int], list[Request]], caller: Caller, size: int) -> list[float]:
    return repeated(partial(caller.time, "crowd", requests(size)))


def for_one_name(size: int) -> list[Request]:
    return [Request(["common"])] * size


def transfers(size: int) -> list[Request]:
    """Each task locks 10 of 100 names, in a deadlock group of its own."""
    draw = random.Random(size)
    return [Request(draw.sample(names("account", 100), 10), program=f"task-{task}") for task in range(size)]


def cancelled_sets(caller: Caller, size: int) -> list[float]:
    requests = transfers(size)
    with ThreadPoolExecutor(1) as pool:
        began = time.perf_counter()
        caller.time("queue", requests)
        caller.site.wait_until(lambda status: status["leases"] + status["waiters"] >= size)
        queueing = time.perf_counter() - began

        renewal = pool.submit(caller.other.time, "longest_renewal")
        began = time.perf_counter()
        caller.time("leave")
        caller.site.wait_until(lambda status: status["waiters"] == 0)
        return [queueing, time.perf_counter() - began, renewal.result()]


def cancelled_subtrees(caller: Caller, size: int) -> list[float]:
    """Every second task waits for a whole folder, and the others for one of seven below it."""
    folders = ["folder" if task % 2 == 0 else f"folder/{task % 7}" for task in range(size)]
    requests = [Request([name], subtrees=[folder]) for name, folder in zip(names("own", size), folders, strict=True)]
    return [caller.time("longest_renewal_embedded", requests)]


def limit_of_cancelled_sets(figures: list[float], figure: int) -> float | None:
    return [None, 10 * figures[0], PROMPT_SECONDS][figure]


def prompt(figures: list[float], figure: int) -> float:
    return PROMPT_SECONDS


def start_yielding(caller: Caller, size: int) -> None:
    before = caller.site.status()["leases"]
    caller.time("queue", each("yielding", size, yields=True))
    caller.site.wait_until(lambda status: status["leases"] >= before + size)
    # Each new lease reads its queue once, which is no part of a recall.
    time.sleep(size / 5000)


def recall(caller: Caller, size: int) -> list[float]:
    start_yielding(caller, size)
    return [median(caller.other.time("pair", request) for request in each("yielding", size)[:: size // 10])]


def recall_subtree(caller: Caller, size: int) -> list[float]:
    start_yielding(caller, size)
    return [caller.other.time("pair", Request(subtrees=[f"yielding-{size}"]))]


def close(caller: Caller, size: int) -> list[float]:
    own = type(caller)(caller.site)
    own.time("hold", each("held", size))
    seconds = own.time("close")
    assert (left := caller.site.status()["leases"]) == 0, f"the close has left {left} leases"
    return [seconds]


def listing(caller: Caller, size: int) -> list[float]:
    caller.other.time("hold", each("held", size))
    return repeated(partial(caller.time, "leases", f"held-{size}/", size))


def holder(caller: Caller, size: int) -> list[float]:
    before = caller.site.status()["waiters"]
    caller.other.time("queue", [Request([f"common-{size}"])] * (1 + size))
    caller.site.wait_until(lambda status: status["waiters"] >= before + size)
    return repeated(partial(caller.time, "holder", f"common-{size}"))


def locked(caller: Caller, size: int) -> list[float]:
    return repeated(partial(caller.time, "locked", Request(names("set", size))))


def revoke(caller: Caller, size: int) -> list[float]:
    caller.other.time("hold", [Request([f"common-{size}"], shared=True)] * size)
    return [caller.time("revoke", f"common-{size}")]


def watch(caller: Caller, size: int) -> list[float]:
    since = caller.other.index()
    caller.other.time("hold", each("held", size))
    return repeated(partial(caller.time, "watch", f"held-{size}/", since, size))


def with_new_name(operation: str, caller: Caller, size: int) -> list[float]:
    return repeated(lambda: caller.time(operation, f"new-{time.monotonic_ns()}", size))


def sql_fence(caller: Caller, size: int) -> list[float]:
    assert isinstance(caller, Threads)
    with caller.fenced_transactions(Request(names("row", size))) as transaction:
        return repeated(transaction)


def connect(caller: Caller, size: int) -> list[float]:
    return repeated(partial(caller.time, "connect", caller.addresses(silent=size)))


def local(caller: Caller, size: int) -> list[float]:
    folder = str(caller.site.folder / "local")
    caller.time("local", folder)
    time.sleep(size)
    return [caller.time("local", folder)]


FEATURES = [
    Feature(("a pair, beside N leases",), (10, 1000), partial(pair_beside, Request(["free"])), ALL),
    Feature(("N callers, a name each",), (10, 100), partial(crowd, partial(each, "own")), ALL, grows=True),
    Feature(("N callers for one name",), (10, 100), partial(crowd, for_one_name), ALL, grows=True),
    Feature(("the CPU time of N callers for a pair",), (1, 64), cpu_time, (Threads, Asyncio, Redis, AsyncRedis)),
    Feature(("a shared pair, beside N readers",), (10, 500), partial(pair_among_holders, shared=True), (*OURS, Flock)),
    Feature(("a permit, beside N permits",), (10, 500), partial(pair_among_holders, permits=1000), OURS),
    Feature(
        ("a pair with the watchdog, beside N such leases",),
        (10, 1000),
        partial(pair_beside, Request(["free"], watchdog=True)),
        (*LIBRARIES, Cli),
    ),
    Feature(
        ("a pair with `hold_at_most`, beside N such leases",),
        (10, 10_000),
        partial(pair_beside, Request(["free"], hold_at_most=600)),
        (*LIBRARIES, Cli),
    ),
    Feature(("a scheduled job, beside N past runs",), (50, 5000), job, OURS),
    Feature(("a list of N jobs",), (50, 5000), job_list, OURS, grows=True),
    Feature(("N loops begin", "another replica takes them over"), (2, 100), loops, (*LIBRARIES, Cli), grows=True),
    Feature(("a set of N names",), (10, 1024), partial(pair_of_set, "names"), OURS, grows=True),
    Feature(("a set of N subtrees",), (10, 1024), partial(pair_of_set, "subtrees"), OURS, grows=True),
    Feature(("any one of N names",), (10, 1024), partial(pair_of_set, "names", is_any=True), OURS, grows=True),
    Feature(("`locked()` of a set of N names",), (10, 1024), locked, (Threads, Asyncio), grows=True),
    Feature(
        ("ten subtrees, beside N leases",),
        (30, 30_000),
        partial(pair_beside, Request(subtrees=names("folder", 10))),
        OURS,
    ),
    Feature(("N callers for overlapping sets",), (10, 100), partial(crowd, transfers), OURS, grows=True),
    Feature(
        ("N overlapping sets queue", "they are cancelled", "the longest renewal meanwhile"),
        (600, 6000),
        cancelled_sets,
        (*LIBRARIES, Http),
        grows=True,
        limit=limit_of_cancelled_sets,
    ),
    Feature(
        ("the longest renewal at an embedded agent in memory, while N subtrees are cancelled",),
        (600, 6000),
        cancelled_subtrees,
        (Rust,),
        limit=prompt,
    ),
    Feature(("a recall of one of N yielding leases",), (100, 10_000), recall, LIBRARIES, limit=prompt),
    Feature(("a subtree recalls N yielding writers",), (2, 200), recall_subtree, LIBRARIES, grows=True),
    Feature(("a close with N leases",), (1000, 100_000), close, LIBRARIES, grows=True),
    Feature(("a list of N leases",), (1000, 100_000), listing, (*OURS, Redis, Etcd), grows=True),
    Feature(("the holder of a name with N waiters",), (10, 1000), holder, LIBRARIES),
    Feature(("the holder, and a list of the N waiters",), (10, 1000), holder, (Http, Cli), grows=True),
    Feature(("a revocation of N readers",), (10, 500), revoke, (*LIBRARIES, Cli), grows=True),
    Feature(("a watch reads N changes",), (100, 5000), watch, (*OURS, Etcd), grows=True),
    Feature(("an election with N observers",), (10, 100), partial(with_new_name, "elect"), LIBRARIES, grows=True),
    Feature(("N shards come and go",), (256, 4096), partial(with_new_name, "shards"), LIBRARIES, grows=True),
    Feature(("N writes through a `Fence`",), (100, 1000), partial(with_new_name, "fence"), (Rust, Threads), grows=True),
    Feature(("a `SqlFence` transaction with N names",), (10, 1024), sql_fence, (Threads,), grows=True),
    Feature(("a first pair, behind N silent agents",), (0, 1), connect, (*LIBRARIES, Cli, Etcdctl), limit=prompt),
    Feature(("a local pair, after N s of idling",), (1, 11), local, (Threads, Cli), limit=prompt),
]
