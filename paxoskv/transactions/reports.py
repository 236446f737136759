"""Tells a backup which keys transactions may have written while it was reading (X18).

The backup reads those keys again, until no transaction has interfered with that. So that it can end under load, it may
ask members to delay new transactions for a moment.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from paxoskv.transactions.scheduler import Routine, Scheduler
from paxoskv.transactions.transaction import FoundKey

DELAY_S_MAX: Final = 0.05
UNDELAYED_S_MIN: Final = 0.2
"""Transactions run for at least this long between two delays, whatever backups ask."""
_IDLE_S_MAX: Final = 600.0
_BACKUPS_MAX: Final = 8
_BYTES_MAX: Final = 64 * 1024 * 1024
_KEY_BYTES: Final = 100
_PART_BYTES: Final = 1024 * 1024


class Part(NamedTuple):
    """Some of the keys of a report."""

    keys: list[bytes]
    has_more: bool
    highest_version: int
    """Covers every write that the report has recorded, including deletions."""


class _Report:
    """The keys that one backup has not been told of yet."""

    __slots__ = ("asked_at", "bytes", "highest_version", "keys", "last_part", "parts")

    def __init__(self, now: float) -> None:
        self.keys: dict[bytes, None] = {}
        self.bytes = 0
        self.highest_version = 0
        self.asked_at = now
        self.parts = 0
        self.last_part: Part | None = None
        """Kept in case its reply is lost."""

    def cut_part(self) -> None:
        """Move the oldest keys to `last_part`."""
        keys: list[bytes] = []
        size = 0
        for key in self.keys:
            if size >= _PART_BYTES:
                break
            keys.append(key)
            size += _KEY_BYTES + len(key)
        for key in keys:
            del self.keys[key]
        self.bytes -= size
        self.parts += 1
        self.last_part = Part(keys, bool(self.keys), self.highest_version)


class CommitReports:
    """One node's reports. They are not stored, so a backup notices a restart by the loss of its report."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._reports: dict[int, _Report] = {}
        self._delayed_until = float("-inf")

    def open(self, report_id: int, now: float) -> None:
        """Start recording under a new random id. The report that has been idle for longest may be dropped."""
        if len(self._reports) >= _BACKUPS_MAX:
            del self._reports[min(self._reports, key=lambda each: self._reports[each].asked_at)]
        self._reports[report_id] = _Report(now)

    def take(self, report_id: int, number: int, now: float, delays: bool) -> Part | None:
        """Return the part with this number, counting from 1. Only the last part can be asked for again.

        None means that keys have been lost. With `delays`, attempts wait before their first lock.
        """
        report = self._reports.get(report_id)
        if report is None:
            return None
        report.asked_at = now
        if delays and now >= self._delayed_until + UNDELAYED_S_MIN:
            self._delayed_until = now + DELAY_S_MAX
        if number == report.parts + 1:
            report.cut_part()
        return report.last_part if number == report.parts else None

    def close(self, report_id: int) -> None:
        """Stop recording for a backup."""
        self._reports.pop(report_id, None)

    def record(self, states: Mapping[bytes, FoundKey], reserved: int = 0, checked: Collection[bytes] = ()) -> None:
        """Note a transaction's keys, and the highest version that it has reserved (X26), before its Commit is sent.

        Those that it does not change count too. If it deletes an absent key, a backup must not keep an older value.
        A transaction with `checked` keys is noted before it reads them again, because it takes effect then (X28).
        """
        for report_id, report in list(self._reports.items()):
            for state in states.values():
                report.highest_version = max(report.highest_version, state.next_version, reserved)
            for key in (*states, *checked):
                if key not in report.keys:
                    report.keys[key] = None
                    report.bytes += _KEY_BYTES + len(key)
            if report.bytes > _BYTES_MAX or report.asked_at + _IDLE_S_MAX < self._scheduler.now:
                del self._reports[report_id]

    def await_delay(self) -> Routine[None]:
        """Wait while a backup delays transactions. This comes before the first lock, which it would wait for."""
        while self._scheduler.now < self._delayed_until:
            yield self._delayed_until
