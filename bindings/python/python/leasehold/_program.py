"""Finds the program `leasehold` of this package."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from ._file_calls import outside_loop


@cache
@outside_loop
def installed_program() -> str | None:
    """The path of the program that was installed with this package. `PATH` often lacks its folder, as under cron."""
    from importlib import metadata  # Takes as long as the import of this package.

    # `pip install --target` puts it here, but records another path.
    candidates = [Path(__file__).parents[1] / "bin/leasehold"]
    with suppress(metadata.PackageNotFoundError):
        candidates += [Path(file.locate()) for file in metadata.files("leasehold") or () if file.name == "leasehold"]
    return next((os.path.realpath(path) for path in candidates if path.is_file()), None)
