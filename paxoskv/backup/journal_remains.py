"""Reads what remains of a journal that may have gaps. Only `paxoskv salvage` may use it."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from paxoskv.storage.directory import migrations
from paxoskv.storage.journal import journal


class JournalRemains:
    """The readable live records, in runs of consecutive ids. The file must stay in place."""

    def __init__(self, path: Path, meta: Mapping[str, Any]) -> None:
        """Scan the file, which may be missing. Raises OSError."""
        self._path, self._meta, self._salt = path, meta, journal.salt_of(meta["uuid"])
        records = journal.intact_records(path, self._salt) if path.exists() else []
        self.has_end = meta["closed"] == meta["incarnation"] and bool(records) and records[-1].id == meta["journaled"]
        """Whether the last record ever written is readable. Only a clean shutdown records which one that is."""
        self._runs: list[list[journal.Record]] = [[]]
        last = meta["trimmed"]
        for record in records:
            if record.id > last + 1:
                self._runs.append([])
            if record.id > last:
                self._runs[-1].append(record)
                last = record.id

    def runs(self) -> list[Iterator[list[bytes]]]:
        """Return each run's groups of rows. The first run may be empty, and a gap precedes each of the others."""
        return [self._groups(run) for run in self._runs]

    def _groups(self, run: list[journal.Record]) -> Iterator[list[bytes]]:
        if run:
            for record_id, rows in journal.groups(self._path, run, self._salt):
                yield migrations.upgrade_rows(rows, record_id, self._meta)
