"""Durations, lists and paths, as people write them."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, overload

from . import _native
from ._errors import Rejected
from ._file_calls import outside_loop

Duration = float | timedelta
"""A number of seconds, or a `timedelta`."""

LONGEST_TIMEOUT = 10 * 365 * 86400.0
"""A longer timeout, such as `math.inf`, `timedelta.max` or `threading.TIMEOUT_MAX`, means no limit."""

_SECRET = re.compile(r"leasehold-(secret|ticket)-v\d+\.[^\s.]{32}")


def refuse_secret(text: str, what: str) -> str:
    """Returns the text, unless it contains a secret or a ticket. Errors and logs quote names, addresses and paths."""
    if isinstance(text, str) and (found := _SECRET.search(text)):
        raise Rejected(f"a {found[1]} was given as {what}; give it as the argument `{found[1]}`")
    return text


@overload
def seconds(duration: Duration) -> float: ...
@overload
def seconds(duration: None) -> None: ...
def seconds(duration: Duration | None) -> float | None:
    if isinstance(duration, str):
        raise TypeError(f"the duration {duration!r} is a string; give a number of seconds, or a `timedelta`")
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def timeout_seconds(timeout: Duration | None) -> float | None:
    """`None` means no limit."""
    limit = seconds(timeout)
    return None if limit is None or limit > LONGEST_TIMEOUT else limit


def refuse_keywords(function: str, keywords: dict[str, Any], *, has_ttl: bool = False) -> None:
    """Raises the `TypeError` of an unknown keyword argument. For `timeout`, it says how that is spelled here."""
    for keyword in keywords:
        text = f"{function}() got an unexpected keyword argument {keyword!r}"
        if keyword == "timeout":
            text += "; use `blocking_timeout` to limit the wait for the lock"
            if has_ttl:
                text += ", or `ttl` for the time after which the lock of a dead holder expires"
        elif keyword in ("once_per", "accept_repeats"):
            text += '; give the job\'s schedule instead, as in `cron="0 2 * * *", timezone="Europe/Berlin"`'
        raise TypeError(text)


def address_list(addresses: str | Iterable[str]) -> list[str]:
    """Commas and white space separate addresses, also inside of a list's elements."""
    texts = [addresses] if isinstance(addresses, str) else addresses
    texts = [refuse_secret(text, "an address") for text in texts]
    # A file from a Windows editor begins with a byte order mark.
    return [address for text in texts for address in re.findall(r"[^,\s\ufeff]+", text)]


@outside_loop
def working_directory() -> str:
    """The start of relative paths. Empty if no absolute path leads there, as after `sudo -u`."""
    try:
        directory = os.getcwd()
    except OSError:
        return ""
    return directory if os.path.exists(directory) else ""


def expanded_path(path: str | os.PathLike[str], directory: str | None = None) -> str:
    """The absolute path, with `~` and `$NAME` expanded as in the CLI. Symbolic links stay."""
    written = refuse_secret(os.fsdecode(path), "a path")
    directory = directory or working_directory()

    # Rust would look for it in the present working directory.
    as_written = os.path.join(directory, written)
    if written and outside_loop(os.path.lexists)(as_written):
        if written.startswith("~"):
            logging.getLogger("leasehold").warning(
                "%r exists in the working directory, so it is used instead of a path in the home directory; "
                "write its whole path, or move it while no process uses it",
                written,
            )
        return as_written

    expanded = outside_loop(_native.path_from_text)(written)
    return os.path.join(directory, expanded) if expanded else ""
