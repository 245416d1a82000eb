"""The pytest plugin of leasehold.

pytest imports it in every run. So it has no hooks, and is outside of the package `leasehold`, which is imported only
when a test asks for the fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from leasehold.testing import TestCluster


@pytest.fixture
def leasehold_cluster(request: pytest.FixtureRequest) -> Iterator[TestCluster]:
    """A `leasehold.testing.TestCluster` of three agents, for one test.

    For other sizes: `@pytest.mark.parametrize("leasehold_cluster", [1, 5], indirect=True)`.
    """
    from leasehold.testing import TestCluster

    with TestCluster(getattr(request, "param", 3)) as cluster:
        yield cluster
