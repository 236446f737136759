"""A simulated drive, behind the node's `DataDirectory` and `Storage` interfaces.

`MemoryStorage` supplies the contents and passes the same conformance tests as the real storage. This module adds time.
As in the real storage, the journal, database writes and reads make progress independently of each other.
"""

import asyncio
import contextlib
import copy
import errno
import os
import random
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, cast

from msgspec import Struct

from paxoskv.core.blanks import encode_blank, is_blank
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.lost_votes import Damaged
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.sim.key_filter import SimulatedFilter
from paxoskv.sim.memory_storage import MemoryDisk, MemoryStorage
from paxoskv.sim.system.loop import DeviceDelay, ProcessLoop, Scheduler
from paxoskv.storage.contract import Saved, Storage
from paxoskv.storage.directory import datafile, lost_votes
from paxoskv.storage.errors import refusal, refusal_of_error

JOURNAL: Final = "journal"
WRITES: Final = "writes"
READS: Final = "reads"
CHANNELS: Final = (JOURNAL, WRITES, READS)
LOST_WRITE: Final = "lost write"
HIDDEN_KEYS: Final = "hidden keys"
MISDIRECTED_WRITE: Final = "misdirected write"
FLIPPED_BIT: Final = "flipped bit"
JOURNAL_RECORD: Final = "damaged journal record"
PAGE_FAULTS: Final = (LOST_WRITE, HIDDEN_KEYS, MISDIRECTED_WRITE, FLIPPED_BIT, JOURNAL_RECORD)
_PAGE_KEYS_MAX: Final = 8
_OUTLIER_SHARE: Final = 0.02
_OUTLIER_FACTOR: Final = 30


class Image(NamedTuple):
    """A copy of a drive."""

    files: dict[str, Struct]
    database: MemoryDisk


class Mark(Struct, frozen=True):
    """The contents of the file `lost_votes.FILE`."""

    evidence: str


