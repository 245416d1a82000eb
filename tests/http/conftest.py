"""An agent with a port for HTTP, for the tests with other people's programs. `.ci/http` runs them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from http_agent import HttpAgent

TIMEOUT_S = 60


def tool(name: str) -> str:
    path = shutil.which(name)
    assert path, f"{name} is not installed; .ci/http installs it"
    return path


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[HttpAgent]:
    print(f"the logs are in {tmp_path}")
    with ExitStack() as stack:
        yield HttpAgent(stack, tmp_path, Path(os.environ["LEASEHOLD_PROGRAM"]).resolve())
