"""Ordered scans over a quorum of acceptors (protocol.md sections 4 and 8).

Each node returns a page of its keys and accepted versions, and a page needs a quorum of every replica set. A version
that a quorum of the key's replicas reports is chosen. Other keys, and expired or guarded ones, get a normal read. Every
quorum includes a replica that has each key chosen before the scan began.

A long page can cost each node a read of its disk, so it is first requested only from the nodes that answered the last
one. If one of them is late, the others are asked too, and take its place for the following pages.

A watch's scan leaves out the replica sets that have no quorum, and says so (watch.md).
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any
from zlib import crc32

from paxoskv.core import errors
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.core.results import Result
from paxoskv.core.scan import FEW_KEYS, LocalPages, PageBuilder, ScanOperation
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import register as registers
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.admission.intake import Intake
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import SLOT_UNREACHABLE, Context
from paxoskv.paxos.messages import ChecksumPage, ChecksumPages, Page, Pages, Reads, Versions
from paxoskv.paxos.read.fastest_quorum import FastestQuorum
from paxoskv.paxos.records import head, parse
from paxoskv.paxos.transit import Transit


class _Scan:
    """One page that a client waits for."""

    __slots__ = (
        "answers",
        "asked_first",
        "attempt",
        "began",
        "floor",
        "is_long",
        "number",
        "operation",
        "others_at",
        "reads_own",
        "registers",
        "wake",
    )

    def __init__(self, number: int, operation: ScanOperation, began: float) -> None:
        self.number = number
        self.operation = operation
        self.began = began
        self.is_long = operation.limit is None or operation.limit > FEW_KEYS
        self.answers: dict[int, tuple[dict[bytes, int], bytes | None]] = {}
        """By node: (versions, first key of the next page)."""
        self.registers: dict[int, Mapping[bytes, bytes]] = {}
        """By node: the registers that came with its versions."""
        self.floor = 0
        """The highest floor that a peer has reported."""
        self.reads_own = False
        self.others_at: float | None = None
        """When a quorum replied, if that was before the local acceptor did."""
        self.asked_first: Sequence[int] = ()
        self.wake = 0.0
        self.attempt = 0
        """How many times all nodes have been asked."""


class Scanner(Component):
    """Coordinates this node's scans and serves pages to peers."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        transit: Transit,
        intake: Intake,
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._pages = pages
        self._transit = transit
        self._intake = intake
        self._scans: dict[int, _Scan] = {}
        self._restarts: dict[int, int] = {}
        self._fastest: FastestQuorum | None = None
        """For long pages under the current map."""
        self.counters = dict.fromkeys(("scan_pages", "scan_reads", "scan_keys"), 0)

    def submit(self, operation: ScanOperation) -> None:
        """Start reading one page."""
        context = self._context
        if any(map(context.is_unreachable, context.unreachable)) and not operation.skips_unreachable:
            context.answer(operation, SLOT_UNREACHABLE)
            return
        scan = _Scan(context.next_batch(), operation, context.now)
        self._scans[scan.number] = scan
        self.counters["scan_pages"] += 1
        if scan.is_long and self._fastest is not None and (quorum := self._fastest.choose()):
            scan.wake = self._fastest.late_at()
            scan.asked_first = quorum
            self._ask(scan, quorum)
        else:
            self._ask_all(scan)

    def _ask_all(self, scan: _Scan) -> None:
        context = self._context
        scan.wake = context.now + context.timeout(context.timing.resend_s, scan.attempt)
        scan.attempt += 1
        # A node that is only late is still reading its page. It is asked again at the next attempt.
        spared, scan.asked_first = scan.asked_first, ()
        self._ask(scan, [node for node in context.placement.map.ids if node not in spared])

    def _ask(self, scan: _Scan, nodes: Sequence[int]) -> None:
        context = self._context
        operation = scan.operation
        # Peers send only versions, but for long pages they read values too, to end where the local page ends.
        keys_only = operation.keys_only or not (scan.is_long or context.is_partial)
        request: Pages | Reads = Pages(
            scan.number, operation.key, operation.end, operation.limit, keys_only, context.epoch, context.is_partial
        )
        if operation.reads_floors:
            # A page lacks its sender's floor. The reply to a read of any key has it, in every release.
            request = Reads(scan.number, (MAP_KEY,), context.epoch)
        for node in nodes:
            if node != context.node and node not in scan.answers:
                context.send(node, request)
        self._ask_own(scan)

    def _ask_own(self, scan: _Scan) -> None:
        operation = scan.operation
        if not scan.reads_own and self._context.serving and not self._context.joining:
            scan.reads_own = True
            then = partial(self._own, scan)
            self.read(operation.key, operation.end, operation.limit, operation.keys_only, then, is_awaited=True)

    def map_changed(self) -> None:
        """Discard all pages after a change of map, and ask again under the new one (M3)."""
        scans, self._scans, self._fastest = self._scans, {}, None
        for scan in scans.values():
            self.submit(scan.operation)

    def read(
        self,
        start: bytes,
        end: bytes | None,
        limit: int | None,
        keys_only: bool,
        then: Callable[[dict[bytes, int], dict[bytes, bytes], bytes | None], None],
        is_awaited: bool = False,
    ) -> None:
        """Read a local page and call `then(versions, registers, next key)`. See `LocalPages.page` for the options."""
        context = self._context
        epoch = context.epoch

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            if context.epoch != epoch:
                return
            if context.is_partial:
                keys = [key for key in keys if context.is_local(key)]
            resident = self._acceptor.records.resident
            versions: dict[bytes, int] = {}
            own: dict[bytes, bytes] = {}
            size = 0
            page_bytes = self._context.capacity.page_bytes
            cached = [key for key in keys if key in resident]
            cached_versions, cached_registers = self._acceptor.store.read(cached, use=False)
            position = 0
            for key in keys:
                if size > page_bytes:
                    following = key
                    break
                is_cached = position < len(cached) and key is cached[position]
                if is_cached:
                    version, register = cached_versions[position], cached_registers[position]
                    position += 1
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
                if not version and (is_cached or key in blobs):
                    continue  # The record has no accepted value.
                versions[key] = version
                own[key] = register
                size += len(key) + 16
                if not keys_only:
                    size += len(register)
            then(versions, own, following)

        self._pages.page(start, end, found, self._context.now, limit, keys_only, is_awaited)

    def on_pages(self, sender: int, message: Pages) -> None:
        """Serve a page to a peer."""
        if not self._transit.admits(sender, message.number):
            return
        generation = self._restarts.get(sender, 0)

        def found(versions: dict[bytes, int], own: dict[bytes, bytes], following: bytes | None) -> None:
            if self._restarts.get(sender, 0) != generation:
                # The peer's new incarnation may reuse this number for a later scan (B9).
                return
            page = build_page(message, versions, own, following)
            if message.with_registers:
                replicas = self._context.placement.replicas
                page.registers = {key: own[key] for key in own if own[key] and sender not in replicas(key).nodes}
            size = sum(map(len, chain(page.keys, page.registers.values())))
            self._transit.reply(sender, message.number, page, size)

        # Anti-entropy asks for FEW_KEYS at a time. A catch-up cannot be told from a client's long scan.
        is_long = message.limit is None or message.limit > FEW_KEYS
        self.read(message.start, message.end, message.limit, message.keys_only, found, is_long)

    def peer_restarted(self, peer: int) -> None:
        """Invalidate the requests of the peer's previous incarnation."""
        self._restarts[peer] = self._restarts.get(peer, 0) + 1

    def on_page(self, sender: int, message: Page) -> None:
        """Handle a replica's page."""
        scan = self._scans.get(message.number)
        if scan is not None and scan.operation.key == message.start:
            scan.answers[sender] = (dict(zip(message.keys, message.versions, strict=True)), message.following)
            scan.registers[sender] = message.registers
            self._proceed(scan)

    def on_versions(self, sender: int, message: Versions) -> None:
        """Handle a replica's floor, which stands for its empty page."""
        scan = self._scans.get(message.number)
        if scan is not None and scan.operation.reads_floors and message.versions:
            scan.floor = max(scan.floor, message.floor)
            self.on_page(sender, Page(scan.number, scan.operation.key, (), (), None))

    def _own(self, scan: _Scan, versions: dict[bytes, int], own: dict[bytes, bytes], following: bytes | None) -> None:
        if scan.number in self._scans:
            scan.registers[self._context.node] = own
            scan.answers[self._context.node] = (versions, following)
            self._proceed(scan)

    def _proceed(self, scan: _Scan) -> None:
        context = self._context
        operation = scan.operation
        groups = [group for group in context.placement.groups if is_quorum(group, scan.answers)]
        missing = [group for group in context.placement.groups if group not in groups]
        if missing and not (groups and self._may_skip(scan, missing)):
            return
        if scan.reads_own and context.node not in scan.answers:
            # Without the local page every value must be fetched, which adds load to a node that is already slow. So
            # allow it twice the time that the peers took.
            if scan.others_at is None:
                scan.others_at = context.now
            took = scan.others_at - scan.began
            if context.now < scan.others_at + max(took, context.timeout(context.timing.load_timeout_s)):
                return
        del self._scans[scan.number]
        if scan.is_long and not missing:
            self._fastest = self._fastest or FastestQuorum(context, context.placement.groups)
            self._fastest.record_answers(scan.answers, scan.began)
        ends = [following for _, following in scan.answers.values() if following is not None]
        following = min(ends, default=None)
        pages = [versions for versions, _ in scan.answers.values()]
        listed: dict[bytes, int] = {}
        for versions in pages:
            listed.update(versions)
        keys = sorted(listed)
        if missing:
            operation.unread |= _slots_of(missing, context.placement.map)
            keys = [key for key in keys if context.placement.replicas(key) in groups]
        if following is not None:
            del keys[bisect_left(keys, following) :]
        if operation.limit is not None and len(keys) > operation.limit:
            # The union of the pages can exceed the limit.
            following = keys[operation.limit]
            del keys[operation.limit :]
        found: list[tuple[bytes, tuple[bytes | None, int, int] | None]] = []
        reports = {group: _reports_of(scan, group, context.node) for group in groups}
        for key in keys:
            agreed, sources = reports[context.placement.replicas(key)]
            register = sources.get(key)
            known = None
            # (H5) A blank has no register, so its key is read even if all bounds are equal.
            if register and agreed.get(key) and not registers.has_guard(register):
                known = registers.user_view(register)
                if known[0] is None:
                    continue
                if 0 != known[2] <= context.wall_ms:
                    known = None
            if known is None:
                self.counters["scan_reads"] += 1
            found.append((key, known))
        self.counters["scan_keys"] += len(found)
        highest = [max(versions.values(), default=0) for versions in pages]
        operation.version_bound = max(self._acceptor.floor, scan.floor, *highest)
        page_bytes = context.capacity.page_bytes
        PageBuilder(
            operation,
            found,
            following,
            page_bytes,
            self._intake.read_internal,
            context.answer_page,
            _unversioned(pages),
            self._shard_of,
        ).advance()

    def _shard_of(self, key: bytes) -> int:
        placement = self._context.placement
        return _slots_of([placement.replicas(key)], placement.map)

    def _may_skip(self, scan: _Scan, missing: list[ReplicaSet]) -> bool:
        """Whether to stop waiting for these replica sets. Half of the time is left for reading the others' values."""
        context, operation = self._context, scan.operation
        if not operation.skips_unreachable:
            return False
        awaited = [group for group in missing if group not in context.unreachable]
        slots = _slots_of(awaited, context.placement.map)
        if context.now >= (scan.began + operation.deadline) / 2:
            operation.silent = slots
            return True
        return not slots & ~operation.unread

    def tick(self) -> None:
        """Retransmit overdue requests and fail scans that are past their deadline."""
        now = self._context.now
        self._pages.tick(now)
        for scan in list(self._scans.values()):
            if scan.operation.deadline <= now:
                del self._scans[scan.number]
                self._context.answer(scan.operation, _UNAVAILABLE)
                continue
            self._ask_own(scan)
            if scan.number in self._scans:
                self._proceed(scan)
            if scan.number in self._scans and scan.wake <= now:
                self._ask_all(scan)

    @property
    def waiting(self) -> bool:
        """Whether any scan is in progress."""
        return bool(self._scans)

    def status(self) -> dict[str, Any]:
        """Counters."""
        return dict(self.counters)


