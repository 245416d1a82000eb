"""The names of a lock, and the warning for a name that looks like another one. Names compare byte for byte."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from ._errors import Rejected
from ._log_limit import LogLimit

_INVISIBLE_CATEGORIES = ("Cf", "Zl", "Zp", "Zs")
_OTHER_INVISIBLE = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""Fillers and variation selectors, which Unicode counts as letters, marks or symbols."""
NAME_CHARACTERS_MAX = 512
"""The cluster refuses longer names, so they need no warning and no room in the cache."""

_look_alikes = LogLimit()


class Names(NamedTuple):
    """What a lock is on: one name, a set of names and subtrees, or any one of several names."""

    names: tuple[str, ...]
    subtrees: tuple[str, ...] = ()
    is_any: bool = False

    @staticmethod
    def of(names: str | Iterable[str], subtrees: str | Iterable[str] = (), *, is_any: bool = False) -> Names:
        """A string is one name, because a name can contain commas and spaces."""
        roots = tuple(root.rstrip("/") for root in _name_tuple(subtrees))
        checked = Names(_name_tuple(names), roots, is_any)
        if not checked.names and not roots:
            raise Rejected(f"the list of names is empty; give at least one name{'' if is_any else ' or subtree'}")
        return checked

    @property
    def first(self) -> str:
        return self.names[0] if self.is_any else min(self.names + self.subtrees)


def _name_tuple(names: str | Iterable[str]) -> tuple[str, ...]:
    # The error for `bytes` must not be about their first number.
    is_one = isinstance(names, str | bytes) or not (isinstance(names, Iterable) or hasattr(names, "__getitem__"))
    listed = tuple(checked_name_type(name) for name in ((names,) if is_one else names))
    for name in listed:
        examine_name(name)
    return listed


def checked_name_type(name: object, what: str = "a name") -> str:
    """Returns the name, or raises `TypeError`. The native half would report its own fields instead."""
    if isinstance(name, str):
        return name

    text = f"{what} is a str, not {type(name).__name__}"
    if name is not None:
        text += f"; convert it, as with {'name.decode()' if isinstance(name, bytes) else 'str(name)'}"
    raise TypeError(text)


def examine_name(name: str, *, is_prefix: bool = False) -> None:
    """Raises `TypeError` for a wrong type. Logs a warning if a reader would take the name for another one."""
    if len(checked_name_type(name)) <= NAME_CHARACTERS_MAX:
        cause = _cause(name.rstrip(" ") if is_prefix else name)
        if cause is not None:
            _warn_once(name, cause)


def _cause(name: str) -> str | None:
    if name != name.strip(" "):
        return "begins or ends with a space; remove it"
    if name.isascii():
        return None
    for character in name:
        is_invisible = unicodedata.category(character) in _INVISIBLE_CATEGORIES and character != " "
        if is_invisible or _OTHER_INVISIBLE.match(character):
            return f"has the invisible character U+{ord(character):04X}; remove it"
    if not unicodedata.is_normalized("NFC", name):
        return "has a decomposed form; use unicodedata.normalize('NFC', name)"
    return None


@lru_cache(maxsize=1024)
def _warn_once(name: str, cause: str) -> None:
    _look_alikes.warn("the name %a %s, because names that only look the same are different names", name, cause)
