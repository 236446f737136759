"""A simulated disk with latency, stalls, lack of space, commit failures and loss of uncommitted writes."""

import random
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from paxoskv.core.blanks import encode_blank, is_blank, promise_of
from paxoskv.core.engine import Scan
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.core.records.bloom import FilterUpdate
from paxoskv.sim.engine.damaged_rows import DamagedRows
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.key_filter import SimulatedFilter

_CHECKSUM_BYTES = 4

_SCAN_RECORDS = 3
_LISTED_KEYS = 16
_EARLIER_ROWS = 3
# Probability that a read, or a checkpoint write, is slow.
_SLOW_READ_PROBABILITY = 0.4
_SLOW_FLUSH_PROBABILITY = 0.1


class Disk:
    """One node's disk, which survives restarts. Models `storage.contract` in virtual time.

    `crash` cancels all pending callbacks. Any prefix of the in-flight journal rows may survive, and the next row may be
    torn.
    """

    def __init__(
        self,
        timeline: Timeline,
        rng: random.Random,
        commit_s_min: float,
        commit_s_max: float,
        slow: random.Random,
        filter_faults: random.Random,
        slow_s_max: float = 0.0,
    ) -> None:
        """Create an empty disk.

        Some reads and checkpoint writes, chosen by the generator `slow`, take up to `slow_s_max`, and reads may return
        stale data. With 0.0, every request has the commit latency and reads are current.
        """
        self.incarnation = 0
        self.records: dict[bytes, bytes] = {}
        """What a read of each row returns."""
        self.unreadable: dict[bytes, bytes] = {}
        """The true contents of the rows that fail their checksum. `records` has a blank for each."""
        self.ever_blank: set[bytes] = set()
        """The keys whose row has been unreadable at any time."""
        self._ceiling = 0
        """Paxos: the highest promise that any row has had (H1)."""
        self.keeps_earlier = False
        self.earlier: dict[bytes, list[bytes | None]] = {}
        """With `keeps_earlier`: the last few contents of each row before its present one. None is no row."""
        self.damaged = DamagedRows()
        self.key_filter = SimulatedFilter(filter_faults)
        self.journal_bytes = 0
        self.stalled = 0
        self.full = 0
        self.fail_next = False
        self.torn = 0
        """Number of torn rows found during recovery."""
        self.database_writes = 0
        """Number of slices written and trims done."""
        self.commit_stalls = self.trim_stalls = (0.0, 0.0)
        """The probability that a commit or a trim stalls while other requests proceed, and the longest stall."""
        self.on_committed: Callable[[int], None] = lambda sequence: None
        self.on_failed: Callable[[], None] = lambda: None
        self._timeline = timeline
        self._rng = rng
        self._commit_s_min = commit_s_min
        self._commit_s_max = commit_s_max
        self._slow = slow
        self._slow_s_max = slow_s_max
        self._rows: list[bytes] = []
        self.trimmed = 0
        """Number of trimmed rows, which is the index of the first remaining row."""
        self._queue: list[tuple[int, bytes]] = []
        self._committing: list[tuple[int, bytes]] = []
        self._deferred: list[Callable[[], None]] = []
        """Completions deferred until the stall ends."""
        self._generation = 0
        self._hold_s = 0.0

    # The journal.

    def append(self, sequence: int, row: bytes) -> None:
        """Queue a journal row. Rows that arrive during a commit form the next group commit."""
        self._queue.append((sequence, zlib.crc32(row).to_bytes(_CHECKSUM_BYTES, "big") + row))
        self._begin_commit()

    def _begin_commit(self) -> None:
        if self._queue and not self._committing and not self.full:
            self._committing, self._queue = self._queue, []
            hold_s, self._hold_s = self._hold_s, 0.0
            if hold_s:
                self._timeline.after(hold_s, self._end, self._generation, self._end_commit)
            else:
                self._after_stall(self.commit_stalls, self._end_commit)

    def _end_commit(self) -> None:
        if self.full:
            self._queue[:0] = self._committing
            self._committing = []
            return
        if self.fail_next:
            self.fail_next = False
            self.on_failed()
            return
        rows, self._committing = self._committing, []
        for _, row in rows:
            self._rows.append(row)
            self.journal_bytes += len(row)
        self._begin_commit()
        self.on_committed(rows[-1][0])

    @property
    def has_uncommitted_rows(self) -> bool:
        """Whether a crash could lose journal rows."""
        return bool(self._queue or self._committing)

    def replay(self) -> list[bytes]:
        """Return all rows, oldest first. A torn final row was never acknowledged and is dropped."""
        rows = []
        for index, stored in enumerate(self._rows):
            row = stored[_CHECKSUM_BYTES:]
            if zlib.crc32(row).to_bytes(_CHECKSUM_BYTES, "big") != stored[:_CHECKSUM_BYTES]:
                assert index == len(self._rows) - 1, "only the last row can be torn"
                self._rows.pop()
                self.torn += 1
                break
            rows.append(row)
        return rows

    def boundary(self) -> int:
        """Return the number of rows committed so far, including trimmed ones."""
        return self.trimmed + len(self._rows)

    def trim(self, boundary: int, then: Callable[[], None]) -> None:
        """Discard the rows before `boundary`, an earlier result of `boundary()`."""

        def trimmed() -> None:
            count = boundary - self.trimmed
            self.journal_bytes -= sum(len(row) for row in self._rows[:count])
            del self._rows[:count]
            self.trimmed = boundary
            self.database_writes += 1
            then()

        self._after_stall(self.trim_stalls, trimmed)

    # Records.

    def load(self, keys: Sequence[bytes], then: Callable[[Mapping[bytes, bytes | None]], None]) -> None:
        """Read records. A slow disk may deliver them one at a time, and they may be stale on arrival."""
        if not self._slow_s_max:
            self._later(lambda: then({key: self.records.get(key) for key in keys}))
            return
        parts = [keys] if self._slow.random() < 0.5 else [keys[index : index + 1] for index in range(len(keys))]
        for part in parts:
            self._slowly(_SLOW_READ_PROBABILITY, self._read, part, then)

    def load_now(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read existing records without delay. Some are left out, so that the engine must also wait for loads."""
        share = 0.0 if self.stalled else self._slow.choice((0.0, 0.5, 1.0))
        return {key: self.records[key] for key in keys if key in self.records and self._slow.random() < share}

    def _read(self, keys: Sequence[bytes], then: Callable[[Mapping[bytes, bytes | None]], None]) -> None:
        self._slowly(_SLOW_READ_PROBABILITY, then, {key: self.records.get(key) for key in keys})

    def list_keys(self, then: Callable[[Iterable[bytes], bool], None]) -> None:
        """List stored keys by calling `then(keys, is_complete)`: immediately, or in batches on a slow disk."""
        if self._slow_s_max:
            self._slowly(_SLOW_READ_PROBABILITY, self._list, b"", then)
        else:
            then([key for key in self.records if key], True)

    def _list(self, after: bytes, then: Callable[[Iterable[bytes], bool], None]) -> None:
        keys = sorted([key for key in self.records if key > after])[:_LISTED_KEYS]
        then(keys, not keys)
        if keys:
            self._slowly(_SLOW_READ_PROBABILITY, self._list, keys[-1], then)

    def scan(self, scan: Scan, then: Callable[[int, Sequence[tuple[bytes, bytes]], bytes | None], None]) -> None:
        """Read a few records in key order. They may be stale on arrival."""

        def read() -> None:
            keys = sorted(
                key for key in self.records if key and key >= scan.start and (scan.end is None or key < scan.end)
            )
            looked = keys[: _SCAN_RECORDS if scan.limit is None else min(scan.limit, _SCAN_RECORDS)]
            most = HEAD_BYTES if scan.heads else None
            found = [(key, self.records[key][:most]) for key in looked if self.records[key] >= scan.record_min]
            last = looked[-1] if len(looked) < len(keys) else None
            self._slowly(_SLOW_READ_PROBABILITY, then, scan.number, found, last)

        self._slowly(_SLOW_READ_PROBABILITY, read)

    def write_records(self, records: Sequence[tuple[bytes, bytes | None]], then: Callable[[], None]) -> None:
        """Atomically write one checkpoint slice. A record of None deletes its key."""

        def flushed() -> None:
            self._raise_ceiling(records)
            for key, record in records:
                self.damaged.record_write(key)
                if record is None:
                    self.records.pop(key, None)
                    self.earlier.pop(key, None)
                else:
                    if self.keeps_earlier and record != self.records.get(key):
                        self.earlier[key] = [*self.earlier.get(key, []), self.records.get(key)][-_EARLIER_ROWS:]
                    self.records[key] = record
            self.key_filter.check(self.incarnation, [key for key, record in records if record is not None])
            self.database_writes += 1
            then()

        self._slowly(_SLOW_FLUSH_PROBABILITY, flushed)

    def _raise_ceiling(self, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Account for a slice that is about to replace its rows, including any that are unreadable."""
        for key, record in records:
            if key and record is not None:
                assert not is_blank(record) or self.has_blank(key), f"(H2) a blank replaces the row of {key!r}"
                self._ceiling = max(self._ceiling, promise_of(record))
            self.unreadable.pop(key, None)
        self.records.update(dict.fromkeys(self.unreadable, encode_blank(self._ceiling)))

    def has_blank(self, key: bytes) -> bool:
        """Whether the key's row is unreadable, or is a blank that a checkpoint has stored."""
        return is_blank(self.records.get(key, b""))

    def blank_keys(self) -> list[bytes]:
        """Return all keys with such a row."""
        return [key for key in sorted(self.ever_blank) if self.has_blank(key)]

    # The key filter.

    def read_key_filter(self) -> bytes | None:
        """Return the valid filter, if there is one, to an incarnation that is starting."""
        self.key_filter.inject_faults()
        self.key_filter.check(self.incarnation - 1, self.records)
        return None if self.key_filter.is_ignored else self.key_filter.read(self.incarnation - 1)

    def save_key_filter(self, update: FilterUpdate, then: Callable[[bool], None]) -> None:
        """Write the filter and then seal it. `then` is told whether that succeeded."""

        def write() -> None:
            if self.key_filter.is_ignored:
                then(False)
            elif self.key_filter.fails_to_save():
                self.key_filter.discard()
                then(False)
            else:
                self.key_filter.write(update.parts, update.replaces)
                self._later(seal)

        def seal() -> None:
            self.key_filter.seal_for(self.incarnation)
            then(True)

        self._slowly(_SLOW_FLUSH_PROBABILITY, write)

    # Fault injection.

    def crash(self) -> int:
        """Lose all uncommitted rows except a random prefix of the in-flight commit.

        Returns the last sequence number in that prefix, or 0 if it is empty.
        """
        arrived = self._rng.randint(0, len(self._committing))
        for _, row in self._committing[:arrived]:
            self._rows.append(row)
            self.journal_bytes += len(row)
        last = self._committing[arrived - 1][0] if arrived else 0
        if arrived < len(self._committing) and self._rng.random() < 0.5:
            torn = self._committing[arrived][1]
            self._rows.append(torn[: self._rng.randrange(len(torn))])
        self._committing = []
        self._queue = []
        self._deferred = []
        self._generation += 1
        return last

    def damage(self, key: bytes, row: bytes | None) -> None:
        """Replace a row with earlier contents, or hide it."""
        self.damaged.record_damage(key)
        del self.earlier[key]
        if row is None:
            del self.records[key]
        else:
            self.records[key] = row

    def make_unreadable(self, key: bytes) -> None:
        """Let a row fail its checksum until it is written again."""
        self.unreadable[key] = self.records[key]
        self.records[key] = encode_blank(self._ceiling)
        self.ever_blank.add(key)

    def make_readable(self, key: bytes) -> None:
        """Give an unreadable row its contents back."""
        self.records[key] = self.unreadable.pop(key)

    def hold_next_commit(self, seconds: float) -> None:
        """Let the next commit take this long, while other requests proceed."""
        self._hold_s = seconds

    def stall(self) -> None:
        """Suspend all completions until a matching `resume`. Calls nest."""
        self.stalled += 1

    def resume(self) -> None:
        """Undo one `stall`."""
        self.stalled -= 1
        if not self.stalled:
            deferred, self._deferred = self._deferred, []
            for action in deferred:
                self._later(action)

    def fill(self) -> None:
        """Block commits for lack of space until a matching `make_room`. Reads still work. Calls nest."""
        self.full += 1

    def make_room(self) -> None:
        """Undo one `fill`."""
        self.full -= 1
        self._begin_commit()

    def stop_slow_requests(self) -> None:
        """Stop injecting slow requests."""
        self._slow_s_max = 0.0
        self.commit_stalls = self.trim_stalls = (0.0, 0.0)

    def _after_stall(self, stalls: tuple[float, float], action: Callable[[], None]) -> None:
        share, seconds_max = stalls
        if seconds_max and self._slow.random() < share:
            self._timeline.after(self._slow.uniform(0, seconds_max), self._end, self._generation, action)
        else:
            self._later(action)

    def _slowly(self, share: float, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action` after the commit latency or, with probability `share`, after a much longer delay."""
        then = partial(action, *arguments) if arguments else action
        if self._slow_s_max and self._slow.random() < share:
            self._timeline.after(self._slow.uniform(0, self._slow_s_max), self._end, self._generation, then)
        else:
            self._later(then)

    def _later(self, action: Callable[[], None]) -> None:
        self._timeline.after(
            self._rng.uniform(self._commit_s_min, self._commit_s_max), self._end, self._generation, action
        )

    def _end(self, generation: int, action: Callable[[], None]) -> None:
        if generation != self._generation:
            return
        if self.stalled:
            self._deferred.append(action)
        else:
            action()
