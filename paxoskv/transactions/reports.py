"""Tells a backup which keys transactions may have written while it was reading (X18).

The backup reads those keys again, and ends when no member has anything to report. So that it can end under load, it may
ask members to delay new transactions for a moment.
"""

from typing import Final

from paxoskv.transactions.scheduler import Routine, Scheduler

DELAY_S_MAX: Final = 0.05
# Transactions run for at least this long between two delays, whatever backups ask.
_UNDELAYED_S_MIN: Final = 0.2
_IDLE_S_MAX: Final = 600.0
_BACKUPS_MAX: Final = 8
_BYTES_MAX: Final = 64 * 1024 * 1024
_KEY_BYTES: Final = 100
_PART_BYTES: Final = 256 * 1024


class _Report:
    """The keys that one backup has not been told of yet."""

    __slots__ = ("asked_at", "bytes", "keys")

    def __init__(self, now: float) -> None:
        self.keys: dict[bytes, None] = {}
        self.bytes = 0
        self.asked_at = now


class CommitReports:
    """One node's reports. They are not stored, so a backup notices a restart by the loss of its report."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._reports: dict[int, _Report] = {}
        self._delayed_until = float("-inf")

    def open(self, backup: int, now: float) -> None:
        """Start recording for a backup, which has chosen a random number. The oldest report may be dropped."""
        if backup not in self._reports:
            self._reports[backup] = _Report(now)
        if len(self._reports) > _BACKUPS_MAX:
            del self._reports[next(iter(self._reports))]

    def take(self, backup: int, now: float, delays: bool) -> list[bytes] | None:
        """Return and forget up to 256 KiB of recorded keys. None means that the report was never opened or is lost."""
        report = self._reports.get(backup)
        if report is None:
            return None
        report.asked_at = now
        if delays and now >= self._delayed_until + _UNDELAYED_S_MIN:
            self._delayed_until = now + DELAY_S_MAX
        keys: list[bytes] = []
        size = 0
        for key in report.keys:
            if size >= _PART_BYTES:
                break
            keys.append(key)
            size += len(key) + 8
        for key in keys:
            del report.keys[key]
            report.bytes -= _KEY_BYTES + len(key)
        return keys

    def close(self, backup: int) -> None:
        """Stop recording for a backup."""
        self._reports.pop(backup, None)

    def record(self, keys: list[bytes]) -> None:
        """Note the keys that a Commit writes, before it is sent."""
        for backup, report in list(self._reports.items()):
            for key in keys:
                if key not in report.keys:
                    report.keys[key] = None
                    report.bytes += _KEY_BYTES + len(key)
            if report.bytes > _BYTES_MAX or report.asked_at + _IDLE_S_MAX < self._scheduler.now:
                del self._reports[backup]

    def await_delay(self) -> Routine[None]:
        """Wait while a backup delays transactions. This comes before the first lock, which it would wait for."""
        while self._scheduler.now < self._delayed_until:
            yield self._delayed_until
