"""Incremental snapshots for followers that need compacted entries (dissertation, chapter 5).

Live records are streamed without copying the state or pausing writes. Each reflects some index at or after the base,
which satisfies (L12). Dirty records go first, then storage is scanned in key order, with cached records taking
precedence. Only records changed after the follower's applied index are sent.

Chunks are resent until acknowledged as durable, across reconnections and follower restarts. `Install` then moves the
follower's log to the base.
"""

from collections import deque
from collections.abc import Sequence

from paxoskv.core.engine import Scan
from paxoskv.core.scan import after
from paxoskv.raft.context import Context, ResendTimer, Transit
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.messages import Chunk, Install
from paxoskv.raft.records import VERSION_BYTES


class Sender:
    """Sends one snapshot to one follower."""

    def __init__(self, context: Context, machine: StateMachine, term: int, snapshot: int, since: int) -> None:
        """`since` is the follower's applied index."""
        self.snapshot = snapshot
        self.since = since
        self.base = machine.base()
        self.chunks = 0
        self.progress_at = context.now
        """Time of the last acknowledgement."""
        self.scanning = False
        self._context = context
        self._records = machine.records
        self._term = term
        self._version_min = machine.version_before(since + 1)
        self._record_min = self._version_min.to_bytes(VERSION_BYTES, "big")
        self._unsaved = machine.records.unsaved()
        """Dirty keys that remain to be sent."""
        self._first: set[bytes] = set()
        """Dirty keys already sent, which the storage scan skips."""
        self._after: bytes | None = b""
        """Last key scanned, or None when the scan is complete."""
        self._found: deque[tuple[bytes, bytes]] = deque()
        self._number = 0
        self._unacknowledged: dict[int, Chunk | Install] = {}
        self.transit: Transit | None = None
        """Tracks the last message sent until all are acknowledged. Read rounds serve as its probes."""
        self._resend_timer = ResendTimer(context.timing.resend_large_s)
        self._installing = False

    def pump(self, peer: int, may_scan: bool, round_: int) -> Scan | None:
        """Send as many chunks as the window allows. `round_` is the leader's latest read round.

        If `may_scan` is true, may return a storage scan, whose result must be passed to `scanned`.
        """
        context = self._context
        if self.transit is not None and self._resend_timer.is_due(self.transit.ends_at, context.now):
            self.resend(peer, round_)
        while len(self._unacknowledged) < context.flow.window_chunks and not self._installing:
            chunk = self._next_chunk()
            if chunk is not None:
                self.chunks += 1
                self._send(peer, chunk, round_)
            elif self._after is not None:
                if self.scanning or not may_scan:
                    return None
                self.scanning = True
                return Scan(after(self._after), None, self._record_min, 0)
            elif self._unacknowledged:
                return None
            else:
                self._installing = True
                self._number += 1
                self._send(peer, Install(self._term, self.snapshot, self._number, self.since, self.base), round_)
        return None

    def _send(self, peer: int, message: Chunk | Install, round_: int) -> None:
        self._unacknowledged[message.number] = message
        self.transit = Transit(self._context.now, round_, self._context.timing)
        self._context.send(peer, message)

    def resend(self, peer: int, round_: int) -> None:
        """Resend all unacknowledged messages."""
        for message in self._unacknowledged.values():
            self._send(peer, message, round_)

    def _next_chunk(self) -> Chunk | None:
        keys: list[bytes] = []
        blobs: list[bytes] = []
        size = 0
        resident = self._records.resident
        while size < self._context.flow.chunk_bytes:
            if self._unsaved:
                key, blob = self._unsaved.pop(), b""
                record = resident.get(key)
                # The storage scan will find evicted records. Skip old ones before encoding them, since the follower may
                # need very few.
                if record is None or record.version < self._version_min:
                    continue
                self._first.add(key)
            elif self._found:
                key, blob = self._found.popleft()
                if key in self._first:
                    continue
                record = resident.get(key)
            else:
                break
            if record is not None:
                blob = record.to_blob()
            if blob >= self._record_min:
                keys.append(key)
                blobs.append(blob)
                size += len(key) + len(blob)
        if not keys:
            return None
        self._number += 1
        return Chunk(self._term, self.snapshot, self._number, self.base.index, tuple(keys), tuple(blobs))

    def scanned(self, records: Sequence[tuple[bytes, bytes]], last: bytes | None) -> None:
        """Accept a page from storage. `last` is the key to resume after, or None at the end."""
        self.scanning = False
        self._found.extend(records)
        self._after = last

    def on_stored(self, number: int) -> bool:
        """Record an acknowledgement. Returns True if it completes the snapshot."""
        message = self._unacknowledged.pop(number, None)
        if message is not None:
            self.progress_at = self._context.now
            self._resend_timer.reset(self.progress_at)
        if not self._unacknowledged:
            self.transit = None
        return type(message) is Install