class Drive:
    """The state that outlives a process. A query returns at most `page_rows` rows."""

    def __init__(self, scheduler: Scheduler, rng: random.Random, latency_s: float, page_rows: int) -> None:
        self.scheduler = scheduler
        self.rng = rng
        self.page_rows = page_rows
        self.files: dict[str, Struct] = {}
        self.database = self._new_database()
        self.kept: dict[str, MemoryDisk | None] = {}
        """The subdirectories for damaged files, each with its database once that has been moved."""
        self.hung_until = dict.fromkeys(CHANNELS, 0.0)
        self.is_full = False
        self.is_restored = False
        """Whether the contents have come from an image. Only such a drive, or a damaged one, may be marked."""
        self.is_damaged = False
        """Whether `damage_page` has changed the current database."""
        self.has_changed_since_mark = False
        """Whether an image has replaced the files since the last mark."""
        self._readable_after_crash: set[bytes] = set()
        self._latencies_s = {channel: latency_s * rng.choice((0.3, 1, 1, 4)) for channel in CHANNELS}

    @property
    def is_marked(self) -> bool:
        """Whether a node has found that the drive has lost votes or is damaged."""
        return lost_votes.FILE in self.files

    @property
    def shows_damage(self) -> bool:
        """Whether a scrub would find damage now. Overwriting a flipped bit removes it, and so does a journal trim."""
        try:
            self.database.verify(reads_rows=True)
        except Damaged:
            return True
        return False

    def damage_page(self, kind: str, rng: random.Random) -> bool:
        """Silently apply one of PAGE_FAULTS. Return False if nothing is stored that it could affect."""
        assert kind in PAGE_FAULTS
        database = self.database
        if kind == JOURNAL_RECORD:
            # After a crash, damage to the newest record would pass for a torn write.
            if len(database.journal) < 2:
                return False
            database.bad_journal_row = database.trimmed + rng.randrange(1, len(database.journal))
        else:
            keys = sorted([key for key in database.records if kind != LOST_WRITE or key in database.earlier])
            if not keys:
                return False
            page = keys[rng.randrange(len(keys)) :][: 1 if kind == FLIPPED_BIT else rng.randint(1, _PAGE_KEYS_MAX)]
            if kind == LOST_WRITE:
                database.lose_write(page)
            elif kind == HIDDEN_KEYS:
                database.hide(page)
            else:
                database.unreadable.update(page)
                database.has_stale_rows |= kind == MISDIRECTED_WRITE
        # A large store has the fewest checks, so it is the harder case.
        database.is_large = self.is_damaged = True
        return True

    def make_unreadable(self, keys: Iterable[bytes], until_crash: bool = False) -> None:
        """Let rows fail their checksum until they are written or, as after an error in a cache, until a crash.

        A Paxos node must repair these rows, so they do not count as `is_damaged`.
        """
        for key in keys:
            self.database.damage_row(key)
            (self._readable_after_crash.add if until_crash else self._readable_after_crash.discard)(key)
        # The start of a small store checks all rows, and so its replay would never meet a blank.
        self.database.is_large = True

    def has_blank(self, key: bytes) -> bool:
        """Whether the key's row is unreadable, or is a blank that a checkpoint has stored."""
        return key in self.database.unreadable or is_blank(self.database.records.get(key, b""))

    def blank_keys(self) -> list[bytes]:
        """Return all keys with such a row."""
        return sorted(filter(self.has_blank, self.database.records))

    def readings(self) -> list[dict[bytes, bytes]]:
        """Return the rows that a start could read: all as they were written, and with blanks for the unreadable."""
        database = self.database
        blanks = dict.fromkeys(database.unreadable, encode_blank(database.ceiling or 0))
        return [database.records, database.records | blanks] if blanks else [database.records]

    def take_image(self) -> Image:
        """Copy what is durable now, as a volume snapshot does."""
        user = self.database.user
        return copy.deepcopy(Image(self.files, self.database), {id(user): None})

    def restore(self, image: Image) -> None:
        """Replace the contents of a drive that no process uses."""
        assert self.database.user is None
        self.files, self.database = copy.deepcopy(image)
        self.key_filter = cast(SimulatedFilter, self.database.key_filter)
        self.is_restored = self.has_changed_since_mark = True

    def _new_database(self) -> MemoryDisk:
        database = MemoryDisk(str(uuid.UUID(bytes=self.rng.randbytes(16), version=4)))
        database.key_filter = self.key_filter = SimulatedFilter(random.Random(database.uuid))
        return database

    def delay_s(self, channel: str) -> float:
        """Draw the duration of an operation that begins now."""
        factor = _OUTLIER_FACTOR if self.rng.random() < _OUTLIER_SHARE else 2
        hung_s = max(self.hung_until[channel] - self.scheduler.now, 0.0)
        return DeviceDelay(hung_s + factor * self.rng.random() * self._latencies_s[channel])

    def fill(self, is_full: bool) -> None:
        """Make writes wait for space, or release them."""
        self.is_full = is_full
        if self.database.user is not None:
            self.database.user.fill(is_full)

    def crash(self) -> None:
        """End the current process's use of the database. Some of the oldest uncommitted rows survive."""
        self.database.crash(surviving=self.rng.choice((0, 0, 1, 2, 1000)))
        self.database.unreadable -= self._readable_after_crash
        self._readable_after_crash.clear()

    def discard_database(self) -> None:
        """Start over with an empty database."""
        self.is_damaged = False
        self.database = self._new_database()


