"""How SqliteStorage uses its disk: groups, slices, checkpoints, and a file system that is really full."""

import asyncio
import contextlib
import errno
import gc
import os
import re
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from harness.waiting import eventually_async

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage import fsync, health, sqlite
from paxoskv.storage.database import maintenance, write_queue
from paxoskv.storage.directory import spare_space
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))


async def watch(storage: SqliteStorage) -> list[str]:
    """Record the first words of each statement from now on."""
    seen: list[str] = []
    for connection in storage._connections:
        # Install it on the connection's thread. Here it could deadlock with a statement that needs the GIL.
        await connection._async.set_trace_callback(lambda sql: seen.append(" ".join(sql[:80].split()[:3])))
    return seen


async def test_connections_use_durable_settings(sqlite_kit: Any) -> None:
    storage = await sqlite_kit.open()
    for connection in (storage.queue.connection, storage._checkpointer):
        for pragma, value in (("journal_mode", "wal"), ("synchronous", 2), ("wal_autocheckpoint", 0)):
            assert await connection.run(f"PRAGMA {pragma}") == [(value,)]


async def test_a_large_queue_is_committed_in_bounded_groups(
    sqlite_kit: Any, record_callbacks: Any, read_journal: Any, run_loop: Any
) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    storage.stall(True)
    storage.append(0, b"")
    await run_loop()
    rows = [bytes([n]) * 300_000 for n in range(10)] + [b"x" * 5_000_000, b"y"]
    for sequence, row in enumerate(rows, 1):
        storage.append(sequence, row)
    storage.stall(False)
    await callbacks.until_committed(12)
    assert callbacks.committed == [0, 3, 6, 9, 10, 11, 12]
    await storage.close()
    assert await read_journal(await sqlite_kit.open()) == [b"", *rows]


async def test_the_first_row_is_committed_at_once_and_later_ones_share_a_commit(
    sqlite_kit: Any, record_callbacks: Any
) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    for sequence in (1, 2, 3):
        storage.append(sequence, b"row")
    await callbacks.until_committed(3)
    assert callbacks.committed == [1, 3]


async def test_queued_rows_are_not_written_after_a_failure(sqlite_kit: Any, record_callbacks: Any) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    writes: list[int] = []
    storage.append(0, b"in flight")
    storage.writer._file.write = lambda offset, head, body: writes.append(offset)
    storage.append(1, b"row")
    storage._health.fail(StorageError("the file has vanished"))
    # Before the driver is notified.
    storage.append(2, b"row")
    await callbacks.until_failed()
    assert [str(failure) for failure in callbacks.failures] == ["the file has vanished"]
    async with asyncio.timeout(20):
        await storage.close()
    assert writes == []


@pytest.mark.interpreted
async def test_rows_waiting_for_space_do_not_block_closing_a_failed_storage(
    sqlite_kit: Any, record_callbacks: Any, run_loop: Any
) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    # The journal stays full.
    storage._journal.place = lambda size: None
    storage.append(1, b"row")
    while not storage.writer.is_blocked:
        await run_loop()
    storage._health.fail(StorageError("the file has vanished"))
    async with asyncio.timeout(20):
        await storage.close()
    assert callbacks.committed == []


async def test_a_commit_that_ends_after_a_failure_is_not_reported(
    sqlite_kit: Any, record_callbacks: Any, run_loop: Any
) -> None:
    """It may have been written to a deleted file."""
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    storage.stall(True)
    storage.append(1, b"row")
    while not storage.writer.writing_s:
        await run_loop(1)
    storage._health.fail(StorageError("the file has vanished"))
    ended = asyncio.Event()
    written = storage.writer._file._ended
    storage.writer._file._ended = lambda failure: (written(failure), ended.set())
    storage.stall(False)
    async with asyncio.timeout(20):
        await ended.wait()
    await callbacks.until_failed()
    assert callbacks.committed == []
    assert storage.boundary() == 0


