"""The journal survives any tear of the record in flight, and both write backends behave alike."""

import asyncio
import ctypes
import errno
import fcntl
import gc
import os
import random
import resource
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from paxoskv.storage.database.connection import Gate
from paxoskv.storage.journal import durable, journal
from paxoskv.storage.journal.journal import BLOCK_BYTES, Journal, groups, parts_of

SALT = 7


def extend(path: Path, begin: int, count: int) -> None:
    with path.open("r+b") as file:
        journal.extend(file.fileno(), begin, count)


class JournalModel:
    """One journal file across restarts, with a model of what must survive."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path = path
        self.rng = rng
        self.trimmed = 0
        self.known = 0
        self.extents = 2
        self.shrunk = 0
        """How often the file became shorter."""
        self.groups: dict[int, list[bytes]] = {}
        """Acknowledged groups, by their last record id."""
        with path.open("wb") as file:
            journal.create(file.fileno(), SALT, self.extents)

    def start(self) -> Journal:
        found = Journal(SALT, self.trimmed, self.extents)
        assert found.read(self.path, max(self.trimmed, self.known)) == ""
        self.known = found.last_id
        recovered = [rows for _, rows in groups(self.path, found.found, SALT)]
        reported = [rows for last, rows in sorted(self.groups.items()) if last > self.trimmed]
        # The last group may be durable without having been acknowledged.
        assert recovered[: len(reported)] == reported
        assert len(recovered) <= len(reported) + 1
        if len(recovered) > len(reported):
            self.groups[found.last_id] = recovered[-1]
        return found

    def write(self, found: Journal, rows: list[bytes], torn: bool) -> bool:
        """Write one group, possibly torn by a crash. Return whether the process survives."""
        parts = parts_of(msgpack.packb(rows))
        last = self.rng.randrange(len(parts)) if torn else len(parts)
        for index, part in enumerate(parts):
            while (offset := found.place(len(part))) is None:
                extend(self.path, self.extents, 1)
                self.extents += 1
                found.add_extent()
            if self.rng.random() < 0.1:
                # Both the record in flight and the newest one before it must keep their places.
                self.shrink(found)
            data = found.head(part, index, len(parts)) + part
            with self.path.open("r+b") as file:
                for begin in range(0, len(data), BLOCK_BYTES):
                    if index < last or self.rng.random() < 0.5:
                        file.seek(offset + begin)
                        file.write(data[begin : begin + BLOCK_BYTES])
            if index == last:
                return False
            found.add(len(part))
        self.groups[found.last_id] = rows
        return True

    def shrink(self, found: Journal) -> None:
        if found.shrink():
            self.shrunk += 1
            self.extents = found.extents
            if self.rng.random() < 0.5:  # Otherwise the process crashes before truncating the file.
                os.truncate(self.path, self.extents * journal.EXTENT_BYTES)


def run_random_crashes(path: Path, seed: int) -> int:
    """Write, trim, shrink and crash at random. Return how often the file shrank."""
    rng = random.Random(seed)
    model = JournalModel(path, rng)
    longest = 0
    for _ in range(12):
        found = model.start()
        for _ in range(rng.randrange(1, 40)):
            rows = [rng.randbytes(rng.choice((10, 3000, 9000, 30_000))) for _ in range(rng.randint(1, 2))]
            if not model.write(found, rows, torn=rng.random() < 0.05):
                break
            if rng.random() < 0.2:
                model.trimmed = rng.choice([last for last in model.groups if last >= model.trimmed])
                found.trim(model.trimmed)
            if rng.random() < 0.1:
                model.shrink(found)
            # Otherwise nothing would grow the file, and the next record could wait forever.
            assert found.needs_extent == (found._free() is None)
        longest = max(longest, model.extents)
    assert longest < 100
    return model.shrunk


@pytest.mark.interpreted
def test_acknowledged_groups_survive_random_crashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "EXTENT_BYTES", 8 * BLOCK_BYTES)
    monkeypatch.setattr(journal, "PART_BYTES", 5 * BLOCK_BYTES)
    assert sum([run_random_crashes(tmp_path / f"journal-{seed}", seed) for seed in range(30)]) > 10


def test_a_gap_is_not_treated_as_a_torn_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "EXTENT_BYTES", 8 * BLOCK_BYTES)
    model = JournalModel(tmp_path / "journal", random.Random(0))
    found = model.start()
    for number in range(20):
        model.write(found, [b"%d" % number], torn=False)
    with model.path.open("r+b") as file:
        file.seek(4 * BLOCK_BYTES)
        file.write(bytes(BLOCK_BYTES))
    assert (
        Journal(SALT, 3, model.extents).read(model.path, 0) == "its record 4 cannot be read, and there are later ones"
    )
    assert Journal(SALT, 4, model.extents).read(model.path, 0) == ""


def test_the_newest_record_is_kept_until_the_next_one_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The newest record is trimmed and in the last extent. Without it, a crash would look like data loss."""
    monkeypatch.setattr(journal, "EXTENT_BYTES", 2 * BLOCK_BYTES)
    model = JournalModel(tmp_path / "journal", random.Random(0))
    found = model.start()
    row = bytes(2 * BLOCK_BYTES - 100)
    for _ in range(9):
        model.write(found, [row], torn=False)
    model.trimmed = found.last_id
    found.trim(model.trimmed)
    assert not found.shrink(), "recent peak use needed all extents"
    assert found.place(len(row)) == 0
    model.shrink(found)
    model.start()


