"""The file that holds the saved key filter.

The file is written first and sealed afterwards, so a crash leaves either a valid filter, perhaps with an unsealed tail,
or one that `seal` rejects. It can always be rebuilt, so an error on it voids the seal and does not stop the node.

File operations are steps of the write queue. They run on its thread, which cannot keep the process alive.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from paxoskv.storage import fsync
from paxoskv.storage.database import schema, seal, totals
from paxoskv.storage.database.seal import Sealer
from paxoskv.storage.database.write_queue import WriteQueue
from paxoskv.storage.directory import datafile
from paxoskv.storage.journal import origin

STEP_BYTES = 2 << 20
"""An image is written and synced in pieces of this size, so that it delays journal commits no more than a slice."""
# O_NONBLOCK keeps a FIFO under the file's name from blocking the open.
_FLAGS: Final = os.O_CLOEXEC | os.O_NONBLOCK


class FilterFile:
    """Implements `read_key_filter` and `save_key_filter` of the `Storage` contract."""

    def __init__(self, directory: Path, queue: WriteQueue, meta: Mapping[str, Any]) -> None:
        """`meta` holds the rows as they were before this incarnation began."""
        self._path = directory / datafile.KEY_FILTER
        self._new_path = directory / f"{datafile.KEY_FILTER}.new"
        self._queue = queue
        self._seal_at_start = str(meta.get(schema.KEY_FILTER_SEAL, seal.VOID))
        self._previous = int(meta["incarnation"])
        self._incarnation = self._previous + 1
        """The last one started or reserved."""
        self._sealer: Sealer | None = None
        """Covers the file's valid contents, if it has any."""
        self._is_sealed = False
        self._began: float | None = None

    @property
    def changing_s(self) -> float:
        """The age in seconds of the file operation in flight, or 0.0 if there is none."""
        return 0.0 if self._began is None else time.monotonic() - self._began

    async def read(self) -> bytes | None:
        size = seal.sealed_size(self._seal_at_start, self._previous)
        found: list[bytes] = []

        def read_and_verify() -> None:
            with open(os.open(self._path, os.O_RDONLY | _FLAGS), "rb") as file:
                contents = file.read(size) or b""
            self._sealer = seal.verify(self._seal_at_start, contents)
            if self._sealer is not None:
                found.append(contents)

        if size:
            await self._attempt(read_and_verify)
        return found.pop() if found else None

    async def save(self, parts: Sequence[memoryview], replaces: bool) -> bool:
        sealer = Sealer() if replaces else self._sealer
        assert sealer is not None, "only a filter that was read or saved can be extended"
        self._is_sealed = False
        if await self._write(parts, sealer, replaces):
            self._sealer = sealer
        else:
            self._sealer = None
            await self._attempt(self._delete)

        async def step() -> None:
            text = seal.VOID if self._sealer is None else self._sealer.seal(self._incarnation)
            await self._queue.write_meta({schema.KEY_FILTER_SEAL: text})
            self._is_sealed = self._sealer is not None

        await self._queue.submit(step)
        return self._is_sealed

    async def reserve(self, incarnation: int) -> None:
        """Record a reserved incarnation and move the seal to it, atomically. Call it only from a queued step."""
        rows: dict[str, int | str] = dict.fromkeys(("incarnation", totals.KEPT_BY, origin.KEPT_BY), incarnation)
        if self._is_sealed and self._sealer is not None:
            rows[schema.KEY_FILTER_SEAL] = self._sealer.seal(incarnation)
        await self._queue.write_meta(rows)
        self._incarnation = incarnation

    async def _write(self, parts: Sequence[memoryview], sealer: Sealer, replaces: bool) -> bool:
        for piece in _pieces(parts):
            if not await self._attempt(partial(_append, self._new_path if replaces else self._path, piece, sealer)):
                return False
        return not replaces or await self._attempt(self._install)

    def _install(self) -> None:
        self._new_path.replace(self._path)
        fsync.sync_path(self._path.parent)

    def _delete(self) -> None:
        for path in (self._new_path, self._path):
            with contextlib.suppress(OSError):
                path.unlink()

    async def _attempt(self, operation: Callable[[], None]) -> bool:
        """Run a file operation, and return whether it succeeded."""
        has_succeeded = False

        async def step() -> None:
            nonlocal has_succeeded
            self._began = time.monotonic()
            try:
                with contextlib.suppress(OSError):
                    await self._queue.connection.call(operation)
                    has_succeeded = True
            finally:
                self._began = None

        await self._queue.submit(step)
        return has_succeeded


def _pieces(parts: Sequence[memoryview]) -> Iterator[memoryview]:
    for part in parts:
        for start in range(0, len(part), STEP_BYTES):
            yield part[start : start + STEP_BYTES]


def _append(path: Path, piece: memoryview, sealer: Sealer) -> None:
    """Durably write a piece after the contents that `sealer` covers, in place of anything that follows them."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | _FLAGS, datafile.FILE_MODE), "wb") as file:
        file.seek(sealer.size)
        file.write(piece)
        file.truncate()
        fsync.sync_data(file.fileno())
    sealer.add(piece)
