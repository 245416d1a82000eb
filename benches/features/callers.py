"""The interfaces of leasehold, and the other systems. Each has those of these operations that it offers:

| operation | does |
| --- | --- |
| `pair`, `crowd` | acquire and release one request, or many at the same time |
| `pairs` | gives each request a thread or task, which makes so many pairs |
| `hold` | acquires, and keeps the leases. HTTP and the CLI leave that to another client |
| `queue`, `leave` | acquire in the background; cancel that. A lease that yields is acquired again after each recall |
| `leases`, `jobs`, `holder`, `locked`, `watch` | read, and check the answer |
| `elect` | starts observers, and campaigns until each has seen the leader |
| `loops`, `begun` | start a loop for each name, whose work lasts until its recall; wait until so many have begun |
| `connect`, `local` | make a pair with a new client, of these addresses or of the local cluster |
| `revoke`, `shards`, `fence`, `close` | as the methods of the library |
"""

import asyncio
import fcntl
import json
import os
import signal
import socket
import subprocess
import threading
import time
import uuid
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import leasehold
import psycopg
import redis
import redis.asyncio
from http_agent import HttpAgent
from http_client import HttpClient
from processes import SHARED_VARIABLES, clean_environment

# Redis and etcd use no TLS here either.
SHARED_VARIABLES["LEASEHOLD_DANGER_PLAINTEXT"] = "true"

# These three are also in `caller.rs`.
TTL_SECONDS = 60
JOB_SCHEDULE = "@yearly"
ACQUIRES_AT_ONCE = 500
FENCE_TABLE = "CREATE TABLE IF NOT EXISTS fence (name TEXT PRIMARY KEY, token BIGINT NOT NULL, writes BIGINT NOT NULL)"

# A waiter of Redis can only ask again.
REDIS_POLL_SECONDS = 0.001
ETCD_TRANSACTION_MAX = 128
HTTP_CONNECTIONS = 16


class Request(NamedTuple):
    names: Sequence[str] = ()
    subtrees: Sequence[str] = ()
    is_any: bool = False
    shared: bool = False
    permits: int | None = None
    is_job: bool = False
    watchdog: bool = False
    hold_at_most: int | None = None
    yields: bool = False
    program: str | None = None


class Site:
    """What the callers of one measurement share. The cluster starts at its first use."""

    def __init__(self, stack: ExitStack, folder: Path, built: Path) -> None:
        self.stack = stack
        self.folder = folder
        self.built = built

    @cached_property
    def agent(self) -> HttpAgent:
        agent = HttpAgent(self.stack, self.folder, self.built / "leasehold", size=3)
        agent.cluster.output("status", "--wait", "1m")
        return agent

    @property
    def addresses(self) -> list[str]:
        return self.agent.cluster.addresses

    def status(self) -> dict[str, Any]:
        return answer(self.agent.http, "/v1/status")

    def wait_until(self, is_reached: Callable[[dict[str, Any]], bool]) -> None:
        while not is_reached(self.status()):
            time.sleep(0.005)


def timed(call: Callable[..., object], *arguments: Any) -> float:
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def in_threads(call: Callable[[Any], object], arguments: Sequence[Any], threads: int | None = None) -> None:
    with ThreadPoolExecutor(threads or len(arguments)) as pool:
        list(pool.map(call, arguments))


def answer(http: HttpClient, path: str, body: object = None, statuses: Sequence[int] = (200, 204)) -> Any:
    status, content = http.request(path, body)
    assert status in statuses, f"{path}: {status} {content}"
    return content


def open_stream(http: HttpClient, path: str, body: object = None) -> HTTPConnection:
    connection = HTTPConnection("127.0.0.1", http.port)
    connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, http.headers)
    return connection


def read_until(lines: Iterator[bytes], word: bytes, count: int) -> None:
    while count > 0:
        count -= next(lines).count(word)


