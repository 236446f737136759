"""Range scans, served from local records once the read index is applied (dissertation, section 6.4).

Each key reflects some moment after the request. Keys whose value is not in the cache or the page, has expired by the
local clock or has a guard fall back to an ordinary read.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from paxoskv.core import errors
from paxoskv.core.operations import Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import LocalPages, PageBuilder, ScanOperation
from paxoskv.raft.context import Context
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.records import Guarded, parse

_CUT_BY_SIZE: Final = RareBranch("scan page cut by size", "raft")


class Scanner:
    """The scans of this node's clients."""

    def __init__(
        self, context: Context, machine: StateMachine, pages: LocalPages, get: Callable[[Operation], None]
    ) -> None:
        """`get` submits an internal read."""
        self._context = context
        self._machine = machine
        self._pages = pages
        self._get = get
        self._waiting: list[ScanOperation] = []
        self.counters = dict.fromkeys(("scan_pages", "scan_reads", "scan_keys"), 0)

    def take(self, operation: ScanOperation) -> None:
        """Start building one page of a scan."""
        self.counters["scan_pages"] += 1
        # The read index is applied, so no later entry had been answered when the scan began.
        operation.version_bound = self._machine.version_before(self._machine.applied + 1)
        self._waiting.append(operation)
        self._pages.page(
            operation.key,
            operation.end,
            lambda *page: self._found(operation, *page),
            self._context.now,
            operation.limit,
            operation.keys_only,
            is_awaited=True,
        )

    def _found(
        self, operation: ScanOperation, keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None
    ) -> None:
        if operation.done:
            return
        self._waiting.remove(operation)
        resident = self._machine.records.resident
        wall_ms = self._context.wall_ms
        found: list[tuple[bytes, tuple[bytes | None, int, int] | None]] = []
        size = 0
        page_bytes = self._context.capacity.page_bytes
        for key in keys:
            if size > page_bytes:
                _CUT_BY_SIZE.hit()
                following = key
                break
            record = resident.get(key)
            known: tuple[bytes | None, int, int] | None = None
            if record is not None:
                known = _user_view(record.value, record.version, record.expires_at, record.guarded)
            elif key in blobs:
                known = _user_view(*parse(blobs[key]))
            if known is not None:
                if known[0] is None:
                    continue
                size += len(key) + 32
                if not operation.keys_only:
                    size += len(known[0])
                if 0 != known[2] <= wall_ms:
                    known = None
            if known is None:
                self.counters["scan_reads"] += 1
            found.append((key, known))
        self.counters["scan_keys"] += len(found)
        PageBuilder(operation, found, following, page_bytes, self._get, self._context.answer_page).advance()

    def tick(self) -> None:
        """Fail scans whose deadline passed while they waited for storage."""
        for operation in [each for each in self._waiting if each.deadline <= self._context.now]:
            self._waiting.remove(operation)
            self._context.answer(operation, _UNAVAILABLE)


def _user_view(
    value: bytes | None, version: int, expires_at: int, guarded: Guarded | None
) -> tuple[bytes | None, int, int] | None:
    """Return a record's value, version and expiry, or None if it has a guard."""
    if guarded is None:
        return value, version, expires_at
    return None if guarded.guard else (value, guarded.modified, expires_at)


_UNAVAILABLE: Final = Result(
    errors.Unavailable.status, b"the scan timed out waiting for this node's disk; nothing was read, try again", 0
)
