"""Opens a copy of a stopped node's data directory, and replays its journal through the real engine."""

import contextlib
import os
import random
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from paxoskv.backup.journal_remains import JournalRemains
from paxoskv.backup.log_pieces import LogPieces, Position
from paxoskv.backup.replaced_rows import read_replaced_rows
from paxoskv.backup.rescue import Damage, lacks_totals, rescue
from paxoskv.core import blanks, guard
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.errors import ProtocolError, StorageError
from paxoskv.core.limits import VALUE_BYTES_CEILING, Capacity
from paxoskv.core.scan import after
from paxoskv.core.slots import SLOTS, key_slot
from paxoskv.paxos import records as paxos_records
from paxoskv.paxos import register
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.move.store import slots_held
from paxoskv.raft import records as raft_records
from paxoskv.raft.checkpoint import BASE_KEY
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.messages import Message
from paxoskv.server.admin.stored_versions import bound_version, read_versions
from paxoskv.server.lifecycle.recovery import replay_rows
from paxoskv.server.modes import MODES
from paxoskv.server.peers import evidence
from paxoskv.storage.database import schema
from paxoskv.storage.directory import damaged_files, datafile, integrity, lost_votes
from paxoskv.storage.sqlite import SqliteStorage

_FILES: Final = (datafile.FILE, f"{datafile.FILE}-wal", f"{datafile.FILE}-shm", datafile.JOURNAL)
_SLICE_RECORDS: Final = 1024
_ENGINE_OPTIONS: Final[dict[str, Any]] = {
    "cache_bytes": 16 << 20,
    "value_bytes_max": VALUE_BYTES_CEILING,
    # Replay must not pause for a checkpoint. The node had to keep the same changed records in its cache, so the size
    # of that cache bounds the memory instead.
    "capacity": Capacity(excess_bytes=sys.maxsize // 2),
}


class Record(NamedTuple):
    """One survivor's state of a key."""

    key: bytes
    rank: int
    """The version of the last step that changed the record, even if only its lock. It is 0 for a mere promise."""
    value: bytes | None
    version: int
    """The value's version, or 0 if the key is absent."""
    expires_at: int
    lock: guard.Lock | None = None


class Survivor(ABC):
    """One node's data. After `recover`, all of it is in the copy's records."""

    def __init__(self, directory: Path, storage: SqliteStorage, damage: Damage, remains: JournalRemains | None) -> None:
        """`remains` is None unless damage is being skipped."""
        self._remains = remains
        self._is_whole = not damage.problems
        """Whether the files themselves are intact. They may still hold blanks."""
        self._lost_version = 0
        """A bound on the versions that blanks have hidden."""
        self.damage = damage
        self.directory = directory
        self.storage = storage
        self.node = storage.identity.node
        membership = storage.membership
        self.cluster_map = (
            ClusterMap.decode(membership.first_map) if membership.pinned else ClusterMap.of(membership.nodes)
        )
        mark = lost_votes.read(directory) or ""
        # Damage that the files do not show was proved by other replicas, so any row may be wrong.
        self.lost_votes = "" if lost_votes.is_damage(mark) and damage.problems else mark
        """The evidence, if the directory is outdated. It may then hold votes of a history that others never shared."""
        self.recency = (0, 0)
        """Higher for a node that knows a later state of the cluster."""
        self.recency_max: tuple[int, int] | None = None
        """In Raft mode, a bound on the `recency` that the node had without damage, if one is known."""
        self.lacks_keys = False
        """In Paxos mode, whether a move has finished before this node had copied the slots that it gained."""

    @property
    def has_finished_joining(self) -> bool:
        """Whether the node has become a full member, and has copied all its keys."""
        move = self.cluster_map.move
        is_joining = self.storage.membership.joining or (move is not None and self.node in move.joining)
        return not (is_joining or self.lacks_keys)

    def find_loss(self, other: Survivor) -> str:
        """Return this node's proof that the other directory has lost votes, or "". The two may never have met."""
        seen = evidence.load_sightings(self.storage.metadata, self.storage.peers).get(other.node)
        if seen is None:
            return ""
        # Opening the copy was a start.
        return evidence.find_loss_offline(other.storage.metadata, other.storage.incarnation, other._commits(), seen)

    def has_followed(self, other: Survivor, witness: Survivor) -> bool:
        """Whether this node may have voted with a process of `other` that the witness would have refused."""
        met, seen = [
            evidence.load_sightings(each.storage.metadata, each.storage.peers).get(other.node)
            for each in (self, witness)
        ]
        if met is None or seen is None:
            return False
        return evidence.has_voted_after_loss(other.storage.metadata, other._commits(), met, seen)

    def _commits(self) -> int:
        """Return the most commits that the directory may have had. Damage is judged separately."""
        return self.storage.boundary() if self._is_whole else sys.maxsize

    @abstractmethod
    async def recover(self) -> None:
        """Replay the journal, and update `cluster_map` and `recency`."""

    @abstractmethod
    def usable_slots(self, newest: Survivor, needs_spares: bool) -> set[int]:
        """Return the slots whose records may go into the backup, given the survivor with the highest `recency`.

        `needs_spares` means that some directory is damaged.
        """

    @abstractmethod
    def has_synced(self, slot: int) -> bool:
        """Whether the node had finished copying a usable slot from its peers."""

    @abstractmethod
    def _decode(self, key: bytes, blob: bytes) -> Record: ...

    async def records(self, slots: set[int]) -> AsyncIterator[Record]:
        """Yield the records in these slots in key order, including tombstones."""
        last: bytes | None = b""
        while slots and last is not None:
            page, last = await self.storage.scan(after(last), None, b"")
            for key, blob in page:
                if key_slot(key) in slots:
                    yield self._decode(key, blob)

    async def highest_version(self) -> int:
        """Return a bound on all versions that the node has seen."""
        highest = self._lost_version
        start: bytes | None = b""
        while start is not None:
            part = await read_versions(self.storage, start, self.cluster_map.version_floor)
            highest, start = max(highest, part.highest), part.next_key
        return highest

    async def _replay(self, engine: ClusterEngine[Any]) -> None:
        await replay_rows(self.storage, engine, MODES[self.storage.identity.mode].codec, lambda: 0.0, self.directory)

    async def _checkpoint(self, engine: ClusterEngine[Any]) -> None:
        self.cluster_map = engine.cluster_map
        engine.begin_checkpoint(0)
        while records := engine.checkpoint_slice(_SLICE_RECORDS):
            await self.storage.write_records(records)
            engine.flushed([key for key, _ in records])


class PaxosSurvivor(Survivor):
    """As in phase 1, the highest accepted version of each key wins."""

    async def remove_blanks(self, scratch: Path) -> None:
        """Turn the copy's blanks into damaged keys, before `recover`. Raises StorageError unless damage is skipped.

        As for any damaged key, a row from before a rebuild or a vote in the journal may then supply a stale value.
        """
        keys: list[bytes] = []
        last: bytes | None = b""
        while last is not None:
            page, last = await self.storage.scan(after(last), None, b"", heads=True)
            for key, head in page:
                if blanks.is_blank(head):
                    keys.append(key)
                    self._lost_version = max(self._lost_version, bound_version(head))
        if not keys:
            return
        problem = f"has lost keys to damage, and has not repaired them (blank keys: {len(keys):,})"
        if self._remains is None:
            raise datafile.refusal(self.directory, problem)
        self.damage.problems.append(f"{self.directory} {problem}")
        self.damage.keys.update(keys)
        earlier = read_replaced_rows(self.directory, keys, scratch)
        await self.storage.write_records([(key, earlier.get(key)) for key in keys])

    async def recover(self) -> None:
        engine = PaxosEngine(self.node, self.storage.incarnation, self.cluster_map, random.Random(0), **_ENGINE_OPTIONS)
        await self._replay(engine)
        await self._checkpoint(engine)
        membership = self.storage.membership
        self.recency = (self.cluster_map.epoch, 0 if membership.joining else membership.file_epoch)
        self._stale_slots = engine.maps.stale_slots
        self._move_synced = engine.maps.latest.cursor is None
        self.lacks_keys = engine.maps.lacks_keys

    def usable_slots(self, newest: Survivor, needs_spares: bool) -> set[int]:
        # Tombstones are collected without asking former replicas, whose records could bring deleted keys back.
        held = slots_held(newest.cluster_map, self.node, self.cluster_map.epoch) & ~self._stale_slots
        return {slot for slot in range(SLOTS) if held >> slot & 1}

    def has_synced(self, slot: int) -> bool:
        return not self.storage.membership.joining and (
            self._move_synced or self.node in self.cluster_map.range_of(slot).old
        )

    def _decode(self, key: bytes, blob: bytes) -> Record:
        _, accepted, encoded = paxos_records.parse(key, blob)
        lock = guard.decode(register.decode(encoded).guard).lock if register.has_guard(encoded) else None
        return Record(key, accepted, *register.user_view(encoded), lock)


class RaftSurvivor(Survivor):
    """As in an election, the most up-to-date log wins, and all its entries are committed."""

    _pieces: LogPieces | None = None

    async def share_log(self, pieces: LogPieces) -> None:
        """Add this node's readable entries to `pieces`. `recover` will then continue its log with the others'."""
        assert self._remains is not None
        base = (await self.storage.load([BASE_KEY])).get(BASE_KEY)
        try:
            end = pieces.add_directory(base, map(_decode_run, self._remains.runs()))
        except (ProtocolError, ValueError, TypeError, msgspec.DecodeError) as error:
            raise datafile.refusal(self.directory, f"has a log that cannot be read ({error})") from error
        if self._remains.has_end and not self.damage.has_unnamed_records:
            self.recency_max = end
        self._pieces = pieces

    async def recover(self) -> None:
        engine = RaftEngine(self.node, self.storage.incarnation, self.cluster_map, random.Random(0), **_ENGINE_OPTIONS)
        await self._replay(engine)
        if not self.damage.has_unnamed:
            self.recency_max = Position(engine.log.last_term, engine.log.last_index)
        if self._pieces and not self.storage.membership.joining and (rest := self._pieces.continuation(engine.log)):
            await self._apply(engine, [rest])
        self.recency = Position(engine.log.last_term, engine.log.last_index)
        # The stored commit index lags, so the entries after it may have been acknowledged.
        engine.log.committed = engine.log.last_index
        await self._apply(engine, [])
        assert engine.machine.applied == engine.log.last_index
        await self._checkpoint(engine)

    async def _apply(self, engine: RaftEngine, messages: list[Message]) -> None:
        while missing := engine.recover(messages):
            engine.loaded(await self.storage.load(missing), 0.0)

    def usable_slots(self, newest: Survivor, needs_spares: bool) -> set[int]:
        # Tombstones are purged without asking former members, whose records could bring deleted keys back.
        is_spare = needs_spares and self.node in newest.cluster_map.ids
        return set(range(SLOTS)) if self is newest or is_spare else set()

    def has_synced(self, slot: int) -> bool:
        return not self.storage.membership.joining and self.recency > (0, 0)

    def _decode(self, key: bytes, blob: bytes) -> Record:
        value, rank, expires_at, guarded = raft_records.parse(blob)
        version, encoded = guarded or (0 if value is None else rank, b"")  # X22
        return Record(key, rank, value, version, expires_at, guard.decode(encoded).lock)


def _decode_run(groups: Iterable[list[bytes]]) -> Iterator[Message]:
    for rows in groups:
        for row in rows:
            yield from map(MODES["raft"].codec.decode, msgspec.msgpack.decode(row, type=list[bytes]))


def _copy_files(directory: Path, copy: Path, skips_damage: bool) -> Damage:
    """Copy the data files, and return what was lost to read errors."""
    copy.mkdir(parents=True)
    damage = Damage()
    for name in _FILES:
        # Opening the copy decides whether a missing file matters.
        with contextlib.suppress(FileNotFoundError):
            source = damaged_files.locate(directory, name)
            if not skips_damage:
                shutil.copyfile(source, copy / name)
            elif bad := _copy_readable_blocks(source, copy / name):
                damage.problems.append(f"{source} has unreadable blocks: {len(bad):,}, from byte {bad[0]:,}")
                # Zeros in a database page break its B-tree or a checksum. In a log they can pass for its end.
                damage.has_unnamed_records |= name not in (datafile.FILE, datafile.JOURNAL)
                damage.has_lost_changes |= name == datafile.JOURNAL
    return damage


def _copy_readable_blocks(source: Path, target: Path) -> list[int]:
    """Copy a file, with zeros for its bad sectors. Return the offsets of the blocks that could not be read in full."""
    bad = []
    try:
        reading = source.open("rb", buffering=0)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise StorageError(f"{source} cannot be read ({error.strerror})") from error
    with reading, target.open("wb") as writing:
        size = os.fstat(reading.fileno()).st_size
        for offset in range(0, size, schema.PAGE_BYTES):
            length = min(schema.PAGE_BYTES, size - offset)
            try:
                block = os.pread(reading.fileno(), length, offset)
            except OSError:
                block = b""
            if len(block) < length:
                bad.append(offset)
            writing.write(block.ljust(length, b"\0"))
    return bad


def _verify_totals(path: Path, directory: Path, report: Callable[[str], None]) -> dict[str, Any]:
    """Return the `meta` rows of a database that has passed a node's checks. Raises StorageError."""
    if path.stat().st_size <= integrity.CHECKED_BYTES_MAX:
        return integrity.check_content(path, integrity.CHECKED_BYTES_MAX + 1, None)  # Its rows were already read.
    # A node leaves the totals of a large database to its scrub, and only they reveal a stale row.
    report(f"verifying {directory}")
    return integrity.check_content(path, 0, None)


@contextlib.asynccontextmanager
async def open_copy(
    directory: Path, scratch: Path, skips_damage: bool, report: Callable[[str], None]
) -> AsyncIterator[Survivor]:
    """Copy the data files into the new directory `scratch` and open them. Storage errors name the original."""
    copy, rebuilt = scratch / "copy", scratch / "rebuilt"

    def name_original(message: str) -> str:
        return message.replace(f"{copy}/", f"{directory}/").replace(f"{rebuilt}/", f"{directory}/")

    if not skips_damage and lost_votes.is_damage(mark := lost_votes.read(directory)):
        raise datafile.refusal(directory, f"is marked, because {mark}")
    try:
        damage = _copy_files(directory, copy, skips_damage)
        remains = await rescue(copy, rebuilt, damage, report) if skips_damage else None
        damage.problems = list(map(name_original, damage.problems))
        if b"" in damage.keys:
            # The engine's own record has the cluster map and, in Raft mode, the start of the log.
            damage.keys.remove(b"")
            damage.has_unnamed_records = True
        if damage.problems:
            (copy / datafile.FILE).unlink()  # Frees its space.
        opened = rebuilt if damage.problems else copy
        identity = datafile.read_identity(opened / datafile.FILE)
        if not skips_damage:
            damage.is_unverified = lacks_totals(_verify_totals(copy / datafile.FILE, directory, report))
        storage = await SqliteStorage.open(opened, identity)
        try:
            survivor = (RaftSurvivor if identity.mode == "raft" else PaxosSurvivor)(directory, storage, damage, remains)
            if isinstance(survivor, PaxosSurvivor):
                await survivor.remove_blanks(scratch)
            yield survivor
        finally:
            await storage.close()
    except StorageError as error:
        raise type(error)(name_original(str(error))) from error