async def test_the_boundary_is_never_within_a_group(sqlite_kit: Any, record_callbacks: Any) -> None:
    """Otherwise a checkpoint could trim the first parts of the group."""
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    write, boundaries = storage.writer._file.write, []

    def watched(*arguments: Any) -> None:
        boundaries.append(storage.boundary())
        write(*arguments)

    storage.writer._file.write = watched
    storage.append(1, bytes(3 * journal.PART_BYTES))
    await callbacks.until_committed(1)
    assert boundaries == [0, 0, 0, 0]
    assert storage.boundary() == 4


async def test_a_row_that_a_commit_gives_rise_to_shares_the_next_write(sqlite_kit: Any, record_callbacks: Any) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    record = storage.on_committed

    def schedule_a_row(sequence: int) -> None:
        if sequence == 1:
            asyncio.get_running_loop().call_soon(storage.append, 3, b"third")
        record(sequence)

    storage.on_committed = schedule_a_row
    storage.append(1, b"first")
    storage.append(2, b"second")
    await callbacks.until_committed(3)
    assert callbacks.committed == [1, 3]


async def test_a_commit_does_not_wait_for_database_writes(sqlite_kit: Any, record_callbacks: Any) -> None:
    """The journal is written independently of SQLite."""
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    may_end = asyncio.Event()

    async def slow_write() -> None:
        await may_end.wait()

    changing = asyncio.create_task(storage.queue.submit(slow_write))
    for sequence in range(1, 4):
        storage.append(sequence, b"row")
        await callbacks.until_committed(sequence)
    assert not changing.done()
    may_end.set()
    await changing


async def test_the_journal_reuses_free_extents_and_grows_without_them(
    sqlite_kit: Any, record_callbacks: Any, read_journal: Any
) -> None:
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    sequence = 0

    async def write(count: int) -> None:
        nonlocal sequence
        for _ in range(count):
            sequence += 1
            storage.append(sequence, b"%d." % sequence + bytes(200_000))
            await callbacks.until_committed(sequence)

    for _ in range(10):
        await write(20)
        await storage.trim(storage.boundary())
    assert storage.status()["journal_file_bytes"] == journal.EXTENTS * journal.EXTENT_BYTES
    await write(60)
    assert storage.status()["journal_file_bytes"] > journal.EXTENTS * journal.EXTENT_BYTES
    await sqlite_kit.crash(storage)
    storage = await sqlite_kit.open()
    assert [int(row.partition(b".")[0]) for row in await read_journal(storage)] == list(range(201, 261))
    # The journal grows one extent ahead of need.
    assert storage.status()["journal_file_bytes"] <= 60 * 200_000 + 3 * journal.EXTENT_BYTES


