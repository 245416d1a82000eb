"""`Election`: a lock whose holder is the leader."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn, overload

from ._arguments import Duration, refuse_keywords
from ._guesses import question
from ._lock import Lock
from ._reports import Holder, Leader
from ._watch import Observer
from ._yielding import YieldTo

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._cluster import Cluster
    from ._lock import _BlockingLock
    from ._lock_options import _CampaignOptions


class Election:
    """A leader election: at most one of the candidates leads at a time. Made by `Client.election` and
    `Agent.election`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    @property
    def name(self) -> str:
        """The name of the election, and of the lease of its leader."""
        return self._name

    @overload
    def campaign(
        self, proposal: str | bytes = b"", *, blocking_timeout: None = None, **options: Unpack[_CampaignOptions]
    ) -> _BlockingLock: ...
    @overload
    def campaign(
        self,
        proposal: str | bytes = b"",
        *,
        blocking_timeout: Duration | None = None,
        **options: Unpack[_CampaignOptions],
    ) -> Lock: ...
    def campaign(
        self,
        proposal: str | bytes = b"",
        *,
        blocking_timeout: Duration | None = None,
        ttl: Duration | None = None,
        watchdog: bool = False,
        ends_with_process: bool = False,
        yield_to: YieldTo = False,
        yield_after: Duration = 1.0,
        **unknown: NoReturn,
    ) -> Lock:
        """A lock whose holder is the leader. Others see the proposal, such as an address.

        `with election.campaign("10.0.0.7:8080") as leadership:` waits until this process leads. The call alone doesn't
        wait: a campaign that is never used gets a warning. The options are those of `lock`.
        """
        refuse_keywords("campaign", unknown)
        lock = self._cluster.lock(
            self._name,
            metadata=proposal,
            blocking_timeout=blocking_timeout,
            ttl=ttl,
            watchdog=watchdog,
            ends_with_process=ends_with_process,
            yield_to=yield_to,
            yield_after=yield_after,
        )
        return lock._as_campaign()

    @question
    def leader(self) -> Leader | None:
        """The leader, or `None`. The cluster confirms that the answer is up to date."""
        return _leader(self._cluster.holder(self._name))

    async def aleader(self) -> Leader | None:
        """`leader` for asyncio."""
        return _leader(await self._cluster.aholder(self._name))

    def observe(self) -> Observer:
        """The leader now, then each new one."""
        handle = self._cluster._handle
        return Observer(handle, handle.observe(self._name))


def _leader(holder: Holder | None) -> Leader | None:
    return None if holder is None else Leader(holder.agent, holder.token, holder.metadata)
