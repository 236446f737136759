"""The queue in which the scans of a node's watches wait for their pages.

When a node fails, all its watchers scan at once on the others. If their pages were read together, each would outlast
its timeout, and all that work would be thrown away. So only a few are read at a time, and a page's timeout starts with
its read. Watchers that want the same page share that read, as long as it has not begun (W4).
"""

from collections.abc import Callable
from typing import Final, Protocol

from paxoskv.core.operations import OK
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.core.watch.host import Host

_READS_MAX: Final = 4
# After a shard has kept a page waiting, queued pages leave it out for this long.
_SILENT_S: Final = 2.0


class PageSource(Protocol):
    """A feed, which knows who waits for each of its pages."""

    def begin_page(self, cursor: bytes | None) -> tuple[ScanOperation, Callable[[Result], None]] | None:
        """Return the read and what to call with its result, or None if nobody waits for the page any more."""


_Page = tuple[PageSource, bytes | None]
"""A feed and the page's cursor, which is None for a scan's first page."""


class Pages:
    """Reads pages in the order of their requests."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._queue: dict[_Page, None] = {}
        self._reading: dict[_Page, None] = {}
        self._silent = 0
        """The slots of the shards that have recently kept a page waiting."""
        self._silent_until = 0.0

    def must_wait(self, source: PageSource, cursor: bytes | None) -> bool:
        """Whether a page that is requested now would wait for other reads."""
        page = source, cursor
        return page in self._reading or len(self._reading) + len(self._queue) - (page in self._queue) >= _READS_MAX

    def request(self, source: PageSource, cursor: bytes | None) -> None:
        """Queue a page. Call `advance` after the last request."""
        self._queue[source, cursor] = None

    def advance(self) -> None:
        """Begin as many reads as there is room for."""
        while len(self._reading) < _READS_MAX:
            if (page := next((each for each in self._queue if each not in self._reading), None)) is None:
                return
            del self._queue[page]
            if (read := page[0].begin_page(page[1])) is not None:
                self._read(page, *read)

    def _read(self, page: _Page, operation: ScanOperation, then: Callable[[Result], None]) -> None:
        def on_result(result: Result) -> None:
            del self._reading[page]
            if operation.silent:
                self._silent, self._silent_until = operation.silent, self._host.now() + _SILENT_S
            if result.status != OK:
                self._fail_queued(result)
            then(result)
            self.advance()

        if self._queue and self._host.now() < self._silent_until:
            operation.unread |= self._silent  # Otherwise the pages that wait for it would fill the queue (W6).
        self._reading[page] = None
        self._host.read(operation, on_result)

    def _fail_queued(self, error: Result) -> None:
        """A page fails if no shard answers. The queued ones would take their turns only to find that out."""
        queue, self._queue = self._queue, {}
        for source, cursor in queue:
            if (read := source.begin_page(cursor)) is not None:
                read[1](error)