class Caller:
    title: str

    def __init__(self, site: Site) -> None:
        self.site = site

    def time(self, operation: str, *arguments: Any) -> float:
        """Executes an operation, and returns its seconds."""
        return timed(getattr(self, operation), *arguments)

    @cached_property
    def other(self) -> "Caller":
        """Another client of the same system."""
        return Rust(self.site)

    def index(self) -> int:
        """That of the last change."""
        return self.site.status()["applied"]

    def addresses(self, silent: int) -> list[str]:
        """Those of all servers. The first ones accept connections, and never answer."""
        cluster = self.site.agent.cluster
        status = self.site.status()
        leader = next(member["address"] for member in status["members"] if member["node"] == status["leader"])
        addresses = sorted(cluster.addresses, key=lambda address: address == leader)
        for address in addresses[:silent]:
            cluster.agents[cluster.addresses.index(address)].process.send_signal(signal.SIGSTOP)
        return addresses

    def hold(self, requests: list[Request]) -> None:
        self.other.time("hold", requests)

    def crowd(self, requests: list[Request]) -> None:
        in_threads(partial(self.time, "pair"), requests)

    def pairs(self, requests: list[Request], count: int) -> None:
        in_threads(lambda request: [self.time("pair", request) for _ in range(count)], requests)


class InEventLoop(Caller):
    """Its event loop has a thread, so that its tasks go on between the operations."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def time(self, operation: str, *arguments: Any) -> float:
        async def execute() -> float:
            began = time.perf_counter()
            await getattr(self, operation)(*arguments)
            return time.perf_counter() - began

        return asyncio.run_coroutine_threadsafe(execute(), self.loop).result()

    async def crowd(self, requests: list[Request]) -> None:
        await asyncio.gather(*map(self.pair, requests))

    async def pairs(self, requests: list[Request], count: int) -> None:
        async def repeat(request: Request) -> None:
            for _ in range(count):
                await self.pair(request)

        await asyncio.gather(*map(repeat, requests))


class Rust(Caller):
    """`caller.rs` has the operations, and times them itself."""

    title = "Rust"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        command = [site.built / "examples/features-caller", *site.addresses]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(command, text=True, bufsize=1, cwd=site.folder, **pipes)

    def time(self, operation: str, *arguments: Any) -> float:
        print(json.dumps({operation: arguments[0] if len(arguments) == 1 else arguments}), file=self.process.stdin)
        return float(self.process.stdout.readline())


class Python(Caller):
    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.client = leasehold.connect(site.addresses, name=f"python-{uuid.uuid4()}", danger_plaintext=True)
        self.held: list[leasehold.Lease] = []

    def lock(self, request: Request) -> leasehold.Lock:
        options = {
            "ttl": TTL_SECONDS,
            "shared": request.shared,
            "permits": request.permits,
            "cron": JOB_SCHEDULE if request.is_job else None,
            "timezone": "UTC" if request.is_job else None,
            "watchdog": request.watchdog,
            "hold_at_most": request.hold_at_most,
            "yield_to": request.yields,
            "yield_after": 0,
            "program": request.program,
        }
        if request.is_any:
            return self.client.lock_any(request.names, **options)
        if len(request.names) == 1:
            return self.client.lock(request.names[0], **options)
        return self.client.lock_all(request.names, subtrees=request.subtrees, **options)

    async def hold_in_tasks(self, requests: list[Request]) -> None:
        for first in range(0, len(requests), ACQUIRES_AT_ONCE):
            locks = map(self.lock, requests[first : first + ACQUIRES_AT_ONCE])
            self.held += await asyncio.gather(*(lock.aacquire() for lock in locks))

    async def release_in_tasks(self) -> None:
        """Python's close releases nothing."""
        for first in range(0, len(self.held), ACQUIRES_AT_ONCE):
            await asyncio.gather(*(lease.arelease() for lease in self.held[first : first + ACQUIRES_AT_ONCE]))


