"""The choice of the servers, and the fixtures of the tests of `SqlFence`."""

import re

import pytest
from databases import IS_FULL
from leasehold.testing import TestCluster
from sql_bank import Bank


def pytest_collection_modifyitems(items):
    """Without FENCES_WITH_ALL_FAULTS, one SQL server and one S3 server are enough."""
    if not IS_FULL:
        items[:] = [item for item in items if not re.search(r"\[.*(mariadb|minio)", item.name, re.IGNORECASE)]


@pytest.fixture
def bank(request):
    with Bank(*request.param) as bank:
        yield bank


@pytest.fixture(scope="module")
def locks():
    with TestCluster(1, ttl_max=3600) as cluster:
        yield cluster.agent(0)
