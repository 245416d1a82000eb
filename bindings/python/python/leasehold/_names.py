"""The warning for a name that looks like another one. Names compare byte for byte, so none is ever changed."""

from __future__ import annotations

import logging
import re
import unicodedata
from functools import lru_cache

_INVISIBLE_CATEGORIES = ("Cf", "Zl", "Zp", "Zs")
_OTHER_INVISIBLE = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""Fillers and variation selectors, which Unicode counts as letters, marks or symbols."""
_NAME_CHARACTERS_MAX = 512
"""The cluster refuses longer names, so they need no warning and no room in the cache."""


def warn_of_look_alike(name: str | None, *, is_prefix: bool = False) -> None:
    """Logs a warning if a reader would take the name for another one."""
    # The call that uses the name reports a wrong type.
    if isinstance(name, str) and len(name) <= _NAME_CHARACTERS_MAX:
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
    logging.getLogger("leasehold").warning(
        "the name %a %s, because names that only look the same are different names", name, cause
    )
