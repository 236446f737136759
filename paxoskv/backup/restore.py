"""Verifies a backup and sends it to a cluster. `server.admin.restore_calls` is the other side."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, Final, NamedTuple

from paxoskv.backup import file, versions
from paxoskv.backup.loader import CALL_TIMEOUT_S, Loader
from paxoskv.backup.retrying import TRANSIENT
from paxoskv.client.client import Client
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import OutcomeUnknown, StorageError
from paxoskv.wire import backup as wire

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
        self.contents = file.Reader(stream, name)
        for _ in self.contents.blocks():
            report(f"verified {stream.tell() // 10**6:,} MB")

    async def run(self, kv: Client, version_floor_min: int = 0) -> Restored:
        """Load the file into an empty cluster, or continue an interrupted restore of it."""
        contents = self.contents
        age_ms = versions.current_time_ms(await kv.status(timeout=_STATUS_TIMEOUT_S)) - contents.header.created_ms
        version_floor = versions.choose_version_floor(contents.trailer.highest_version, age_ms, version_floor_min)
        run = os.urandom(16)
        begin = wire.BeginRestore(contents.digest, version_floor, contents.longest_key, contents.longest_value, run)
        resumed_at = await call(kv, wire.BEGIN_RESTORE, begin, int, timeout=CALL_TIMEOUT_S)
        try:
            expired = await self._send_entries(kv, run, resumed_at)
        except TRANSIENT as error:
            raise OutcomeUnknown(f"the restore is incomplete ({error}); run it again to continue") from error
        return Restored(contents.trailer.keys, expired, resumed_at, version_floor)

    async def _send_entries(self, kv: Client, run: bytes, done: int) -> int:
        """Send all but the first `done` entries, and return how many had expired."""
        digest = self.contents.digest
        reader = file.Reader(self._stream, self._name)
        with contextlib.closing(Loader(kv, digest, run, done)) as loader:
            for block in _blocks_after(reader.blocks(), done):
                while loader.is_full:
                    await self._advance(loader)
                loader.send(block)
            while loader.is_sending:
                await self._advance(loader)
            if reader.digest != digest:
                raise StorageError(
                    f"{self._name} was overwritten during the restore; run `paxoskv restore --abandon` and start again"
                )
            await loader.finish()
        return loader.expired

    async def _advance(self, loader: Loader) -> None:
        await loader.wait_for_oldest()
        self._report(f"restored {loader.done:,} of {self.contents.trailer.keys:,} keys")


def _blocks_after(blocks: Iterable[list[wire.Entry]], skip: int) -> Iterator[list[wire.Entry]]:
    """Yield the blocks that follow the first `skip` entries."""
    for block in blocks:
        skip -= len(block)
        if skip < 0:
            yield block