class Threads(Python):
    title = "threads"

    def pair(self, request: Request) -> None:
        with self.lock(request):
            pass

    def hold(self, requests: list[Request]) -> None:
        if len(requests) > ACQUIRES_AT_ONCE:
            # One after the other, they would take minutes.
            return asyncio.run(self.hold_in_tasks(requests))
        self.held += [self.lock(request).acquire() for request in requests]

    def queue(self, requests: list[Request]) -> None:
        def keep(lock: leasehold.Lock, yields: bool) -> None:
            with suppress(leasehold.Cancelled):
                while not is_over.is_set():
                    with lock as lease:
                        (lease.recalled if yields else is_over).wait()

        is_over = self.is_over = threading.Event()
        self.locks = [self.lock(request) for request in requests]
        self.threads = [
            threading.Thread(target=keep, args=(lock, request.yields))
            for lock, request in zip(self.locks, requests, strict=True)
        ]
        for thread in self.threads:
            thread.start()

    def leave(self) -> None:
        for lock in self.locks:
            lock.cancel()
        self.is_over.set()
        for thread in self.threads:
            thread.join()

    def leases(self, prefix: str, count: int) -> None:
        assert len(self.client.leases(prefix)) == count

    def jobs(self, prefix: str, count: int) -> None:
        assert len(self.client.jobs(prefix)) == count

    def holder(self, name: str) -> None:
        assert self.client.holder(name)

    def locked(self, request: Request) -> None:
        assert not self.lock(request).locked()

    def watch(self, prefix: str, since: int, count: int) -> None:
        with self.client.watch(prefix, prefix=True, since=since) as changes:
            assert all(next(changes).kind == "granted" for _ in range(count))

    def elect(self, name: str, count: int) -> None:
        observers = [self.client.election(name).observe() for _ in range(count)]
        assert not any(map(next, observers))
        with self.client.election(name).campaign():
            assert all(map(next, observers))

    def loops(self, names: list[str]) -> None:
        def work(lease: leasehold.Lease) -> None:
            self.beginnings.release()
            lease.recalled.wait()

        self.beginnings = threading.Semaphore(0)
        for name in names:
            self.client.singleton(name, work, ttl=TTL_SECONDS)

    def begun(self, count: int) -> None:
        for _ in range(count):
            self.beginnings.acquire()

    def connect(self, addresses: list[str]) -> None:
        with leasehold.connect(addresses, danger_plaintext=True) as client, client.lock("free"):
            pass

    def local(self, folder: str) -> None:
        os.environ["LEASEHOLD_LOCAL_DIR"] = folder
        for name in "ETCD", "POSTGRES", "REDIS":
            os.environ.pop(f"LEASEHOLD_{name}", None)
        with leasehold.local() as client, client.lock("free"):
            pass

    def revoke(self, name: str) -> None:
        assert self.client.revoke(name, "benchmark")

    def shards(self, group: str, count: int) -> None:
        with self.client.shards(group, count) as worker:
            shards = [next(worker) for _ in range(count)]
            leaving = threading.Thread(target=worker.close)
            leaving.start()
            # Without a recall, a shard would come again.
            shards[0].recalled.wait()
            in_threads(leasehold.Shard.release, shards, threads=64)
            leaving.join()

    def fence(self, file: str, count: int) -> None:
        fence = leasehold.Fence(self.site.folder / file)
        for _ in range(count):
            fence.admit_then(1, lambda: None)

    @contextmanager
    def fenced_transactions(self, request: Request) -> Iterator[Callable[[], float]]:
        """Yields a function that times an empty transaction on PostgreSQL."""

        def transaction() -> None:
            with fence.transaction(database):
                pass

        url = f"postgresql://test@{os.environ['LEASEHOLD_POSTGRES']}/postgres?sslmode=disable"
        with psycopg.connect(url, autocommit=True) as database, self.lock(request) as lease:
            database.execute(FENCE_TABLE)
            fence = leasehold.SqlFence.open(database, lease)
            yield partial(timed, transaction)

    def close(self) -> None:
        if self.held:
            asyncio.run(self.release_in_tasks())
        self.client.close()