@pytest.mark.parametrize("damage", ["flipped", "replaced"])
def test_a_record_that_is_damaged_after_it_was_found_is_not_replayed(tmp_path: Path, damage: str) -> None:
    """A record is read twice, and the second read can return different data."""
    model = JournalModel(tmp_path / "journal", random.Random(0))
    found = model.start()
    for number in range(2):
        model.write(found, [b"%d" % number], torn=False)
    records = model.start().found
    with model.path.open("r+b") as file:
        file.seek(BLOCK_BYTES)
        first, second = file.read(BLOCK_BYTES), file.read(BLOCK_BYTES)
        file.seek(BLOCK_BYTES)
        file.write(second if damage == "replaced" else first.replace(b"0", b"1"))
    with pytest.raises(ValueError, match=r"checksum .* record 1 is"):
        list(groups(model.path, records, SALT))


class Completions:
    """Collects write completions."""

    def __init__(self) -> None:
        self.ends: asyncio.Queue[OSError | None] = asyncio.Queue()

    async def end(self) -> OSError | None:
        # The timeout only turns a hang into a failure with a traceback.
        async with asyncio.timeout(20):
            return await self.ends.get()


@pytest.fixture
def lock(tmp_path: Path) -> Iterator[int]:
    """A descriptor that stands in for the directory lock."""
    descriptor = os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT)
    yield descriptor
    os.close(descriptor)


