"""The names and signatures of the last release, which `.ci/record_python.py` has written.

Intended breaks are listed in `tests/released/breaks/`.
"""

from __future__ import annotations

import ast
import dataclasses
import datetime
import inspect
import json
from inspect import Parameter
from pathlib import Path
from typing import Any

import leasehold
import leasehold.testing
import pytest

RELEASED = Path(__file__).parents[3] / "tests/released"
(RECORDING,) = [json.loads(file.read_text()) for file in RELEASED.glob("*/python.json")]
BREAKS = {name for file in RELEASED.glob("breaks/*.json") for name in json.loads(file.read_text()).get("python", [])}

Function = ast.FunctionDef | ast.AsyncFunctionDef


def released_calls() -> dict[str, Function]:
    calls = {}
    for node in ast.parse("\n".join(RECORDING["calls"])).body:
        prefix, members = (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        for member in members:
            assert isinstance(member, Function)
            calls[prefix + member.name] = member
    return calls


CALLS = released_calls()


def is_kept(path: str) -> bool:
    return not {path, path.partition(".")[0]} & BREAKS


def kept_arguments(path: str, arguments: list[ast.arg]) -> list[str]:
    return [argument.arg for argument in arguments if f"{path}({argument.arg})" not in BREAKS]


def pairs(table: str) -> list[tuple[str, str]]:
    found = [(owner, name) for owner, names in RECORDING[table].items() for name in names.split()]
    return [(owner, name) for owner, name in found if is_kept(f"{owner}.{name}") and is_kept(name)]


def item(name: str) -> Any:
    return getattr(leasehold.testing if name in leasehold.testing.__all__ else leasehold, name)


def test_star_import_has_every_released_name() -> None:
    assert set(filter(is_kept, RECORDING["names"])) <= set(leasehold.__all__)


@pytest.mark.parametrize("path", list(filter(is_kept, CALLS)))
def test_released_call_has_the_same_meaning(path: str) -> None:
    released = CALLS[path]
    owner, _, name = path.rpartition(".")
    function = getattr(item(owner), name) if owner else item(name)
    assert inspect.iscoroutinefunction(function) == isinstance(released, ast.AsyncFunctionDef)

    parameters = inspect.signature(function).parameters
    positional = kept_arguments(path, released.args.args)
    keywords = kept_arguments(path, released.args.kwonlyargs)
    assert [name for name in parameters if f"{path}({name})" not in BREAKS][: len(positional)] == positional
    assert all(parameters[name].kind == Parameter.POSITIONAL_OR_KEYWORD for name in positional)
    assert set(keywords) <= set(parameters)
    kinds = {parameter.kind for parameter in parameters.values()}
    assert released.args.vararg is None or Parameter.VAR_POSITIONAL in kinds
    assert released.args.kwarg is None or Parameter.VAR_KEYWORD in kinds

    with_defaults = [
        *zip(reversed(released.args.args), reversed(released.args.defaults), strict=False),
        *zip(released.args.kwonlyargs, released.args.kw_defaults, strict=True),
    ]
    defaults = {argument.arg: node for argument, node in with_defaults if node}
    for name in defaults.keys() & {*positional, *keywords}:
        assert parameters[name].default == eval(ast.unparse(defaults[name]), {"datetime": datetime}), name

    # Raises an error if a new parameter has no default.
    required = [name for name in parameters if f"{path}({name})" in BREAKS]
    required += [name for name in positional + keywords if name not in defaults]
    inspect.signature(function).bind(**dict.fromkeys(required))


@pytest.mark.parametrize(("owner", "name"), pairs("properties"))
def test_released_property_is_not_a_method(owner: str, name: str) -> None:
    assert not callable(getattr(item(owner), name))


@pytest.mark.parametrize(("owner", "name"), pairs("protocols"))
def test_released_protocol_is_implemented(owner: str, name: str) -> None:
    assert callable(getattr(item(owner), name))


@pytest.mark.parametrize(("base", "name"), pairs("subclasses"))
def test_released_class_keeps_its_base(base: str, name: str) -> None:
    assert issubclass(getattr(leasehold, name), getattr(leasehold, base))


@pytest.mark.parametrize("name", list(filter(is_kept, RECORDING["dataclasses"])))
def test_released_dataclass_has_its_fields(name: str) -> None:
    fields = {field.name for field in dataclasses.fields(getattr(leasehold, name))}
    assert set(kept_arguments(name, CALLS[name].args.args)) <= fields
