"""Restricts a scan to the keys that its client may read.

Dropping items is not enough, because a cursor contains the key at which the page ended. Each page is therefore narrowed
to one readable prefix, and the cursor then jumps to the next.
"""

from typing import Final, cast

from paxoskv.core.scan import ScanOperation, prefix_end
from paxoskv.core.system_keys import SYSTEM_PREFIX, is_system_key
from paxoskv.frontends.access import Session

AFTER_SYSTEM_KEYS: Final = cast(bytes, prefix_end(SYSTEM_PREFIX))


class ScanFilter:
    """Narrows one page request, and filters its result."""

    def __init__(self, operation: ScanOperation, session: Session) -> None:
        self._operation = operation
        self._session = session
        self._start, self._end = operation.key, operation.end

    def narrow(self) -> bool:
        """Limit the request to its first readable range. Return False if there is none."""
        readable = self._readable_range(self._start)
        if readable is not None:
            self._operation.key, self._operation.end = readable
        return readable is not None

    def finish(self) -> None:
        """Remove hidden keys from the page and its cursor, and restore the requested range."""
        operation, session = self._operation, self._session
        if operation.items and not (session.may_read(b"") and operation.items[-1].key < SYSTEM_PREFIX):
            operation.items = [item for item in operation.items if session.may_read(item.key)]
        resume = operation.following or operation.end
        if resume is not None:
            readable = self._readable_range(AFTER_SYSTEM_KEYS if is_system_key(resume) else resume)
            operation.following = readable[0] if readable else None
        operation.key, operation.end = self._start, self._end

    def _readable_range(self, start: bytes) -> tuple[bytes, bytes | None] | None:
        for prefix in self._session.rights.read:  # Sorted, so a prefix precedes those that it covers.
            low = max(start, prefix)
            high = min([end for end in (prefix_end(prefix), self._end) if end is not None], default=None)
            if high is None or low < high:
                return low, high
        return None
