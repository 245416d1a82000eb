"""The names and signatures of each release. No list may lose or change an entry.

Those of 0.1.0 are here. `.ci/record_python.py` has written those of later releases.
"""

from __future__ import annotations

import ast
import dataclasses
import datetime
import inspect
import json
from functools import cache
from inspect import Parameter
from pathlib import Path
from typing import Any

import leasehold
import leasehold.testing
import pytest

CALLS = """
def connect(agents, *, name=None, connect_within=5.0, tls=None, danger_plaintext=False): ...
async def aconnect(agents, *, name=None, connect_within=5.0, tls=None, danger_plaintext=False): ...

def Agent(
    name, *, listen, founders=(), join=(), missing_founders=(), advertise=None, data_dir=None,
    profile="default", ttl=None, memory_ttl_max=None, learner_only=False, voters_max=None, start_within=None,
    tls=None, allow_members=(), allow_clients=(), allow_readers=(), danger_plaintext=False,
): ...
def Election(cluster, name): ...
def Fence(path=None): ...
def Tls(ca, certificate, key): ...
def NotAcquired(message, holder=None): ...
def Change(index, kind, name, agent, token, metadata, reason, leases, lagged): ...
def Holder(agent, token, since, ttl, metadata, revoked, waiters, shared, permits, holders): ...
def Leader(agent, token, proposal): ...
def Member(agent, node, address, role, last_contact, behind): ...

class Cluster:
    def lock(
        self, name, *, ttl=None, blocking=True, blocking_timeout=None, metadata=b"", shared=False,
        permits=None, lock_delay=0.0, renew=True, once_per=None, retry_failed=False,
    ): ...
    def election(self, name): ...
    def holder(self, name): ...
    async def aholder(self, name): ...
    def watch(self, name, *, prefix=False, since=None, current=False): ...
    async def awatch(self, name, *, prefix=False, since=None, current=False): ...
    def revoke(self, name, reason): ...
    async def arevoke(self, name, reason): ...
    def members(self): ...
    async def amembers(self): ...
    def close(self): ...
    async def aclose(self): ...

class Agent:
    def ready(self, timeout=None): ...
    async def aready(self): ...
    def has_quorum(self): ...
    def leave(self): ...
    async def aleave(self): ...

class Election:
    def campaign(self, proposal=b"", *, blocking_timeout=None): ...
    def leader(self): ...
    async def aleader(self): ...
    def observe(self): ...

class Fence:
    def admit(self, token): ...
    def admit_then(self, token, write): ...

class Lock:
    def acquire(self, blocking=None, blocking_timeout=None): ...
    async def aacquire(self, blocking=None, blocking_timeout=None): ...
    def locked(self): ...
    async def alocked(self): ...

class Lease:
    def check(self): ...
    def owned(self): ...
    def extend(self): ...
    async def aextend(self): ...
    def release(self, exit_code=0): ...
    async def arelease(self, exit_code=0): ...
    def transfer(self, to=None): ...
    async def atransfer(self, to=None): ...

class Lost:
    def is_set(self): ...
    def wait(self, timeout=None): ...
"""

PROPERTIES = {
    "Cluster": "name",
    "Election": "name",
    "Fence": "largest",
    "Lease": "name token ttl remaining lost",
    "Lock": "name",
    "Lost": "reason",
}
PROTOCOLS = {
    "Cluster": "__enter__ __exit__ __aenter__ __aexit__",
    "Lock": "__enter__ __exit__ __aenter__ __aexit__",
    "Lost": "__await__",
    "Observer": "__iter__ __next__ __aiter__ __anext__",
    "Watch": "__iter__ __next__ __aiter__ __anext__",
}
SUBCLASSES = {
    "Cluster": "Agent Client",
    "Error": "LeaseLost NothingHappened UnknownEffect",
    "NothingHappened": "NotAcquired Rejected StaleToken Unavailable",
    "NotAcquired": "AlreadyRan",
}
DATACLASSES = ["Change", "Holder", "Leader", "Member", "Tls"]