@pytest.fixture(params=["io_uring", "thread"])
def backend(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> type[Any]:
    if request.param == "thread":
        monkeypatch.setattr(durable, "IO_URING", False)
        return durable.ThreadedFile
    return durable.DirectFile


async def test_writes_land_at_their_offsets(tmp_path: Path, lock: int, backend: type[Any]) -> None:
    path = tmp_path / "journal"
    path.write_bytes(bytes(64 * BLOCK_BYTES))
    callbacks = Completions()
    file = durable.open_file(path, lock, Gate(), callbacks.ends.put_nowait)
    if not isinstance(file, backend):
        pytest.skip("there is no io_uring here, or no O_DIRECT")
    for offset, body in ((8, b"small"), (1, bytes(range(256)) * 100), (40, b"x" * (BLOCK_BYTES - 4))):
        before = path.read_bytes()
        file.write(offset * BLOCK_BYTES, b"head", body)
        assert await callbacks.end() is None
        now = path.read_bytes()
        assert now[offset * BLOCK_BYTES :].startswith(b"head" + body)
        end = (offset + 1 + len(body) // BLOCK_BYTES) * BLOCK_BYTES
        assert now[end:] == before[end:], "later blocks may hold other records"
    file.close()
    assert path.stat().st_size == 64 * BLOCK_BYTES


async def test_a_hung_disk_does_not_block_the_event_loop(tmp_path: Path, lock: int, backend: type[Any]) -> None:
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    callbacks, gate = Completions(), Gate()
    file = durable.open_file(path, lock, gate, callbacks.ends.put_nowait)
    gate.set_shut(shut=True)
    file.write(0, b"head", b"body")
    await asyncio.sleep(0)
    if isinstance(file, durable.DirectFile):
        file._on_event()  # Spurious wakeup.
    assert callbacks.ends.empty()
    assert path.read_bytes() == bytes(BLOCK_BYTES)
    gate.set_shut(shut=False)
    assert await callbacks.end() is None
    assert path.read_bytes().startswith(b"headbody")
    file.close()


async def test_a_failed_write_reports_its_errno(tmp_path: Path, lock: int, backend: type[Any]) -> None:
    """The offset exceeds the maximum file size."""
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    callbacks = Completions()
    file = durable.open_file(path, lock, Gate(), callbacks.ends.put_nowait)
    file.write((1 << 63) - BLOCK_BYTES, b"head", b"body")
    failure = await callbacks.end()
    assert isinstance(failure, OSError)
    assert failure.errno in (errno.EFBIG, errno.EINVAL)
    file.write(0, b"head", b"body")
    assert await callbacks.end() is None
    file.close()


async def test_a_short_write_is_a_failure(tmp_path: Path, lock: int, backend: type[Any]) -> None:
    """A write across the file size limit returns a short count and no error."""
    path = tmp_path / "journal"
    path.write_bytes(bytes(4 * BLOCK_BYTES))
    callbacks = Completions()
    file = durable.open_file(path, lock, Gate(), callbacks.ends.put_nowait)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2 * BLOCK_BYTES, hard))
    try:
        file.write(BLOCK_BYTES, b"head", bytes(2 * BLOCK_BYTES))
        failure = await callbacks.end()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert isinstance(failure, OSError)
    assert failure.errno == errno.EIO
    assert f"only {BLOCK_BYTES} of" in str(failure)
    file.close()


async def test_a_rejected_submission_can_be_retried(tmp_path: Path, lock: int) -> None:
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    callbacks = Completions()
    file = durable.open_file(path, lock, Gate(), callbacks.ends.put_nowait)
    if not isinstance(file, durable.DirectFile):
        pytest.skip("there is no io_uring here, or no O_DIRECT")

    def refuse(*_: Any) -> int:
        ctypes.set_errno(errno.EAGAIN)
        return -1

    original = file._syscall
    for body in (b"first", b"second"):
        file._syscall = refuse
        file.write(0, b"head", b"lost")
        failure = await callbacks.end()
        assert failure is not None
        assert failure.errno == errno.EAGAIN
        file._syscall = original
        file.write(0, b"head", body)
        assert await callbacks.end() is None
        assert path.read_bytes().startswith(b"head" + body)
    file.close()


async def test_the_buffer_of_an_abandoned_write_is_kept(tmp_path: Path, lock: int) -> None:
    """The kernel may still read from it."""
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    file = durable.open_file(path, lock, Gate(), Completions().ends.put_nowait)
    if not isinstance(file, durable.DirectFile):
        pytest.skip("there is no io_uring here, or no O_DIRECT")
    file.write(0, b"head", b"body")
    file.close()
    found = weakref.ref(file)
    del file
    gc.collect()
    assert found() is not None


async def test_nothing_is_held_once_the_file_is_closed(tmp_path: Path, backend: type[Any]) -> None:
    """Ring teardown is asynchronous, and `umount` would find a stopped node's disk busy until it ends."""
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    for _ in range(5):
        with (tmp_path / "lock").open("wb") as held:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
            durable.open_file(path, held.fileno(), Gate(), Completions().ends.put_nowait).close()


async def test_a_thread_is_used_without_direct_io(tmp_path: Path, lock: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some file systems refuse O_DIRECT."""
    path = tmp_path / "journal"
    path.write_bytes(bytes(BLOCK_BYTES))
    original = os.open

    def refuse(at: Any, flags: int, *mode: Any, **options: Any) -> int:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "injected")
        return original(at, flags, *mode, **options)

    monkeypatch.setattr(os, "open", refuse)
    callbacks = Completions()
    file = durable.open_file(path, lock, Gate(), callbacks.ends.put_nowait)
    assert isinstance(file, durable.ThreadedFile)
    file.write(0, b"head", b"body")
    assert await callbacks.end() is None
    file.close()