class Asyncio(InEventLoop, Python):
    title = "asyncio"

    async def pair(self, request: Request) -> None:
        async with self.lock(request):
            pass

    async def hold(self, requests: list[Request]) -> None:
        await self.hold_in_tasks(requests)

    async def queue(self, requests: list[Request]) -> None:
        async def keep(lock: leasehold.Lock) -> None:
            while True:
                async with lock as lease:
                    await lease.recalled

        self.tasks = [asyncio.create_task(keep(self.lock(request))) for request in requests]

    async def leave(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)

    async def leases(self, prefix: str, count: int) -> None:
        assert len(await self.client.aleases(prefix)) == count

    async def jobs(self, prefix: str, count: int) -> None:
        assert len(await self.client.ajobs(prefix)) == count

    async def holder(self, name: str) -> None:
        assert await self.client.aholder(name)

    async def locked(self, request: Request) -> None:
        assert not await self.lock(request).alocked()

    async def watch(self, prefix: str, since: int, count: int) -> None:
        async with await self.client.awatch(prefix, prefix=True, since=since) as changes:
            assert all([(await anext(changes)).kind == "granted" for _ in range(count)])

    async def elect(self, name: str, count: int) -> None:
        observers = [self.client.election(name).observe() for _ in range(count)]
        assert not any([await anext(observer) for observer in observers])
        async with self.client.election(name).campaign():
            assert all([await anext(observer) for observer in observers])

    async def loops(self, names: list[str]) -> None:
        async def work(lease: leasehold.Lease) -> None:
            self.beginnings.release()
            await lease.recalled

        self.beginnings = asyncio.Semaphore(0)
        for name in names:
            self.client.singleton(name, work, ttl=TTL_SECONDS)

    async def begun(self, count: int) -> None:
        for _ in range(count):
            await self.beginnings.acquire()

    async def connect(self, addresses: list[str]) -> None:
        async with await leasehold.aconnect(addresses, danger_plaintext=True) as client, client.lock("free"):
            pass

    async def revoke(self, name: str) -> None:
        assert await self.client.arevoke(name, "benchmark")

    async def shards(self, group: str, count: int) -> None:
        async def work(shard: leasehold.Shard) -> None:
            async with shard:
                await shard.recalled

        async with await self.client.ashards(group, count) as worker:
            tasks = [asyncio.create_task(work(await anext(worker))) for _ in range(count)]
        await asyncio.gather(*tasks)

    async def close(self) -> None:
        await self.release_in_tasks()
        await self.client.aclose()


class Http(Caller):
    title = "HTTP"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.http = site.agent.http

    def acquire(self, request: Request, wait_ms: int, statuses: Sequence[int]) -> str:
        body = {
            "lease_id": str(uuid.uuid4()),
            "agent": "http",
            **({"any_of": request.names} if request.is_any else {"names": request.names, "subtrees": request.subtrees}),
            "ttl_ms": TTL_SECONDS * 1000,
            "wait_ms": wait_ms,
            "mode": "shared" if request.shared else "permits" if request.permits else "exclusive",
            "permits": request.permits,
            "cron": JOB_SCHEDULE if request.is_job else None,
            "program": request.program,
        }
        answer(self.http, "/v1/acquire", body, statuses)
        return body["lease_id"]

    def release(self, lease_id: str) -> None:
        answer(self.http, "/v1/release", {"lease_id": lease_id, "exit_code": 0})

    def pair(self, request: Request) -> None:
        self.release(self.acquire(request, wait_ms=30_000, statuses=[200]))

    def crowd(self, requests: list[Request]) -> None:
        super().crowd(requests)
        # Each thread has left a connection, and an agent accepts only 256.
        self.http.close()

    def queue(self, requests: list[Request]) -> None:
        self.queued: list[str] = []
        queue = partial(self.acquire, wait_ms=1, statuses=[200, 423])
        in_threads(lambda request: self.queued.append(queue(request)), requests, HTTP_CONNECTIONS)

    def leave(self) -> None:
        in_threads(self.release, self.queued, HTTP_CONNECTIONS)

    def read_pages(self, things: str, prefix: str, count: int) -> None:
        page = answer(self.http, f"/v1/{things}?prefix={prefix}")
        while page["next"]:
            count -= len(page[things])
            page = answer(self.http, f"/v1/{things}?{urlencode({'prefix': prefix, 'after': page['next']})}")
        assert len(page[things]) == count

    def leases(self, prefix: str, count: int) -> None:
        self.read_pages("leases", prefix, count)

    def jobs(self, prefix: str, count: int) -> None:
        self.read_pages("jobs", prefix, count)

    def holder(self, name: str) -> None:
        assert answer(self.http, f"/v1/holder?name={name}")["held"]

    def watch(self, prefix: str, since: int, count: int) -> None:
        with closing(open_stream(self.http, f"/v1/watch?prefix={prefix}&since={since}")) as stream:
            read_until(stream.getresponse(), b'"granted"', count)


