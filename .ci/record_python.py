"""Writes the public names and signatures of the installed Python package, for `bindings/python/tests/test_released.py`.

To record a release, install its wheel, delete the recording of the release before, and run:

    python .ci/record_python.py > tests/released/VERSION/python.json
"""

import dataclasses
import inspect
import json
from collections.abc import Callable
from typing import Any

import leasehold
import leasehold.testing

PROTOCOLS = "__enter__ __exit__ __aenter__ __aexit__ __iter__ __next__ __aiter__ __anext__ __await__ __call__"


def stub(name: str, function: Callable[..., object]) -> str:
    signature = inspect.signature(function)
    parameters = [
        parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values()
    ]
    signature = signature.replace(parameters=parameters, return_annotation=signature.empty)
    return f"{'async ' * inspect.iscoroutinefunction(function)}def {name}{signature}: ..."


def has_public_constructor(kind: type) -> bool:
    """The package itself creates the objects that wrap a native one, or have private arguments."""
    constructor = vars(kind).get("__init__")
    if not inspect.isfunction(constructor):
        return False
    if any(name.startswith("_") for name in inspect.signature(constructor).parameters):
        return False
    return not any("_native." in str(annotation) for annotation in constructor.__annotations__.values())


def main() -> None:
    items = {
        name: getattr(module, name) for module in [leasehold, leasehold.testing] for name in module.__all__
    }
    found: dict[str, Any] = {"names": leasehold.__all__, "calls": [], "properties": {}, "protocols": {}}
    found |= {"subclasses": {}, "dataclasses": []}
    for name, item in items.items():
        if not inspect.isclass(item) or has_public_constructor(item):
            found["calls"].append(stub(name, item))
        if not inspect.isclass(item):
            continue
        private_bases = [base for base in item.__mro__ if base.__name__.startswith("_")]
        keys = [key for kind in [item, *private_bases] for key in vars(kind)]
        members = {key: getattr(item, key) for key in keys if not key.startswith("_")}
        if methods := [f"    {stub(key, member)}" for key, member in members.items() if callable(member)]:
            found["calls"] += [f"class {name}:", *methods]
        found["properties"][name] = " ".join(key for key, member in members.items() if not callable(member))
        found["protocols"][name] = " ".join(key for key in PROTOCOLS.split() if key in keys)
        heirs = [key for key, other in items.items() if item in getattr(other, "__bases__", ())]
        found["subclasses"][name] = " ".join(heirs)
        found["dataclasses"] += [name] * dataclasses.is_dataclass(item)
    for table in ["properties", "protocols", "subclasses"]:
        found[table] = {name: names for name, names in found[table].items() if names}
    print(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