def build_page(request: Pages, versions: dict[bytes, int], own: dict[bytes, bytes], following: bytes | None) -> Page:
    """Turn the result of `Scanner.read` into the reply to a request."""
    fields = (request.number, request.start, tuple(versions), tuple(versions.values()), following)
    if type(request) is ChecksumPages:
        return ChecksumPage(*fields, checksums=tuple(map(crc32, own.values())))
    return Page(*fields)


def _slots_of(groups: list[ReplicaSet], cluster_map: ClusterMap) -> int:
    """Return the bit set of the slots that these replica sets hold."""
    members = [(group.old, group.new) for group in groups]
    slots = 0
    for each, end in cluster_map.in_force().spans():
        if (each.old, each.new or each.old) in members:
            slots |= (1 << end) - (1 << each.start)
    return slots


def _unversioned(pages: list[dict[bytes, int]]) -> set[bytes]:
    """Return the keys that some node listed without knowing their version."""
    return {key for versions in pages if 0 in versions.values() for key, version in versions.items() if not version}


def _reports_of(scan: _Scan, group: ReplicaSet, node: int) -> tuple[dict[bytes, int], Mapping[bytes, bytes]]:
    """Return the versions on which the group's replicas agree, and the registers of one, `node` if possible."""
    voters = [voter for voter in scan.answers if voter in group.nodes]
    agreed = scan.answers[voters[0]][0]
    for voter in voters[1:]:
        if (versions := scan.answers[voter][0]) != agreed:
            agreed = {key: version for key, version in agreed.items() if versions.get(key) == version}
    return agreed, scan.registers[node if node in voters else voters[0]]


_UNAVAILABLE = Result(
    errors.Unavailable.status, b"no majority of the replicas answered this scan in time; try again", 0
)
