"""The fixtures of the tests of `SqlFence`."""

import pytest
from leasehold.testing import TestCluster
from sql_bank import Bank


@pytest.fixture
def bank(request):
    with Bank(*request.param) as bank:
        yield bank


@pytest.fixture(scope="module")
def locks():
    with TestCluster(1, ttl_max=3600) as cluster:
        yield cluster.agent(0)
