"""Agents and clients that find each other with mDNS. `.ci/lan` runs these tests."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from machines import Lan


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    print(f"the logs are in {tmp_path}")
    with ExitStack() as stack:
        yield Lan(stack, tmp_path)