class SimulatedDirectory(DataDirectory):
    """One process's view of a drive. Once the process has been killed, it changes nothing.

    `before_change` is called before each change of a small file, and may end the process there.
    """

    def __init__(self, drive: Drive, loop: ProcessLoop, before_change: Callable[[], None], path: Path) -> None:
        super().__init__(path)
        self._before_change = before_change
        self._drive = drive
        self._loop = loop

    def has(self, name: str) -> bool:
        if name in (datafile.FILE, datafile.JOURNAL):
            return self._drive.database.identity is not None
        return name in self._drive.files

    def read[FileT: Struct](self, name: str, kind: type[FileT]) -> FileT | None:
        return cast("FileT | None", self._drive.files.get(name))

    def write(self, name: str, contents: Struct) -> None:
        if self._loop.is_alive and self._drive.files.get(name) != contents:
            if self._drive.is_full:
                raise refusal_of_error(self.path / name, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
            self._before_change()
            self._drive.files[name] = contents

    def delete(self, name: str) -> None:
        if self._loop.is_alive:
            self._before_change()
            self._drive.files.pop(name, None)

    def mark_lost_votes(self, evidence: str) -> None:
        if self._loop.is_alive:
            self._drive.files[lost_votes.FILE] = Mark(evidence)
            self._drive.has_changed_since_mark = False

    def read_lost_votes(self) -> str | None:
        mark = self.read(lost_votes.FILE, Mark)
        return mark.evidence if mark else None

    async def check_from_disk(self) -> int:
        await asyncio.sleep(self._drive.delay_s(READS))
        if not self.has(datafile.FILE):
            raise refusal(self.path / datafile.FILE, "is missing")
        database = self._drive.database
        database.verify(reads_rows=True)
        return database.trimmed + len(database.journal)

    def count_commits(self) -> int | None:
        database = self._drive.database
        return None if database.bad_journal_row > database.trimmed else database.trimmed + len(database.journal)

    def count_writes(self, storage: Storage | None) -> int | None:
        """Return None: a simulated database has no pages, and so is never rebuilt."""
        return None

    def has_changed_since_mark(self) -> bool:
        return self._drive.has_changed_since_mark

    def sync_parent(self) -> None:
        """Do nothing: a drive always has its directory."""

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        yield

    def has_unused_database(self) -> bool:
        database = self._drive.database
        return database.membership is not None and database.membership.joining and not database.peers

    def set_aside_database(self) -> None:
        if self._loop.is_alive:
            self._drive.discard_database()

    def set_aside_damaged(self, name: str) -> Path:
        drive = self._drive
        if self._loop.is_alive:
            self._before_change()
            drive.kept.setdefault(name, None)
        if self._loop.is_alive and self.has(datafile.FILE):
            self._before_change()
            drive.kept[name] = drive.database
            drive.discard_database()
        self.delete(lost_votes.FILE)
        return self.path / name

    def list_damaged(self) -> list[str]:
        return list(self._drive.kept)

    async def open_storage(self, identity: Identity, fault_injection: bool = False) -> Storage:
        drive = self._drive
        await asyncio.sleep(drive.delay_s(WRITES))
        storage = cast(_TimedStorage, await _TimedStorage.open(drive.database, identity))
        storage.drive = drive
        storage.fill(drive.is_full)
        drive.key_filter.inject_faults()
        drive.key_filter.check(storage.incarnation - 1, drive.database.records)
        return storage


class _TimedStorage(MemoryStorage):
    """Each operation takes effect at some point between its start and its completion."""

    drive: Drive

    def __init__(self, disk: MemoryDisk, identity: Identity, auto_commit: bool) -> None:
        super().__init__(disk, identity, auto_commit)
        self._write_order = asyncio.Lock()
        self._commit_began_at = 0.0

    @property
    def changing_s(self) -> float:
        return self.drive.scheduler.now - self._commit_began_at if self._in_flight else 0.0

    def _commit_s(self) -> float:
        self._commit_began_at = self.drive.scheduler.now
        return self.drive.delay_s(JOURNAL)

    async def _wait(self, channel: str) -> None:
        await asyncio.sleep(self.drive.delay_s(channel))

    async def _writable(self) -> MemoryDisk:
        async with self._write_order:
            await self._wait(WRITES)
            return await super()._writable()

    async def write_records(self, records: Sequence[Saved]) -> None:
        await super().write_records(records)
        stored = [key for key, record in records if record is not None]
        self.drive.key_filter.check(self.drive.database.incarnation, stored)
        await self._wait(WRITES)

    async def read_key_filter(self) -> bytes | None:
        await self._wait(READS)
        return None if self.drive.key_filter.is_ignored else await super().read_key_filter()

    async def save_key_filter(self, parts: Sequence[memoryview], replaces: bool) -> bool:
        return not self.drive.key_filter.is_ignored and await super().save_key_filter(parts, replaces)

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        await self._wait(READS)
        records = await super().load(keys[: self.drive.page_rows])
        await self._wait(READS)
        return records

    def load_within(self, keys: Sequence[bytes], seconds: float) -> dict[bytes, bytes] | None:
        if self.drive.delay_s(READS) > seconds:
            return None
        return super().load_within(keys[: self.drive.page_rows], seconds)

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        async for keys in super().list_keys():
            for start in range(0, len(keys), self.drive.page_rows):
                await self._wait(READS)
                yield keys[start : start + self.drive.page_rows]

    async def sample_keys(self, after: bytes, step: int, count: int) -> list[bytes]:
        await self._wait(READS)
        # Simulated stores are small, and so are their pages.
        return await super().sample_keys(after, min(step, 3 * self.drive.page_rows), count)

    async def scan(
        self, start: bytes, end: bytes | None, record_min: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        await self._wait(READS)
        page = await super().scan(
            start, end, record_min, min(limit or self.drive.page_rows, self.drive.page_rows), heads
        )
        await self._wait(READS)
        return page
