"""Ordered scans over a quorum of acceptors (protocol.md sections 4 and 8).

Each replica returns a page of keys and accepted versions. A version that a whole quorum reports is chosen, and is
answered from the local page. Other keys, and expired ones, get a normal read. Every quorum includes a replica that has
each key chosen before the scan began.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from paxoskv.cluster.quorum import is_quorum
from paxoskv.core import errors
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import FEW_KEYS, LocalPages, PageBuilder, ScanOperation
from paxoskv.paxos import register as registers
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Page, Pages
from paxoskv.paxos.records import head, parse


class _Scan:
    """One page that a client waits for."""

    __slots__ = ("answers", "attempt", "began", "number", "operation", "others_at", "own", "wake")

    def __init__(self, number: int, operation: ScanOperation, began: float) -> None:
        self.number = number
        self.operation = operation
        self.began = began
        self.answers: dict[int, tuple[dict[bytes, int], bytes | None]] = {}
        """By node: (versions, first key of the next page)."""
        self.own: Mapping[bytes, bytes] = {}
        """The local acceptor's registers."""
        self.others_at: float | None = None
        """When a quorum replied, if that was before the local acceptor did."""
        self.wake = 0.0
        self.attempt = 0


class Scanner:
    """Coordinates this node's scans and serves pages to peers."""

    def __init__(
        self, context: Context, acceptor: Acceptor, pages: LocalPages, get: Callable[[Operation], None]
    ) -> None:
        """`get` starts an internal quorum read."""
        self._context = context
        self._acceptor = acceptor
        self._pages = pages
        self._get = get
        self._scans: dict[int, _Scan] = {}
        self._restarts: dict[int, int] = {}
        self.counters = dict.fromkeys(("scan_pages", "scan_reads", "scan_keys"), 0)

    def submit(self, operation: ScanOperation) -> None:
        """Start reading one page."""
        context = self._context
        scan = _Scan(context.next_batch(), operation, context.now)
        self._scans[scan.number] = scan
        self.counters["scan_pages"] += 1
        self._ask(scan)

    def _ask(self, scan: _Scan) -> None:
        context = self._context
        operation = scan.operation
        group = context.placement.replicas(operation.key)
        scan.wake = context.now + context.timeout(context.timing.resend_s, scan.attempt)
        scan.attempt += 1
        # Peers send only versions, but for large pages they read values too, to end where the local page ends.
        keys_only = operation.keys_only or (operation.limit is not None and operation.limit <= FEW_KEYS)
        for node in group.nodes:
            if node in scan.answers:
                continue
            if node != context.node:
                context.send(node, Pages(scan.number, operation.key, operation.end, operation.limit, keys_only))
            elif scan.attempt == 1 and not context.joining:
                self.read(
                    operation.key,
                    operation.end,
                    operation.limit,
                    operation.keys_only,
                    lambda *page: self._own(scan, *page),
                )

    def read(
        self,
        start: bytes,
        end: bytes | None,
        limit: int | None,
        keys_only: bool,
        then: Callable[[dict[bytes, int], dict[bytes, bytes], bytes | None], None],
    ) -> None:
        """Read a local page and call `then(versions, registers, next key)`. `keys_only` omits the values."""

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            resident = self._acceptor.records.resident
            versions: dict[bytes, int] = {}
            own: dict[bytes, bytes] = {}
            size = 0
            page_bytes = self._context.capacity.page_bytes
            durable = zip(*self._acceptor.read([key for key in keys if key in resident], use=False), strict=True)
            for key in keys:
                if size > page_bytes:
                    following = key
                    break
                if key in resident:
                    version, register = next(durable)
                    if keys_only:
                        register = register[: registers.HEAD_BYTES]
                elif key in blobs:
                    if keys_only:
                        version, register = head(blobs[key])
                    else:
                        _, version, register = parse(key, blobs[key])
                else:
                    # Evicted during the scan. Version 0 forces a normal read.
                    version, register = 0, registers.EMPTY
                if not version and (key in resident or key in blobs):
                    continue  # The record has no accepted value.
                versions[key] = version
                own[key] = register
                size += len(key) + 16
                if not keys_only:
                    size += len(register)
            then(versions, own, following)

        self._pages.page(start, end, found, self._context.now, limit, keys_only)

    def on_pages(self, sender: int, message: Pages) -> None:
        """Serve a page to a peer."""

        generation = self._restarts.get(sender, 0)

        def found(versions: dict[bytes, int], own: dict[bytes, bytes], following: bytes | None) -> None:
            if self._restarts.get(sender, 0) != generation:
                # The peer's new incarnation may reuse this number for a later scan (B9).
                return
            self._context.send(
                sender,
                Page(message.number, message.start, tuple(versions), tuple(versions.values()), following),
            )

        self.read(message.start, message.end, message.limit, message.keys_only, found)

    def peer_restarted(self, peer: int) -> None:
        """Invalidate the requests of the peer's previous incarnation."""
        self._restarts[peer] = self._restarts.get(peer, 0) + 1

    def on_page(self, sender: int, message: Page) -> None:
        """Handle a replica's page."""
        scan = self._scans.get(message.number)
        if scan is not None and scan.operation.key == message.start:
            scan.answers[sender] = (dict(zip(message.keys, message.versions, strict=True)), message.following)
            self._proceed(scan)

    def _own(self, scan: _Scan, versions: dict[bytes, int], own: dict[bytes, bytes], following: bytes | None) -> None:
        if scan.number in self._scans:
            scan.own = own
            scan.answers[self._context.node] = (versions, following)
            self._proceed(scan)

    def _proceed(self, scan: _Scan) -> None:
        context = self._context
        operation = scan.operation
        group = context.placement.replicas(operation.key)
        if not is_quorum(group, scan.answers):
            return
        if context.node in group.nodes and context.node not in scan.answers and not context.joining:
            # Without the local page every value must be fetched, which adds load to a node that is already slow. So
            # allow it twice the time that the peers took.
            if scan.others_at is None:
                scan.others_at = context.now
            took = scan.others_at - scan.began
            if context.now < scan.others_at + max(took, context.timeout(context.timing.load_timeout_s)):
                return
        del self._scans[scan.number]
        ends = [following for _, following in scan.answers.values() if following is not None]
        following = min(ends, default=None)
        pages = [versions for versions, _ in scan.answers.values()]
        keys = sorted({key for page in pages for key in page if following is None or key < following})
        if operation.limit is not None and len(keys) > operation.limit:
            # The union of the pages can exceed the limit.
            following = keys[operation.limit]
            del keys[operation.limit :]
        found: list[tuple[bytes, tuple[bytes | None, int, int] | None]] = []
        for key in keys:
            version = pages[0].get(key, 0)
            register = scan.own.get(key)
            known = None
            if version and register is not None and all([page.get(key, 0) == version for page in pages]):
                known = registers.user_view(register)
                if known[0] is None:
                    continue
                if 0 != known[2] <= context.wall_ms:
                    known = None
            if known is None:
                self.counters["scan_reads"] += 1
            found.append((key, known))
        self.counters["scan_keys"] += len(found)
        PageBuilder(operation, found, following, context.capacity.page_bytes, self._get, context.answer).advance()

    def tick(self) -> None:
        """Retransmit overdue requests and fail scans that are past their deadline."""
        now = self._context.now
        for scan in list(self._scans.values()):
            if scan.operation.deadline <= now:
                del self._scans[scan.number]
                self._context.answer(scan.operation, _UNAVAILABLE)
                continue
            self._proceed(scan)
            if scan.number in self._scans and scan.wake <= now:
                self._ask(scan)

    @property
    def waiting(self) -> bool:
        """Whether any scan is in progress."""
        return bool(self._scans)

    def status(self) -> dict[str, Any]:
        """Counters."""
        return dict(self.counters)


_UNAVAILABLE = Result(
    errors.Unavailable.status, b"no majority of the replicas answered this scan in time; try again", 0
)