RECORDINGS = {
    file.parent.name: json.loads(file.read_text())
    for file in sorted(Path(__file__).parents[3].glob("tests/released/*/python.json"))
}
assert "0.1.1" in RECORDINGS, "the recordings have moved"
SOURCES = {"0.1.0": CALLS} | {release: "\n".join(one["calls"]) for release, one in RECORDINGS.items()}

Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def released_calls(release: str) -> dict[str, Function]:
    calls = {}
    for node in ast.parse(SOURCES[release]).body:
        prefix, members = (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        for member in members:
            assert isinstance(member, Function)
            calls[prefix + member.name] = member
    return calls


def pairs(table: dict[str, str]) -> list[tuple[str, str]]:
    return [(owner, name) for owner, names in table.items() for name in names.split()]


def all_pairs(table: dict[str, str], key: str) -> list[tuple[str, str]]:
    """The pairs of this table of 0.1.0, and of the one with this key in each recording."""
    tables = [table, *(recording[key] for recording in RECORDINGS.values())]
    return sorted({pair for table in tables for pair in pairs(table)})


def item(name: str) -> Any:
    return getattr(leasehold.testing if name in leasehold.testing.__all__ else leasehold, name)


def test_star_import_has_every_released_name() -> None:
    names = {path.split(".")[0] for path in released_calls("0.1.0")}
    names |= {*PROTOCOLS, *SUBCLASSES, *(name for _, name in pairs(SUBCLASSES))}
    assert len(names) == 26
    names |= {name for recording in RECORDINGS.values() for name in recording["names"]}
    assert names <= set(leasehold.__all__)


@pytest.mark.parametrize(
    ("release", "path"), [(one, path) for one in SOURCES for path in released_calls(one)]
)
def test_released_call_has_the_same_meaning(release: str, path: str) -> None:
    released = released_calls(release)[path]
    owner, _, name = path.rpartition(".")
    function = getattr(item(owner), name) if owner else item(name)
    assert inspect.iscoroutinefunction(function) == isinstance(released, ast.AsyncFunctionDef)

    parameters = inspect.signature(function).parameters
    positional = [argument.arg for argument in released.args.args]
    keywords = [argument.arg for argument in released.args.kwonlyargs]
    assert list(parameters)[: len(positional)] == positional
    assert all(parameters[name].kind == Parameter.POSITIONAL_OR_KEYWORD for name in positional)
    assert set(keywords) <= set(parameters)
    kinds = {parameter.kind for parameter in parameters.values()}
    assert released.args.vararg is None or Parameter.VAR_POSITIONAL in kinds
    assert released.args.kwarg is None or Parameter.VAR_KEYWORD in kinds

    defaults = dict(zip(reversed(positional), reversed(released.args.defaults), strict=False))
    defaults |= {name: node for name, node in zip(keywords, released.args.kw_defaults, strict=True) if node}
    # Since 0.2.0, an empty list of allowed names is refused, so it can't be the default.
    defaults |= {name: ast.Constant(None) for name in defaults if name.startswith("allow_")}
    for name, node in defaults.items():
        assert parameters[name].default == eval(ast.unparse(node), {"datetime": datetime}), name
    # Raises an error if a new parameter has no default.
    inspect.signature(function).bind(**{name: None for name in positional + keywords if name not in defaults})


@pytest.mark.parametrize(("owner", "name"), all_pairs(PROPERTIES, "properties"))
def test_released_property_is_not_a_method(owner: str, name: str) -> None:
    assert not callable(getattr(item(owner), name))


@pytest.mark.parametrize(("owner", "name"), all_pairs(PROTOCOLS, "protocols"))
def test_released_protocol_is_implemented(owner: str, name: str) -> None:
    assert callable(getattr(item(owner), name))


@pytest.mark.parametrize(("base", "name"), all_pairs(SUBCLASSES, "subclasses"))
def test_released_class_keeps_its_base(base: str, name: str) -> None:
    assert issubclass(getattr(leasehold, name), getattr(leasehold, base))


@pytest.mark.parametrize(
    ("release", "name"),
    [("0.1.0", name) for name in DATACLASSES]
    + [(release, name) for release, recording in RECORDINGS.items() for name in recording["dataclasses"]],
)
def test_released_dataclass_has_its_fields(release: str, name: str) -> None:
    fields = {field.name for field in dataclasses.fields(getattr(leasehold, name))}
    assert {argument.arg for argument in released_calls(release)[name].args.args} <= fields