class Command(Caller):
    """A program that holds a lock while it runs `true`."""

    def execute(self, *words: str | Path, **variables: str) -> bytes:
        environment = clean_environment() | variables
        ended = subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, capture_output=True)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout


class Cli(Command):
    title = "CLI"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.program = site.built / "leasehold"
        self.variables = {"LEASEHOLD_CONNECT": ",".join(site.addresses)}
        self.leasehold = partial(self.execute, self.program, **self.variables)

    def pair(self, request: Request) -> None:
        flags = [f"--subtree={root}" for root in request.subtrees]
        flags += ["--any"] * request.is_any + ["--shared"] * request.shared + ["--watchdog"] * request.watchdog
        flags += [f"--permits={request.permits}"] if request.permits else []
        flags += [f"--hold-at-most={request.hold_at_most}s"] if request.hold_at_most else []
        flags += [f"--cron={JOB_SCHEDULE}", "--timezone=UTC"] if request.is_job else []
        self.leasehold("run", *request.names, *flags, "--", "true")

    def leases(self, prefix: str, count: int) -> None:
        assert self.leasehold("leases", prefix, "--json").count(b"\n") == count

    def jobs(self, prefix: str, count: int) -> None:
        assert self.leasehold("jobs", prefix, "--json").count(b"\n") == count

    def holder(self, name: str) -> None:
        self.leasehold("holder", name)

    def watch(self, prefix: str, since: int, count: int) -> None:
        words = [self.program, "watch", "--json", f"--prefix={prefix}", f"--since={since}"]
        with subprocess.Popen(words, env=clean_environment() | self.variables, stdout=subprocess.PIPE) as process:
            read_until(process.stdout, b'"granted"', count)
            process.kill()

    def loops(self, names: list[str]) -> None:
        work = ["sh", "-c", "echo begun; exec sleep 1000"]
        start = partial(subprocess.Popen, env=clean_environment() | self.variables, stdout=subprocess.PIPE)
        self.runs = [start([self.program, "run", "--loop", name, "--", *work]) for name in names]

    def begun(self, count: int) -> None:
        assert [run.stdout.readline() for run in self.runs] == [b"begun\n"] * count

    def close(self) -> None:
        for run in self.runs:
            run.terminate()
        for run in self.runs:
            run.communicate()

    def connect(self, addresses: list[str]) -> None:
        self.leasehold("run", "free", "--", "true", LEASEHOLD_CONNECT=",".join(addresses))

    def local(self, folder: str) -> None:
        self.execute(self.program, "run", "--local", "free", "--", "true", LEASEHOLD_LOCAL_DIR=folder)

    def revoke(self, name: str) -> None:
        self.leasehold("revoke", name, "--reason", "benchmark")


