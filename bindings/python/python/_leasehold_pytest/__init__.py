"""The pytest plugin of leasehold.

pytest imports it in every run. So it has no hooks, and is outside of the package `leasehold`, which is imported only
when a test asks for the fixture.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from leasehold.testing import TestCluster

# These name no cluster.
_KEPT_VARIABLES = ("LEASEHOLD_LOCAL_DIR", "LEASEHOLD_TTL_MAX", "LEASEHOLD_WILL_DIR")


@pytest.fixture
def leasehold_cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    """A `leasehold.testing.TestCluster` of three agents, for one test. `leasehold.from_env()` connects to it.

    For other sizes: `@pytest.mark.parametrize("leasehold_cluster", [1, 5], indirect=True)`.
    """
    from leasehold.testing import TestCluster

    for variable in list(os.environ):
        if variable.startswith("LEASEHOLD_") and variable not in _KEPT_VARIABLES:
            monkeypatch.delenv(variable)

    with TestCluster(getattr(request, "param", 3)) as cluster:
        monkeypatch.setenv("LEASEHOLD_CONNECT", ",".join(cluster.addresses))
        yield cluster
