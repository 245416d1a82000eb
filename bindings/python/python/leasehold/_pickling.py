"""Names the remedy when a program sends an object to another process, as `spawn`, Ray, Dask and joblib do.

The native objects refuse, and not the classes around them, so `copy.copy` works.
"""

from __future__ import annotations

import copyreg
from typing import NoReturn

from . import _native

_REFUSALS: dict[type, tuple[str, str]] = {
    _native.Handle: (
        "a client or agent, or its lock, election, watch or shard worker",
        "connect in the other process, and send it only addresses and names",
    ),
    _native.Lease: ("a lease", "send `lease.token` instead, or connect and acquire in the other process"),
    _native.Fence: ("a fence", "send its path instead, and open `Fence(path)` in the other process"),
    _native.Peers: ("a list of peers", "send the addresses instead, and make the list in the other process"),
    _native.TestCluster: ("a test cluster", "send its `addresses` instead, and connect in the other process"),
}


def explain_refusals() -> None:
    """Replaces Python's message for these objects. The exception stays a `TypeError`."""
    for kind in _REFUSALS:
        copyreg.pickle(kind, _refuse)


def _refuse(native: object) -> NoReturn:
    what, remedy = _REFUSALS[type(native)]
    raise TypeError(f"cannot pickle {what}, because leasehold binds it to this process; {remedy}")
