"""Collects the records and key ranges that the components ask storage for."""

from collections.abc import Iterable

from paxoskv.core.engine import Scan
from paxoskv.paxos.context import Context
from paxoskv.paxos.records import Records


class StorageReads:
    """`loads` and `scans` become the effects of the current iteration."""

    def __init__(self, context: Context, records: Records) -> None:
        self.loads: list[bytes] = []
        self.scans: list[Scan] = []
        self._context = context
        self._records = records

    def load(self, keys: Iterable[bytes]) -> None:
        """Request the records of these keys, except those that are in memory or already requested."""
        loading = self._records.loading
        for key in keys:
            # Never load a resident record: it could change and be evicted before the stale copy arrives. Loads are
            # bounded in case the disk hangs; `Intake.tick` lets operations proceed without them.
            if key not in loading and key not in self._records.resident and len(loading) < self._context.capacity.loads:
                loading.add(key)
                self.loads.append(key)

    def scan(self, scan: Scan) -> None:
        """Request a page of a key range."""
        self.scans.append(scan)

    def take_requests(self) -> tuple[list[bytes], list[Scan]]:
        """Remove and return the loads and the scans."""
        requests = self.loads, self.scans
        self.loads, self.scans = [], []
        return requests
