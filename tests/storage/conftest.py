"""Fixtures that open, crash, fill and break either storage implementation, and record its callbacks."""

import asyncio
import errno
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from paxoskv.core.cluster.membership import Identity
from paxoskv.sim.memory_storage import MemoryDisk, MemoryStorage
from paxoskv.storage import rereading, sqlite
from paxoskv.storage.contract import Storage
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))


@pytest.fixture(autouse=True)
def reread_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rereading, "PAUSES_S", (0, 0))


class Callbacks:
    """Records a storage's callbacks in order."""

    def __init__(self, storage: Storage) -> None:
        self.committed: list[int] = []
        self.failures: list[BaseException] = []
        self._changed = asyncio.Event()
        storage.on_committed = self._on_committed
        storage.on_failed = self._on_failed

    def _on_committed(self, sequence: int) -> None:
        self.committed.append(sequence)
        self._changed.set()

    def _on_failed(self, error: BaseException) -> None:
        self.failures.append(error)
        self._changed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        # The timeout only turns a hang into a failure with a traceback.
        async with asyncio.timeout(20):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def until_committed(self, sequence: int) -> None:
        await self.until(lambda: bool(self.committed) and self.committed[-1] >= sequence)

    async def until_failed(self) -> None:
        await self.until(lambda: bool(self.failures))


async def run_ready_callbacks(count: int = 50) -> None:
    """Run the event loop until everything that needs no thread has happened."""
    for _ in range(count):
        await asyncio.sleep(0)


async def rows_of(storage: Storage) -> list[bytes]:
    return [row async for chunk in storage.replay() for row in chunk]


class MemoryKit:
    name = "memory"

    def __init__(self, folder: Path) -> None:
        self.disk = MemoryDisk()

    async def open(self, identity: Identity = NODE) -> MemoryStorage:
        return await MemoryStorage.open(self.disk, identity)

    async def open_another(self) -> MemoryStorage:
        return await MemoryStorage.open(MemoryDisk(), NODE)

    async def crash(self, storage: Any) -> None:
        self.disk.crash()

    async def run_earlier_release(self, storage: Any) -> None:
        await storage.close()
        self.disk.age_journal()

    async def fill(self, storage: Any, full: bool) -> None:
        storage.fill(full)

    async def inject_failure(self, storage: Any) -> None:
        storage.fail(OSError(5, "injected"))

    async def end(self) -> None:
        self.disk.crash()


class FailingFile:
    """A journal file whose writes all fail."""

    backend = "injected"

    def __init__(self, storage: SqliteStorage, number: int) -> None:
        self.number = number
        self.file = storage.writer._file
        self.ended = storage.writer._written

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        asyncio.get_running_loop().call_soon(self.ended, OSError(self.number, "injected"))

    def close(self) -> None:
        self.file.close()


class SqliteKit:
    name = "sqlite"

    def __init__(self, folder: Path) -> None:
        self.root = folder
        self.folder = folder / "disk"
        self.copies = 0
        self.opened: list[SqliteStorage] = []

    async def open(self, identity: Identity = NODE) -> SqliteStorage:
        storage = await SqliteStorage.open(self.folder, identity, fault_injection=True)
        self.opened.append(storage)
        return storage

    async def open_another(self) -> SqliteStorage:
        storage = await SqliteStorage.open(self.root / "another", NODE, fault_injection=True)
        self.opened.append(storage)
        return storage

    async def crash(self, storage: Any) -> None:
        """Simulate a crash by continuing with a copy of the files. test_sqlite_process.py kills real processes."""
        self.copies += 1
        before, self.folder = self.folder, self.root / f"disk-{self.copies}"
        self.folder.mkdir()
        for name in ("paxoskv.db", "paxoskv.db-wal", "paxoskv.journal", "paxoskv.keys"):
            if (before / name).exists():
                shutil.copyfile(before / name, self.folder / name)

    async def run_earlier_release(self, storage: Any) -> None:
        """Close the storage as if an earlier release had started on it. `tests/compat` runs a real one."""
        await storage.queue.submit(lambda: storage.queue.write_meta({"incarnation": storage.incarnation + 1}))
        await storage.close()

    async def fill(self, storage: Any, full: bool) -> None:
        [(pages,)] = await storage.queue.connection.run("PRAGMA page_count")
        limit = pages if full else 1 << 30
        await storage.queue.connection.run(f"PRAGMA max_page_count = {limit}")
        storage.writer._file = FailingFile(storage, errno.ENOSPC) if full else storage.writer._file.file

    async def inject_failure(self, storage: Any) -> None:
        # Permanent failures. test_sqlite_process.py covers a failing fsync.
        storage.writer._file = FailingFile(storage, errno.EIO)
        for table in ("records", "meta"):
            await storage.queue.connection.run(
                f"CREATE TEMP TRIGGER break_{table} BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'injected'); END"
            )

    async def end(self) -> None:
        for storage in self.opened:
            connections = list(storage._connections)
            storage.stall(False)
            storage._health.failed = None  # Close failed storages too: many tests share this process.
            await storage.close()
            for connection in connections:
                connection._async.stop()
                await asyncio.to_thread(connection._async._thread.join)


Kit = MemoryKit | SqliteKit


@pytest.fixture(params=[MemoryKit, SqliteKit], ids=["memory", "sqlite"])
async def kit(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Kit]:
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 21)
    made: Kit = request.param(tmp_path)
    yield made
    await made.end()


@pytest.fixture
async def sqlite_kit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SqliteKit]:
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 21)
    made = SqliteKit(tmp_path)
    yield made
    await made.end()


@pytest.fixture
def record_callbacks() -> type[Callbacks]:
    return Callbacks


@pytest.fixture
def run_loop() -> Callable[..., Any]:
    return run_ready_callbacks


@pytest.fixture
def read_journal() -> Callable[..., Any]:
    return rows_of
