"""Serves `paxoskv backup`. `backup.export` is the other side."""

import asyncio
from typing import Final

from paxoskv.core import errors, features
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import UNBOUNDED, ScanOperation, size_of_items
from paxoskv.core.slots import SLOTS
from paxoskv.core.system_keys import is_system_key
from paxoskv.frontends.access import Session
from paxoskv.frontends.future_target import FutureTarget, raise_if_error
from paxoskv.frontends.refusals import error_of
from paxoskv.server.admin.index_check import IndexCheck
from paxoskv.server.admin.restore_state import RestoreState
from paxoskv.server.auth.scan_filter import AFTER_SYSTEM_KEYS
from paxoskv.server.clients.calls import Access
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.server.driver import Driver
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.peers.peers import Peers
from paxoskv.storage.contract import Storage
from paxoskv.wire import backup as wire

# The keys between two splits, which fill a few pages if their values are small, and the splits in one answer.
_SPLIT_KEYS: Final = 6000
_SPLITS_MAX: Final = 16


class BackupCalls:
    """The calls of a backup. All need the read right for all keys."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        driver: Driver,
        dispatcher: Dispatcher,
        cluster: ClusterState,
        peers: Peers,
        restore: RestoreState,
    ) -> None:
        self._context = context
        self._storage = storage
        self._driver = driver
        self._dispatcher = dispatcher
        self._cluster = cluster
        self._peers = peers
        self._restore = restore
        self._reports = driver.transactions.reports
        self._futures = FutureTarget()
        self._index = IndexCheck(context, storage)

    def register(self) -> None:
        """Add the calls to the dispatcher."""
        calls = self._dispatcher.calls
        calls.register(wire.SOURCE, type(None), self._describe_source, Access.USER)
        calls.register(wire.HAS_TRANSACTIONS, type(None), self._has_transactions, Access.USER)
        calls.register(wire.OPEN_REPORT, type(None), self._open_report, Access.USER)
        calls.register(wire.TAKE_REPORT, wire.TakeReport, self._take_report, Access.USER)
        calls.register(wire.CLOSE_REPORT, int, self._close_report, Access.USER)
        calls.register(wire.FIND_SPLITS, bytes, self._find_splits, Access.USER)
        calls.register(wire.READ_PAGE, wire.ReadPage, self._read_page, Access.USER)
        calls.register(wire.READ_KEYS, wire.ReadKeys, self._read_keys, Access.USER)

    async def _describe_source(self, caller: Session, request: None) -> wire.Source:
        _check_reads_all(caller)
        progress, _ = await self._restore.read()
        if progress and not progress.finished:
            raise errors.BadRequest(
                "a backup would be incomplete, because a restore is unfinished; finish it first, "
                "or run `paxoskv restore --abandon`"
            )
        floors = await self._dispatcher.read_page(ScanOperation.of_floors())
        current = self._context.cluster_map
        return wire.Source(current.replica_sets(), current.version_floor, floors.version_bound)

    # Reports of commits (X18).

    async def _has_transactions(self, caller: Session, request: None) -> bool:
        _check_reads_all(caller)
        return features.TRANSACTIONS in self._cluster.features

    async def _open_report(self, caller: Session, request: None) -> wire.OpenedReport:
        _check_reads_all(caller)
        # The node chooses the id, so that a repeated call cannot make a lost report look complete.
        report_id = self._context.machine.rng.getrandbits(63)
        self._reports.open(report_id, self._context.now())
        return wire.OpenedReport(report_id, self._describe_peers())

    async def _take_report(self, caller: Session, request: wire.TakeReport) -> wire.Taken:
        _check_reads_all(caller)
        part = self._reports.take(request.report, request.part, self._context.now(), request.delays)
        return wire.Taken(None if part is None else wire.ReportPart(*part, self._describe_peers()))

    async def _close_report(self, caller: Session, report_id: int) -> None:
        _check_reads_all(caller)
        self._reports.close(report_id)

    def _describe_peers(self) -> wire.PeerView:
        current, peers = self._context.cluster_map, self._peers
        removed = tuple(sorted(peers.links.keys() - set(current.ids)))
        return wire.PeerView(current.epoch, current.ids, removed, peers.removed_handshakes)

    async def _find_splits(self, caller: Session, start: bytes) -> list[bytes]:
        """Return stored keys above `start`, so that the command can read the ranges between them concurrently."""
        _check_reads_all(caller)
        # A node of a sharded cluster stores only its share of the keys in each range.
        share = self._context.cluster_map.share(self._context.id)
        keys = await self._storage.sample_keys(start, max(_SPLIT_KEYS * share // SLOTS, 1), _SPLITS_MAX)
        return [key for key in keys if len(key) <= self._dispatcher.key_bytes_max and not is_system_key(key)]

    # Reads that wait for undecided transactions (X19).

    async def _read_page(self, caller: Session, request: wire.ReadPage) -> wire.Page:
        _check_reads_all(caller)
        longest = max(self._dispatcher.key_bytes_max + 1, len(AFTER_SYSTEM_KEYS))
        if max(len(request.start), len(request.end or b"")) > longest:
            raise errors.BadRequest("the start or end of the page is longer than any key")
        page = ScanOperation(request.start, request.end, deadline=self._context.now() + request.timeout_ms / 1000)
        page.awaits_decisions = request.awaits_decisions
        answered = self._expect_result(page)
        self._dispatcher.scan(page, caller)
        raise_if_error(await answered)
        if not await self._index.passes_within(request.timeout_ms / 2000):
            return wire.Page([], request.start, UNBOUNDED)  # The command asks for this page again.
        _check_reads_all(caller)  # The page silently omits keys if the right was revoked meanwhile.
        self._dispatcher.resources.admit_reply(size_of_items(page.items))
        entries = [(item.key, item.value or b"", item.version, item.expires_at) for item in page.items]
        return wire.Page(entries, page.following, page.version_bound)

    async def _read_keys(self, caller: Session, request: wire.ReadKeys) -> list[wire.KeyValue]:
        """Return the state of the first keys: at least one, and as many as fit into a reply."""
        _check_reads_all(caller)
        deadline = self._context.now() + request.timeout_ms / 1000
        gets = [Operation(GET, key, deadline=deadline) for key in request.keys]
        if refused := self._dispatcher.policy.check_operations(gets, caller):
            raise error_of(refused[0][1])
        futures = [self._expect_result(get) for get in gets]
        for get in gets:
            self._driver.transactions.read_decided(get)
        self._driver.wake()
        found: list[wire.KeyValue] = []
        size = 0
        for key, future in zip(request.keys, futures, strict=True):
            result = raise_if_error(await future)
            assert not isinstance(result.value, int)
            found.append((key, result.value, result.version, result.expires_at))
            size += len(key) + len(result.value or b"")
            if size >= wire.READ_BYTES_MAX:
                break
        self._dispatcher.resources.admit_reply(size)
        return found

    def _expect_result(self, operation: Operation) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = self._context.loop.create_future()
        operation.target, operation.reply = self._futures, future
        return future


def _check_reads_all(caller: Session) -> None:
    # Only the empty prefix matches the empty key.
    if not caller.may_read(b""):
        raise errors.PermissionDenied("a backup needs the read right for all keys (the empty prefix)")
