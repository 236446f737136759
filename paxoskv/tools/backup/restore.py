"""Verifies a backup and sends it to a cluster. `server.admin.restore_calls` is the other side."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import cycle
from typing import BinaryIO, Final, NamedTuple

from paxoskv.client.calls import call
from paxoskv.client.client import Client
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import NotReached, OutcomeUnknown, StorageError
from paxoskv.tools.backup import file, versions
from paxoskv.tools.backup.retrying import TRANSIENT, with_retries
from paxoskv.wire import backup as wire

# The blocks of a batch are sent concurrently, and progress is saved after each batch.
_BATCH_BLOCKS: Final = 6
_BATCH_BYTES: Final = 4 << 20
_CALL_TIMEOUT_S: Final = 15.0
_STATUS_TIMEOUT_S: Final = 2.0


class Restored(NamedTuple):
    """The outcome of a restore."""

    keys: int
    """Entries in the file."""
    expired: int
    """Entries that this run skipped because they had expired."""
    resumed_at: int
    """Entries that earlier runs had completed."""
    version_floor: int


class Restore:
    """A file that has been read in full and found intact."""

    def __init__(self, stream: BinaryIO, name: str, report: Callable[[str], None]) -> None:
        """Verify the file. Raises StorageError."""
        self._stream = stream
        self._name = name
        self._report = report
        self._nodes: list[int] = []
        """The members that get blocks. They are probed again after a failure."""
        self.contents = file.Reader(stream, name)
        for _ in self.contents.blocks():
            report(f"verified {stream.tell() // 10**6:,} MB")

    async def run(self, kv: Client, version_floor_min: int = 0) -> Restored:
        """Load the file into an empty cluster, or continue an interrupted restore of it."""
        contents = self.contents
        age_ms = versions.current_time_ms(await kv.status(timeout=_STATUS_TIMEOUT_S)) - contents.header.created_ms
        version_floor = versions.choose_version_floor(contents.trailer.highest_version, age_ms, version_floor_min)
        begin = wire.BeginRestore(contents.digest, version_floor, contents.longest_key, contents.longest_value)
        resumed_at = await _call(kv, wire.BEGIN_RESTORE, begin)
        try:
            expired = await self._send_entries(kv, resumed_at)
        except TRANSIENT as error:
            raise OutcomeUnknown(f"the restore is incomplete ({error}); run it again to continue") from error
        return Restored(contents.trailer.keys, expired, resumed_at, version_floor)

    async def _send_entries(self, kv: Client, done: int) -> int:
        """Send all but the first `done` entries, and return how many had expired."""
        digest, expired = self.contents.digest, 0
        reader = file.Reader(self._stream, self._name)
        for batch in _batches(reader.blocks(), done):
            expired += await with_retries(partial(self._send_batch, kv, batch))
            done += sum(map(len, batch))
            await _call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(digest, done))
            self._report(f"restored {done:,} of {self.contents.trailer.keys:,} keys")
        if reader.digest != digest:
            raise StorageError(f"{self._name} was overwritten during the restore; start again with a new cluster")
        await _call(kv, wire.SAVE_PROGRESS, wire.RestoreProgress(digest, done, finished=True))
        return expired

    async def _send_batch(self, kv: Client, batch: list[list[wire.Entry]]) -> int:
        """Spread the blocks over the members, and return how many entries had expired.

        Each call names its node. Failing over from a node that is merely busy would make two compete for the same keys.
        """
        self._nodes = self._nodes or await _reachable_members(kv)
        calls = [
            _call(kv, wire.RESTORE_BLOCK, wire.RestoreBlock(self.contents.digest, block), node)
            for block, node in zip(batch, cycle(self._nodes))
        ]
        expired = 0
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                self._nodes = []
                raise result
            expired += result
        return expired


async def _reachable_members(kv: Client) -> list[int]:
    members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
    replies = await asyncio.gather(
        *[call(kv, "map", None, bytes, node=node) for node in members], return_exceptions=True
    )
    if reachable := [node for node, reply in zip(members, replies, strict=True) if isinstance(reply, bytes)]:
        return reachable
    raise NotReached("no member answers")


async def _call(kv: Client, name: str, request: object, node: int | None = None) -> int:
    return await call(kv, name, request, int, node=node, timeout=_CALL_TIMEOUT_S)


def _batches(blocks: Iterable[list[wire.Entry]], skip: int) -> Iterator[list[list[wire.Entry]]]:
    """Group the blocks that follow the first `skip` entries."""
    batch, size = [], 0
    for block in blocks:
        skip -= len(block)
        if skip >= 0:
            continue
        batch.append(block)
        size += sum([len(key) + len(value) for key, value, _, _ in block])
        if len(batch) == _BATCH_BLOCKS or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
