"""Lasting faults, with real processes. `.ci/lasting-faults` runs these tests."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster import Cluster


@pytest.fixture
def new_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster whose agents have not started yet."""
    print(f"the logs are in {tmp_path}")
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path, Path(os.environ["LEASEHOLD_PROGRAM"]).resolve())


@pytest.fixture
def cluster(new_cluster: Cluster) -> Cluster:
    new_cluster.start()
    return new_cluster
