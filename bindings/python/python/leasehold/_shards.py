"""`ShardWorker` and `Shard`: a fleet divides numbered shards among its workers."""

from __future__ import annotations

import operator
from types import TracebackType

from . import _native, _orphaned_leases
from ._coroutines import begins_even_if_cancelled
from ._errors import Rejected
from ._events import result, wait
from ._guesses import refuse_await
from ._lease import Lease
from ._owners import Mode
from ._reports import Worker
from ._watch import _Stream

_U32_MAX = 2**32 - 1


def shard_of(key: str | bytes, count: int) -> int:
    """The shard of a key: `zlib.crc32(key) % count`, with a text as UTF-8. The same in every language and release."""
    if not isinstance(key, str | bytes | bytearray | memoryview):
        raise TypeError(f"a key is a str or bytes, not {type(key).__name__}; convert it, as with str(key)")
    return _native.shard_of(key.encode() if isinstance(key, str) else bytes(key), checked_count(count))


def checked_count(count: int) -> int:
    """Refuses a count that the native half can't take. That checks the others."""
    if not 0 <= operator.index(count) <= _U32_MAX:
        raise Rejected(f"a group can't have {count} shards; give a number such as 256")
    return count


class Shard(Lease):
    """The lease on one shard. Work until `recalled` is set, save the progress, and then release it, as `with` does.

    A shard that is released without a recall comes again from the worker, with a new token. It has *failed* if its
    block ends with an exception, or if it is released with another exit code than 0. A shard that keeps failing goes
    to another worker, with growing pauses. So does one that only this worker keeps releasing while it handles an
    exception.
    """

    _EXIT_CODE_IN_HANDLER = -(2**31)
    """Counts as dropping a shard in Rust. The exception may be an error, or the end of a batch, as `queue.Empty` is."""

    def __init__(self, worker: ShardWorker, native: _native.Lease) -> None:
        super().__init__(worker._handle, native)
        # Without a reference, the worker would leave the group.
        self._worker = worker

    @property
    def index(self) -> int:
        """The number of the shard, from 0 to `count - 1`."""
        assert self._native.shard_index is not None
        return self._native.shard_index

    def __repr__(self) -> str:
        return f"<leasehold.Shard {self.name!r} token={self._native.token} owned={self._native.remaining() > 0}>"


class ShardWorker(_Stream[Shard]):
    """A member of a shard group. Made by `shards` and `ashards`.

    With `work`, it runs by itself, and you need it only for `owner_of`, or to leave the group before a close.

    Without `work`, it is an iterator and an asynchronous iterator over the shards that it receives. The iteration ends
    after `close`. It raises `Rejected` if the worker can't stay, as when its client is closed. Then you must do what
    `work` does for you:

    - Keep iterating: a worker that doesn't take a shard for 15 seconds steps out of the group until it asks again.
    - Give each shard its own thread or task, with `with shard:`. In a smaller pool, shards are held, but never begun.
    - Catch `LeaseLost` around the block of each shard. One shard can be revoked or lost while the other shards go on.
      In a `TaskGroup`, the exception would end all of them.
    - If you can't work on a shard, let an exception end its block. The shard then counts as failed.
    - To stop, call `close` or `aclose`, and then wait for the threads or tasks. Each shard is recalled, and has its
      grace period. In asyncio, do that from `loop.add_signal_handler`: `sys.exit()` cancels the tasks at once.
    """

    _mode = Mode(shared=False, permits=None)

    def __init__(self, handle: _native.Handle, native: _native.ShardWorker) -> None:
        super().__init__(handle, native)
        self._worker = native
        self._shards: dict[int, Shard] = {}
        """The latest lease on each shard. So garbage collection never ends the protection of running work."""

    def _from_fields(self, native: _native.Lease) -> Shard:
        shard = Shard(self, native)
        native.accept()
        self._shards[shard.index] = shard
        _orphaned_leases.watch(shard, None)
        return shard

    @property
    def group(self) -> str:
        """The name of the group."""
        return self._worker.group

    @property
    def count(self) -> int:
        """The number of shards in the group."""
        return self._worker.count

    @property
    def id(self) -> int:
        """The `id` of this worker in `workers` and `owner_of`."""
        return self._worker.id

    def shard_of(self, key: str | bytes) -> int:
        """The shard of a key. See `leasehold.shard_of`."""
        return shard_of(key, self.count)

    def owner_of(self, key: str | bytes) -> Worker | None:
        """The worker that has the shard of the key, or `None` while it has no owner.

        The answer is local, and may be behind. Use it to route a request, and let the owner check its lease.
        """
        return self.owner(self.shard_of(key))

    def owner(self, shard: int) -> Worker | None:
        """`owner_of` for the shard with this index."""
        if not 0 <= operator.index(shard) < self.count:
            raise IndexError(f"there is no shard {shard}; the indexes are 0 to {self.count - 1}")
        fields = self._worker.owner(shard)
        return None if fields is None else Worker(**fields)

    def workers(self) -> list[Worker]:
        """All workers of the group, also those without shards, the oldest first. The answer is local."""
        return [Worker(**fields) for fields in self._worker.workers()]

    def _stop_iterating(self) -> None:
        """Leaves the group in the background."""
        super().close()
        self._worker.leave()

    def close(self) -> None:
        """Leaves the group, and ends the iteration. `with` does the same.

        Recalls all shards, and waits until each is released or its grace period has ended. So call it from another
        thread than the ones that release them. If the call is interrupted, the worker leaves in the background.
        """
        refuse_await("close")
        super().close()
        wait(self._worker.leave())

    @begins_even_if_cancelled
    async def aclose(self) -> None:
        """`close` for asyncio. `async with` does the same."""
        super().close()
        await result(self._worker.leave())

    @begins_even_if_cancelled
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()
