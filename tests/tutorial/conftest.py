"""The programs of docs/service.md and of the Python page work, whenever they start and however they stop.

`.ci/tutorial` runs these tests. Each replica is a container on a host of its own. A program that does nothing never
runs anything twice, so each step also demands progress: every replica works or is queued, and the job reports.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from fleet import Fleet
from output import Output
from programs import Program


@pytest.fixture
def output(request: pytest.FixtureRequest) -> Iterator[Output]:
    """pytest shows it if the test has failed. The test's name has the seed."""
    output = Output()
    yield output
    print(request.node.name, output, sep="\n")


@pytest.fixture
def new_fleet(tmp_path: Path, output: Output) -> Iterator[Callable[[Program, str], Fleet]]:
    with ExitStack() as stack:
        yield lambda program, role: Fleet(stack, tmp_path, output, program, role)