class Redis(Caller):
    """The lock of redis-py."""

    title = "Redis"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.other = self
        self.client = redis.Redis.from_url(f"redis://{os.environ['LEASEHOLD_REDIS']}", max_connections=1000)
        self.client.flushall()

    def pair(self, request: Request) -> None:
        with self.client.lock(request.names[0], timeout=TTL_SECONDS, sleep=REDIS_POLL_SECONDS):
            pass

    def hold(self, requests: list[Request]) -> None:
        self.client.mset({request.names[0]: "holder" for request in requests})

    def leases(self, prefix: str, count: int) -> None:
        assert len(self.client.mget(set(self.client.scan_iter(f"{prefix}*", count=1000)))) == count


class AsyncRedis(InEventLoop):
    title = "redis.asyncio"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.client = redis.asyncio.Redis.from_url(f"redis://{os.environ['LEASEHOLD_REDIS']}", max_connections=1000)

    async def pair(self, request: Request) -> None:
        async with self.client.lock(request.names[0], timeout=TTL_SECONDS, sleep=REDIS_POLL_SECONDS):
            pass


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def key_range(prefix: str) -> dict[str, str]:
    return {"key": encoded(prefix), "range_end": encoded(prefix + "~")}


class Etcd(Caller):
    """Its HTTP interface. Each lock has a lease of its own, as ours."""

    title = "etcd"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.other = self
        self.http = HttpClient(None, int(os.environ["LEASEHOLD_ETCD"].rpartition(":")[2]))
        self.call("kv/deleterange", **key_range("held"))

    def call(self, path: str, **body: Any) -> Any:
        return answer(self.http, f"/v3/{path}", body)

    def index(self) -> int:
        return int(self.call("kv/range", key=encoded("free"))["header"]["revision"])

    def pair(self, request: Request) -> None:
        lease = self.call("lease/grant", TTL=TTL_SECONDS)["ID"]
        self.call("lock/lock", name=encoded(request.names[0]), lease=lease)
        # This releases the lock, too.
        self.call("lease/revoke", ID=lease)

    def crowd(self, requests: list[Request]) -> None:
        super().crowd(requests)
        self.http.close()

    def hold(self, requests: list[Request]) -> None:
        puts = [{"request_put": {"key": encoded(request.names[0])}} for request in requests]
        for first in range(0, len(puts), ETCD_TRANSACTION_MAX):
            self.call("kv/txn", success=puts[first : first + ETCD_TRANSACTION_MAX])

    def leases(self, prefix: str, count: int) -> None:
        assert len(self.call("kv/range", **key_range(prefix))["kvs"]) == count

    def watch(self, prefix: str, since: int, count: int) -> None:
        request = {"create_request": {**key_range(prefix), "start_revision": since + 1}}
        with closing(open_stream(self.http, "/v3/watch", request)) as stream:
            read_until(stream.getresponse(), b'"kv"', count)


class Etcdctl(Command):
    title = "etcdctl"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.other = Etcd(site)

    def addresses(self, silent: int) -> list[str]:
        listeners = [self.site.stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(silent)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners] + [os.environ["LEASEHOLD_ETCD"]]

    def pair(self, request: Request) -> None:
        self.execute("etcdctl", "--endpoints", os.environ["LEASEHOLD_ETCD"], "lock", request.names[0], "true")

    def connect(self, addresses: list[str]) -> None:
        self.execute("etcdctl", "--endpoints", ",".join(addresses), "lock", "free", "true")


class Flock(Command):
    title = "flock"

    def file(self, request: Request) -> Path:
        return self.site.folder / request.names[0].replace("/", "-")

    def pair(self, request: Request) -> None:
        self.execute("flock", "--shared" if request.shared else "--exclusive", self.file(request), "true")

    def hold(self, requests: list[Request]) -> None:
        for request in requests:
            fcntl.flock(os.open(self.file(request), os.O_CREAT), fcntl.LOCK_SH if request.shared else fcntl.LOCK_EX)


CALLERS = [Rust, Threads, Asyncio, Http, Cli, Redis, AsyncRedis, Etcd, Etcdctl, Flock]