async def test_a_grown_journal_shrinks_again(
    sqlite_kit: Any, record_callbacks: Any, read_journal: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every start scans the whole file, so it must not stay at its peak size."""
    monkeypatch.setattr(maintenance, "SHRINK_S", 0.0)
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.01)
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    path = sqlite_kit.folder / "paxoskv.journal"
    for sequence in range(1, 61):
        storage.append(sequence, bytes(1_000_000))
        await callbacks.until_committed(sequence)
    assert path.stat().st_size > 50_000_000
    await storage.trim(storage.boundary())
    async with asyncio.timeout(20):
        while path.stat().st_size > 20_000_000:
            for _ in range(5):
                # New records reuse the extents at the start of the file.
                sequence += 1
                storage.append(sequence, b"%d." % sequence + bytes(1_000_000))
                await callbacks.until_committed(sequence)
            await storage.trim(storage.boundary())
            await asyncio.sleep(0.01)
    storage.append(sequence + 1, b"last")
    await callbacks.until_committed(sequence + 1)
    await sqlite_kit.crash(storage)
    storage = await sqlite_kit.open()
    assert (await read_journal(storage))[-1] == b"last"


async def test_many_records_are_loaded_in_parts(sqlite_kit: Any) -> None:
    """Many small records must not exhaust memory either."""
    storage = await sqlite_kit.open()
    records = {b"%05d" % number: bytes(4000) for number in range(4000)}
    await storage.write_records(list(records.items()))
    left, parts = list(records), 0
    while left:
        found = await storage.load(left)
        assert {key: records[key] for key in found} == found
        assert len(found) < 2500
        left = [key for key in left if key not in found]
        parts += 1
    assert parts > 1


async def test_a_large_record_write_is_split_into_statements(sqlite_kit: Any) -> None:
    """SQLite limits the number of parameters in a statement."""
    storage = await sqlite_kit.open()
    for connection in (storage.queue.connection, storage._reader.connection):
        connection.raw.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 32_766)
    records = {b"%05d" % number: b"record" for number in range(9000)}
    await storage.write_records(list(records.items()))
    assert storage.record_count == len(records)


async def test_an_unrecorded_extent_is_rewritten(sqlite_kit: Any, record_callbacks: Any) -> None:
    """An extent left by a crash during growth may not be durable, so commits to it could be lost."""
    storage = await sqlite_kit.open()
    await storage.close()
    with (sqlite_kit.folder / "paxoskv.journal").open("r+b") as file:
        journal.extend(file.fileno(), journal.EXTENTS, 1)
    storage = await sqlite_kit.open()
    assert storage.status()["journal_file_bytes"] == journal.EXTENTS * journal.EXTENT_BYTES


async def test_the_wal_restarts_under_constant_load(sqlite_kit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """PASSIVE checkpoints alone never reset the WAL while there are readers."""
    monkeypatch.setattr(write_queue, "CHECKPOINT_FRAMES", 100)
    storage = await sqlite_kit.open()
    reading = True

    async def read() -> None:
        while reading:
            await storage.load([b"%d" % n for n in range(200)])

    reader = asyncio.create_task(read())
    written = 0
    while storage.status()["checkpoints"] < 40 or written < 12_000_000:
        await storage.write_records([(b"%d" % n, b"x" * 800) for n in range(100)])
        written += 80_000
        assert written < 100_000_000, "the WAL never restarted"
    reading = False
    await reader
    assert storage._wal_path.stat().st_size < written // 3


async def test_rows_that_share_pages_share_checkpoints(sqlite_kit: Any) -> None:
    """A checkpoint after every slice would slow bulk loads."""
    storage = await sqlite_kit.open()
    for part in range(30):
        await storage.write_records([(b"%02d/%04d" % (part, n), b"x" * 50) for n in range(1000)])
    assert 1 <= storage.status()["checkpoints"] < 10
    for number in range(100):
        await storage.write_records([(b"long %d" % number, bytes(250_000))])
    assert storage._wal_path.stat().st_size < 16 << 20, "large records still trigger checkpoints"


async def test_long_records_below_the_scan_minimum_are_not_read(sqlite_kit: Any) -> None:
    """Catching up a follower must not read the leader's whole store."""
    storage = await sqlite_kit.open()
    await storage.write_records([*[(b"%02d" % n, b"\1" * 300_000) for n in range(20)], (b"new", b"\2" * 300_000)])
    assert await storage.scan(b"", None, b"\2") == ([(b"new", b"\2" * 300_000)], None)


async def test_no_write_runs_during_a_wal_checkpoint(sqlite_kit: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite's WAL-reset bug, before 3.51.3: a checkpoint during the commit that restarts the WAL can lose frames."""
    monkeypatch.setattr(write_queue, "CHECKPOINT_FRAMES", 50)
    storage = await sqlite_kit.open()
    run, change = storage._checkpointer.run, storage.queue.connection.run
    passes = 0

    async def checkpoint(sql: str, parameters: Any = ()) -> Any:
        nonlocal passes
        changing = storage.queue.changing_s
        rows = await run(sql, parameters)
        if "wal_checkpoint" in sql:
            passes += 1
            assert changing == storage.queue.changing_s == 0
        return rows

    monkeypatch.setattr(storage._checkpointer, "run", checkpoint)
    number = 0
    while passes < 40:
        number += 1
        writes = [storage.write_records([(b"%d-%d" % (number, n), bytes(5000))]) for n in range(10)]
        await asyncio.gather(*writes, storage.remember_peer(number, "uuid"))
    assert storage.queue.connection.run == change


async def test_a_checkpoint_overtakes_writes_that_wait_for_space(sqlite_kit: Any) -> None:
    """The checkpoint may free space."""
    storage = await sqlite_kit.open()
    storage.queue._is_blocked = True
    writing = asyncio.create_task(storage.write_records([(b"k", b"record")]))
    async with asyncio.timeout(60):
        await eventually_async(lambda: storage.queue._jobs, interval_s=0)
        await storage.queue.submit(storage._maintenance.checkpoint_wal, first=True)
    assert not writing.done()
    storage.queue._retry()
    await writing


@pytest.fixture
def disk_full_error() -> sqlite3.OperationalError:
    error = sqlite3.OperationalError("injected")
    error.sqlite_errorcode = sqlite3.SQLITE_FULL
    return error


async def test_a_retried_write_blocks_neither_checkpoints_nor_journal_growth(
    sqlite_kit: Any, disk_full_error: Exception, run_loop: Any
) -> None:
    """Requeueing the failed write ahead of the checkpoint and the journal's growth would deadlock all three."""
    storage = await sqlite_kit.open()
    has_room = asyncio.Event()
    tries = 0

    async def too_large() -> None:
        nonlocal tries
        tries += 1
        await run_loop()
        if not has_room.is_set():
            raise disk_full_error

    waiting = asyncio.create_task(storage.queue.submit(too_large))
    while not tries:
        await run_loop(1)
    # The write is in progress.
    await storage.queue.submit(storage._maintenance.checkpoint_wal, first=True)
    extents = storage._journal.extents
    await storage._maintenance._grow_journal()
    assert storage._journal.extents == extents + 1
    assert storage.disk_full, "a successful checkpoint does not show that there is space"
    has_room.set()
    await waiting
    assert not storage.disk_full


async def test_failed_journal_growth_does_not_block_wal_checkpoints(
    sqlite_kit: Any, run_loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, trimming waits for record writes, which wait for a WAL checkpoint."""
    storage = await sqlite_kit.open()
    extend = Mock(side_effect=OSError(errno.ENOSPC, "injected"))
    monkeypatch.setattr(journal, "extend", extend)
    monkeypatch.setattr(health, "RETRY_S", 60)
    storage._journal.needs_extent = True
    await storage.remember_peer(2, "uuid")
    for count in range(1, 6):
        storage.queue._request_checkpoint()
        async with asyncio.timeout(20):
            while storage.status()["checkpoints"] < count:
                await run_loop()
    assert extend.call_count == 1, "growth is retried on a timer, not at every wakeup"


async def test_trims_and_growth_are_recorded_before_they_take_effect(
    sqlite_kit: Any, record_callbacks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recovery relies on the recorded trim point and length."""
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    storage.append(1, b"row")
    await callbacks.until_committed(1)
    change = storage.queue.execute
    seen = []

    async def watched(sql: str, parameters: Any, pages: int) -> None:
        await change(sql, parameters, pages)
        seen.append((storage._journal.trimmed, storage._journal.extents))

    monkeypatch.setattr(storage.queue, "execute", watched)
    extents = storage._journal.extents
    await storage.trim(1)
    await storage._maintenance._grow_journal()
    assert seen == [(0, extents), (1, extents)]
    assert (storage._journal.trimmed, storage._journal.extents) == (1, extents + 1)


async def test_rows_wait_for_a_trim_when_the_journal_cannot_grow(
    sqlite_kit: Any, record_callbacks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "RETRY_S", 60)
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    monkeypatch.setattr(journal, "extend", Mock(side_effect=OSError(errno.ENOSPC, "injected")))
    sequence = 0
    while not storage.writer.is_blocked:
        sequence += 1
        storage.append(sequence, bytes(journal.PART_BYTES // 2))
        await eventually_async(lambda: not storage.writer._busy or storage.writer.is_blocked, interval_s=0)
    await storage.trim(storage.boundary())
    await callbacks.until_committed(sequence)


def test_failed_growth_releases_its_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partial extent would take the space that records need."""
    write, calls = os.pwrite, 0

    def full(descriptor: int, data: Any, offset: int) -> int:
        nonlocal calls
        calls += 1
        if calls == 3:
            raise OSError(errno.ENOSPC, "injected")
        return write(descriptor, data[: 1 << 20], offset)

    with (tmp_path / "journal").open("wb") as file:
        journal.extend(file.fileno(), 0, 1)
        monkeypatch.setattr(os, "pwrite", full)
        with pytest.raises(OSError, match="injected"):
            journal.extend(file.fileno(), 1, 1)
    assert (tmp_path / "journal").stat().st_size == journal.EXTENT_BYTES


def test_failed_growth_keeps_the_recorded_length(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a shrink was not recorded, truncating the dropped extents would make the next start refuse the file."""

    def full(descriptor: int, data: Any, offset: int) -> int:
        raise OSError(errno.ENOSPC, "injected")

    with (tmp_path / "journal").open("wb") as file:
        journal.extend(file.fileno(), 0, 3)
        monkeypatch.setattr(os, "pwrite", full)
        with pytest.raises(OSError, match="injected"):
            journal.extend(file.fileno(), 1, 1)
    assert (tmp_path / "journal").stat().st_size == 3 * journal.EXTENT_BYTES


async def test_a_checkpoint_that_falls_due_while_closing_is_waited_for(sqlite_kit: Any, record_callbacks: Any) -> None:
    """The write queue can drain before the last journal commit, and then receive a checkpoint."""
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    storage.stall(True)
    storage.append(1, b"row")
    closing = asyncio.create_task(storage.close())
    await asyncio.sleep(0)
    run = storage._checkpointer.run
    passes: list[str] = []

    async def slow(sql: str, parameters: Any = ()) -> Any:
        if "checkpoint" in sql:
            storage.stall(False)
            await callbacks.until_committed(1)
            await asyncio.sleep(0.05)
            passes.append(sql)
        return await run(sql, parameters)

    storage._checkpointer.run = slow
    storage.queue._start_next()
    checkpoint = asyncio.create_task(storage.queue.submit(storage._maintenance.checkpoint_wal, first=True))
    await closing
    assert len(passes) == 2
    await checkpoint
    assert callbacks.failures == []


async def test_a_foreign_lock_is_waited_for(
    sqlite_kit: Any, record_callbacks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, an administrator's shell with an open transaction."""
    monkeypatch.setattr(health, "RETRY_S", 0.01)
    storage = await sqlite_kit.open()
    await storage.queue.connection.run("PRAGMA busy_timeout = 0")
    callbacks = record_callbacks(storage)
    with contextlib.closing(sqlite3.connect(storage._path, isolation_level=None)) as shell:
        shell.execute("BEGIN IMMEDIATE")
        seen = await watch(storage)
        remembering = asyncio.create_task(storage.remember_peer(2, "uuid"))
        await eventually_async(lambda: seen.count("INSERT INTO meta") >= 3, interval_s=0)
        assert not remembering.done()
        assert storage.disk_full is False
        # Journal commits are unaffected.
        storage.append(1, b"row")
        await callbacks.until_committed(1)
        shell.execute("ROLLBACK")
    await remembering
    assert callbacks.failures == []


async def test_the_journal_and_wal_are_preallocated_and_the_database_stays_small(tmp_path: Path) -> None:
    storage = await SqliteStorage.open(tmp_path, NODE)
    for name, size in (("paxoskv.journal", 16 << 20), ("paxoskv.db-wal", 4_000_000)):
        assert (tmp_path / name).stat().st_size >= size
        assert (tmp_path / name).stat().st_blocks * 512 >= size
    await storage.close()
    assert (tmp_path / "paxoskv.db").stat().st_size < 100_000


async def test_retries_on_a_full_disk_do_not_accumulate_memory(
    sqlite_kit: Any, record_callbacks: Any, run_loop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each retry holds up to a megabyte, and an idle node rarely collects garbage."""
    monkeypatch.setattr(health, "RETRY_S", 0.001)
    storage = await sqlite_kit.open()
    callbacks = record_callbacks(storage)
    await sqlite_kit.fill(storage, True)
    write, tries = storage.writer._file.write, 0

    def counted(*arguments: Any) -> None:
        nonlocal tries
        tries += 1
        write(*arguments)

    storage.writer._file.write = counted
    gc.collect()
    gc.disable()
    try:
        storage.append(1, bytes(100_000))
        while tries < 50:
            await run_loop()
        failures = [found for found in gc.get_objects() if isinstance(found, OSError)]
    finally:
        gc.enable()
    assert len(failures) < 5
    await sqlite_kit.fill(storage, False)
    await callbacks.until_committed(1)


@pytest.fixture(params=["tmpfs", "ext4"])
def small_disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() or not shutil.which("mkfs.ext4"):
        pytest.skip("needs root, and mkfs.ext4")
    at = tmp_path / "mount"
    at.mkdir()
    if request.param == "tmpfs":
        command = ["mount", "-t", "tmpfs", "-o", "size=64m", "none", str(at)]
    else:
        image = tmp_path / "image"
        with image.open("wb") as file:
            file.truncate(96 << 20)
        subprocess.run(["mkfs.ext4", "-q", image], check=False, capture_output=True)
        command = ["mount", "-o", "loop", str(image), str(at)]
    if subprocess.run(command, capture_output=True).returncode:
        pytest.skip(f"needs the right to mount {request.param}")
    try:
        yield at
    finally:
        subprocess.run(["umount", "-l", at], check=True)  # Lazy, because a failed test leaves files open.


async def test_a_node_starts_again_and_again_on_a_full_disk(disk_with_free_space: Path) -> None:
    for incarnation in range(1, 6):
        storage = await SqliteStorage.open(disk_with_free_space / "data", NODE)
        if incarnation == 1:
            await storage.write_records([(b"key", b"record")])
        assert (storage.incarnation, await storage.load([b"key"])) == (incarnation, {b"key": b"record"})
        await storage.close()
        with (disk_with_free_space / "filler").open("ab", buffering=0) as filler:
            filler.write(bytes(shutil.disk_usage(disk_with_free_space).free))


counts_reads = pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="only Linux counts what a process reads")


def read_bytes() -> int:
    return int(re.findall(r"rchar: (\d+)", Path("/proc/self/io").read_text(encoding="ascii"))[0])


@counts_reads
async def test_a_scan_reads_each_large_record_a_bounded_number_of_times(sqlite_kit: Any) -> None:
    """Each page holds one record, so reading ahead would make the scan quadratic."""
    storage = await sqlite_kit.open()
    records = [(b"%03d" % number, bytes(1_000_000)) for number in range(40)]
    for record in records:
        await storage.write_records([record])
    before = read_bytes()
    at: bytes | None = b""
    found = []
    while at is not None:
        part, last = await storage.scan(at, b"9", b"")
        found += part
        at = None if last is None else last + b"\0"
    assert found == records
    assert read_bytes() - before < 10 * 40 * 1_000_000
    before = read_bytes()
    heads, last = await storage.scan(b"", None, b"", None, True)
    assert (len(heads), last) == (40, None)
    assert read_bytes() - before < 1_000_000


async def test_a_scan_omits_nothing_when_large_records_follow_small_ones(
    sqlite_kit: Any,
) -> None:
    """Each page costs a round trip."""
    storage = await sqlite_kit.open()
    records = [(b"%04d" % number, bytes(20 if number % 2000 < 1900 else 3000)) for number in range(4000)]
    await storage.write_records(records)
    pages = []
    at: bytes | None = b""
    while at is not None:
        part, last = await storage.scan(at, None, b"")
        pages.append(sorted(part))
        at = None if last is None else last + b"\0"
    assert [record for page in pages for record in page] == records
    assert max(map(len, pages)) > 1900
    assert len(pages) < 12


@counts_reads
async def test_large_records_are_not_read_to_find_other_keys(sqlite_kit: Any) -> None:
    """Key comparisons must not read overflow pages."""
    storage = await sqlite_kit.open()
    for number in range(0, 40, 2):
        await storage.write_records([(b"%03d" % number, bytes(1_000_000))])
    before = read_bytes()
    others = [b"%03d" % number for number in range(1, 40, 2)]
    for key in others:
        assert await storage.load([key]) == {key: None}
        await storage.write_records([(key, b"small")])
    assert await storage.load(others) == dict.fromkeys(others, b"small")
    assert read_bytes() - before < 20_000_000


async def test_large_records_are_loaded_in_parts(sqlite_kit: Any) -> None:
    """This bounds the memory of one load."""
    storage = await sqlite_kit.open()
    records = {b"%03d" % number: bytes(1_000_000) for number in range(40)} | {b"small": b"v", b"absent": None}
    for key, record in records.items():
        await storage.write_records([(key, record)])
    left, parts = list(records), 0
    while left:
        found = await storage.load(left)
        assert {key: records[key] for key in found} == found
        assert sum([len(record or b"") for record in found.values()]) < 10_000_000
        left = [key for key in left if key not in found]
        parts += 1
    assert parts > 3


async def test_a_really_full_disk_keeps_everything_and_recovers(
    small_disk: Path, record_callbacks: Any, read_journal: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "RETRY_S", 0.02)
    folder = small_disk / "data"
    storage = await SqliteStorage.open(folder, NODE)
    callbacks = record_callbacks(storage)
    sequence = 0
    for _ in range(20):
        sequence += 1
        storage.append(sequence, b"%d." % sequence + bytes(20_000))
        await callbacks.until_committed(sequence)
    ballast = small_disk / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    while not storage.disk_full:
        assert sequence < 5000
        sequence += 1
        storage.append(sequence, b"%d." % sequence + bytes(20_000))
        await asyncio.sleep(0.001)
    reported = callbacks.committed[-1]
    assert reported < sequence
    write = asyncio.create_task(storage.write_records([(b"%d" % n, bytes(100_000)) for n in range(100)]))
    trim = asyncio.create_task(storage.trim(10))
    await eventually_async(lambda: storage.queue.is_full, interval_s=0)
    # Allow several retries, with checkpoints between them.
    seen = await watch(storage)
    await eventually_async(lambda: seen.count("INSERT INTO records") >= 3, interval_s=0.001)
    assert storage.disk_full
    assert callbacks.failures == []
    assert not write.done()
    ballast.unlink()
    await callbacks.until_committed(sequence)
    await asyncio.gather(write, trim)
    assert callbacks.failures == []
    assert storage.disk_full is False
    await storage.close()
    storage = await SqliteStorage.open(folder, NODE)
    rows = await read_journal(storage)
    assert [int(row.partition(b".")[0]) for row in rows] == list(range(11, sequence + 1))
    assert None not in (await storage.load([b"%d" % n for n in range(100)])).values()
    await storage.close()


@pytest.fixture
def disk_with_free_space(tmp_path: Path) -> Iterator[Path]:
    at = tmp_path / "mount"
    at.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=80m", "none", str(at)]
    if os.geteuid() or subprocess.run(command, capture_output=True).returncode:
        pytest.skip("needs the right to mount a tmpfs")
    try:
        yield at
    finally:
        subprocess.run(["umount", "-l", at], check=True)  # Lazy, because a failed test leaves files open.


async def test_a_wal_index_that_cannot_grow_counts_as_a_full_disk(
    disk_with_free_space: Path, tmp_path: Path, record_callbacks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash the WAL keeps its length, but its index is rebuilt at the minimum size.

    SQLite then writes to the WAL, fails to extend the index, and returns SQLITE_IOERR_SHMSIZE.
    """
    # More than the 4,062 frames that one page of the index covers.
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 24 << 20)
    monkeypatch.setattr(health, "RETRY_S", 0.02)
    monkeypatch.setattr(write_queue, "CHECKPOINT_FRAMES", 1 << 30)
    before = await SqliteStorage.open(tmp_path / "before", NODE)
    (disk_with_free_space / "data").mkdir()
    for name in ("paxoskv.db", "paxoskv.db-wal", "paxoskv.journal"):
        shutil.copyfile(tmp_path / "before" / name, disk_with_free_space / "data" / name)
    await before.close()
    storage = await SqliteStorage.open(disk_with_free_space / "data", NODE)
    callbacks = record_callbacks(storage)
    ballast = disk_with_free_space / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    errors: list[int] = []
    is_retryable = storage._health.is_retryable

    def record_error(error: sqlite3.Error) -> bool:
        errors.append(error.sqlite_errorcode)
        return is_retryable(error)

    monkeypatch.setattr(storage._health, "is_retryable", record_error)
    # A checkpoint would restart the WAL, so that the index would not need to grow.
    monkeypatch.setattr(storage.queue, "_request_checkpoint", lambda: None)
    write = asyncio.create_task(storage.write_records([(b"%d" % n, bytes(400_000)) for n in range(50)]))
    await eventually_async(lambda: errors, interval_s=0.001)
    assert errors[0] == sqlite3.SQLITE_IOERR_SHMSIZE
    assert storage.disk_full
    ballast.unlink()
    await write
    assert callbacks.failures == []
    assert storage.disk_full is False
    await storage.close()


@pytest.mark.parametrize("room_bytes", [0, 16 * 1024])
async def test_startup_on_a_full_disk_reports_the_full_disk(small_disk: Path, room_bytes: int) -> None:
    """Recreating the WAL index fails with SQLITE_IOERR_SHMSIZE, which must not be reported as data loss.

    On a nearly full ext4 with 1 KiB blocks, it must not raise SIGBUS either.
    """
    folder = small_disk / "data"
    for _ in range(2):
        await (await SqliteStorage.open(folder, NODE)).close()
    (folder / spare_space.FILE).unlink()
    ballast = small_disk / "ballast"
    for size in (4096, 1):
        with contextlib.suppress(OSError), ballast.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(size))
    os.truncate(ballast, ballast.stat().st_size - room_bytes)
    fsync.sync_path(ballast)
    with pytest.raises(StorageError, match=r"disk is full"):
        await SqliteStorage.open(folder, NODE)
    ballast.unlink()
    await (await SqliteStorage.open(folder, NODE)).close()


async def test_a_hung_write_delays_wal_checkpoints_but_not_reads(sqlite_kit: Any, run_loop: Any) -> None:
    storage = await sqlite_kit.open()
    await storage.write_records([(b"k", b"record")])
    may_end = asyncio.Event()

    async def hang() -> None:
        await may_end.wait()

    hanging = asyncio.create_task(storage.queue.submit(hang))
    await run_loop()
    storage.queue._request_checkpoint()
    while not storage.queue._jobs:
        await run_loop()
    assert await storage.load([b"k"]) == {b"k": b"record"}
    may_end.set()
    await hanging
    await storage.close()
