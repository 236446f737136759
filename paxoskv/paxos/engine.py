"""Wires the Paxos components together behind the `core.engine.Engine` interface."""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from paxoskv.core import errors, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.core.cluster.reconfiguration import MoveProgress
from paxoskv.core.engine import Effects, EngineHealth, Scan
from paxoskv.core.interests import Interest
from paxoskv.core.limits import SLICE_BYTES, Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.records.bloom import StoredKeys
from paxoskv.core.records.cache import NEGATIVE_MAX
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, LocalPages, ScanOperation
from paxoskv.core.scan_budget import ScanBudget
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.acceptor_service import AcceptorService
from paxoskv.paxos.admission.intake import Intake
from paxoskv.paxos.admission.pending_loads import PendingLoads
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context, Timing
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.evicted_ownership import EvictedOwnership
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.feed.publisher import Publisher
from paxoskv.paxos.feed.subscriber import Subscriber
from paxoskv.paxos.forward.owner_service import OwnerService
from paxoskv.paxos.maintain.anti_entropy import AntiEntropy
from paxoskv.paxos.maintain.bootstrap import Bootstrap
from paxoskv.paxos.maintain.gc_scheduler import GcScheduler
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.maintain.orphan_promises import OrphanPromises
from paxoskv.paxos.maintain.table_trimmer import TableTrimmer
from paxoskv.paxos.maintain.tombstone_gc import TombstoneCollector
from paxoskv.paxos.messages import (
    FENCED,
    Accepted,
    Evaluations,
    Fetches,
    FindOwners,
    ForwardReplies,
    Forwards,
    GcReply,
    GcRequest,
    Hints,
    KeepAlive,
    MapState,
    MapStatus,
    Message,
    Missed,
    Owners,
    Page,
    Pages,
    Promised,
    Proposals,
    Purged,
    Reads,
    Refused,
    Registers,
    Subscribe,
    SyncPage,
    SyncRequest,
    Versions,
)
from paxoskv.paxos.move.coordinator import MoveCoordinator
from paxoskv.paxos.move.fence import Fence
from paxoskv.paxos.move.purge import Purge
from paxoskv.paxos.move.requests import PageRequests
from paxoskv.paxos.move.source import PageSource
from paxoskv.paxos.move.store import MapStore
from paxoskv.paxos.move.sync import Sync
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.read.reader import Reader
from paxoskv.paxos.read.scanner import Scanner
from paxoskv.paxos.read.write_back import WriteBack
from paxoskv.paxos.records import Records
from paxoskv.paxos.recovery import FLOOR_KEY, Recovery
from paxoskv.paxos.transit import Transit

_NEVER: Final = float("inf")
_PREEMPTED: Final = Result(errors.Unavailable.status, b"the identity write was preempted", 0)


class PaxosEngine:
    """One replica of a leaderless cluster. `Engine` and `ClusterEngine` document the public methods."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        cluster_map: ClusterMap,
        rng: random.Random,
        *,
        timing: Timing | None = None,
        cache_bytes: int = 256 * 1024 * 1024,
        value_bytes_max: int = 1024 * 1024,
        capacity: Capacity | None = None,
        stored: int | None = None,
        sweeps: bool = False,
        sweep_pace: float = 1.0,
        founding: bool = True,
        joining: bool = False,
    ) -> None:
        """Build the components.

        `stored` is the number of records in storage; 0 avoids all loads. `sweeps` enables background expiry, tombstone
        collection and anti-entropy, and `sweep_pace` scales their intervals. `founding` means that the cluster has its
        initial members, and `joining` that no incarnation has called `joined` yet.
        """
        self.node = node
        capacity = capacity or Capacity()
        placement = Placement(cluster_map)
        self.context = Context(node, incarnation, placement, rng, timing or Timing(), value_bytes_max, capacity)
        self.context.founding, self.context.joining = founding, joining
        self.detector = FailureDetector(self.context)
        self.transit = Transit(self.context)
        self.page_requests = PageRequests(self.context, self.detector, self.transit)
        ownership = EvictedOwnership(node, self.context.last_operation_number, capacity.disowned_bytes)
        self.records = Records(cache_bytes, stored, ownership)
        self.acceptor = Acceptor(self.records)
        self.durability = Durability(self.context, self.acceptor.store, self._deliver_locally)
        self.maps = MapStore(self.context, self.acceptor, self.durability)
        self.recovery = Recovery(self.context, self.acceptor, self.maps, stored)
        self.pending_loads = PendingLoads(self.acceptor, capacity, self._load)
        self.write_back = WriteBack(self.context, self.detector, self._vote)
        self.reader = Reader(
            self.context, self.detector, self.acceptor, self.write_back, self._propose_read, self._load
        )
        self.handoff = HintedHandoff(self.context, self.acceptor, self.write_back, self._load, self._renew)
        self.proposer = Proposer(
            self.context, self.detector, self.acceptor, self.durability, self._vote, self._read, self.handoff.add
        )
        ownership.proposing = self.proposer.states
        self.pages = LocalPages(self.records, self._ask, capacity)
        self.scanner = Scanner(self.context, self.acceptor, self.pages, self.transit, self._get)
        self.tombstone_gc = TombstoneCollector(self.context, self.acceptor, self._deliver_locally, self._renew)
        self.bootstrap = Bootstrap(
            self.context,
            self.acceptor,
            self.page_requests,
            self.durability.journal,
            self._install_page,
            self._propose_read,
        )
        self.orphan_promises = OrphanPromises(self.context, self.records, self._load, self._take_promised, sweep_pace)
        self.gc_scheduler = (
            GcScheduler(
                self.context,
                self.acceptor,
                self.pages,
                self.tombstone_gc,
                self.orphan_promises,
                self._expire,
                sweep_pace,
            )
            if sweeps
            else None
        )
        self.trimmer = TableTrimmer(self.context, self.records, self._renew) if sweeps else None
        self.intake = Intake(self.context, self.records, self.reader, self.proposer, self._load)
        self.anti_entropy = (
            AntiEntropy(self.context, self.scanner.read, self.handoff, self.transit, self.maps, sweep_pace)
            if sweeps
            else None
        )
        self.counters = {"operations": 0, "ignored_while_disk_hangs": 0, "forgotten_tombstones": 0}
        self.owner_service = OwnerService(self.context, self.records, self.pending_loads, self.proposer)
        self.service = AcceptorService(
            self.context,
            self.acceptor,
            self.durability,
            self.pending_loads,
            self.bootstrap,
            self.proposer.result_cache,
            self.owner_service.recent,
            self.counters,
        )
        self.page_source = PageSource(
            self.context, self.acceptor, self.pages, self.transit, self._load, self._deliver_locally
        )
        storage = (self.context, self.maps, self.acceptor, self.durability, self.pending_loads)
        self.sync = Sync(*storage, self.page_source, self.page_requests, self._deliver_locally, self._propose_read)
        self.purge = Purge(*storage, self.pages)
        self.mover = MoveCoordinator(
            self.context, self.maps, self.sync, self._submit_internal, self._install_map, self._vote
        )
        self.fence = Fence(self.context, self.mover.exchange_maps)
        self.publisher = Publisher(self.context)
        self.subscriber = Subscriber(self.context, self.detector)
        # Components that only hold messages come first. They must drop stale ones before the others send new ones.
        # The proposer precedes the intake, so that writes that a new map releases find their key's new replicas.
        self._components: list[Component] = [
            self.durability,
            self.fence,
            self.transit,
            self.pending_loads,
            self.owner_service,
            self.publisher,
            self.write_back,
            self.proposer,
            self.intake,
            self.reader,
            self.handoff,
            self.tombstone_gc,
            self.bootstrap,
            self.scanner,
            self.page_source,
            self.sync,
            self.purge,
            self.mover,
            self.subscriber,
            *[each for each in (self.gc_scheduler, self.trimmer, self.anti_entropy) if each is not None],
        ]
        self._effects: Effects[Message] = Effects()
        self._tick_at = _NEVER
        """When the next tick is due, apart from requests through `Context.wake_by`."""
        self._polled_at = -_NEVER
        """When the components were asked for their deadlines, if they have been since the last tick."""
        self._is_loading_map = False
        self._must_refresh_map = False
        self._incarnations: dict[int, int] = {}
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            Proposals: self.service.on_proposals,
            Accepted: self._on_accepted,
            Promised: self._on_promised,
            Refused: self.proposer.rounds.on_refused,
            Reads: self.service.on_reads,
            Versions: self._on_versions,
            Fetches: self.service.on_fetches,
            Registers: self.reader.repair.on_registers,
            Forwards: self.proposer.receiver.on_forwards,
            ForwardReplies: self.proposer.forwarder.on_answers,
            Evaluations: self.proposer.result_cache.on_evaluations,
            Pages: self._on_pages,
            Page: self._on_page,
            GcRequest: self.service.on_gc_request,
            GcReply: self.tombstone_gc.on_gc_reply,
            SyncRequest: self.page_source.on_sync_request,
            SyncPage: self._on_sync_page,
            Missed: self._on_missed,
            KeepAlive: self._on_keep_alive,
            FindOwners: self.owner_service.on_find_owners,
            Owners: self.proposer.owners.on_owners,
            MapStatus: self.mover.on_status,
            MapState: self._ignore,
            Purged: self.purge.apply,
            Subscribe: self.publisher.on_subscribe,
            Hints: self.subscriber.on_hints,
        }

    # Client and internal requests.

    def submit(self, operations_: Sequence[Operation], now: float) -> None:
        self.context.advance(now)
        self.counters["operations"] += len(operations_)
        self.intake.submit(self.context.admit_all(operations_))

    def scan(self, operation: ScanOperation, now: float) -> None:
        context = self.context
        context.advance(now)
        self.counters["operations"] += 1
        if context.admit(operation):
            self.scanner.submit(operation)

    def follow(self, interest: Interest, is_watched: bool, now: float) -> None:
        self.context.advance(now)
        self.context.interests.update(interest, is_watched)
        self.subscriber.updates[interest] = is_watched

    def _get(self, operation: Operation) -> None:
        """Start an internal get."""
        self.context.begin_internal_read()
        self.intake.read(operation)

    def _submit_internal(self, operation: Operation) -> None:
        """Start an operation of the engine itself. It is exempt from admission control."""
        self.context.begin_internal_read()
        self.context.in_flight_bytes += operations.value_bytes(operation.argument, operation.condition)
        self.intake.submit((operation,))

    def _load(self, keys: Iterable[bytes]) -> None:
        loading = self.records.loading
        for key in keys:
            # Never load a resident record: it could change and be evicted before the stale copy arrives. Loads are
            # bounded in case the disk hangs; `Intake.tick` lets operations proceed without them.
            if key not in loading and key not in self.records.resident and len(loading) < self.context.capacity.loads:
                loading.add(key)
                self._effects.loads.append(key)

    def keys_to_load(
        self, received: Sequence[tuple[int, Sequence[Message]]], operations_: Sequence[Operation]
    ) -> list[bytes]:
        records, context = self.records, self.context
        if records.complete:
            return []
        keys = [operation.key for operation in operations_]
        for _, messages in received:
            for message in messages:
                if type(message) is Proposals:
                    keys += message.accept_keys + message.prepare_keys
                elif type(message) is Reads:
                    keys += message.keys
        if context.is_partial:
            keys = [key for key in keys if context.is_local(key)]
        return [key for key in records.missing(keys) if key not in records.loading]

    def loaded(self, records: Mapping[bytes, bytes | None], now: float) -> None:
        self.context.advance(now)
        self.reader.record_loads(records)
        for key, blob in records.items():
            if key == FLOOR_KEY:
                self.recovery.restore_floor(blob)
                continue
            self.records.loading.discard(key)
            self.intake.loaded(self.records.admit(key, blob))
        self.reader.loaded()
        self.handoff.loaded()
        if self._is_loading_map and MAP_KEY in records:
            self._is_loading_map = False
            self._refresh_map()
        self.orphan_promises.loaded(records)
        for waited in self.pending_loads.loaded(records):
            if isinstance(waited.message, Reads):
                versions = tuple([waited.versions[key] for key in waited.message.keys])
                self.context.send(waited.sender, Versions(waited.message.number, versions, self.acceptor.floor))
            else:
                self._handlers[type(waited.message)](waited.sender, waited.message)

    @property
    def key_filter(self) -> StoredKeys:
        return self.records.stored

    @property
    def scan_budget(self) -> ScanBudget:
        return self.context.scan_budget

    def _expire(self, operation: Operation) -> None:
        """Start an internal get of an expired key. The key's owner skips the quorum read."""
        record = self.records.resident.get(operation.key)
        if record is not None and record.owned and self.context.is_local(operation.key):
            self.context.begin_internal_read()
            self.proposer.submit(operation, record)
        else:
            self._get(operation)

    def _renew(self, key: bytes, version: int, above: int = 0) -> None:
        self.proposer.renew(key, version, above)

    def _take_promised(self, key: bytes) -> None:
        # Without the local vote the promise would remain, and every sweep would find it again.
        if not self.durability.is_stalled:
            self._renew(key, 0)

    def _ask(self, scan: Scan) -> None:
        self._effects.scans.append(scan)

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], after: bytes | None, now: float) -> None:
        self.context.advance(now)
        self.pages.scanned(number, records, after)

    def _propose_read(self, operation: Operation) -> None:
        key = operation.key
        self.proposer.submit(operation, self.records.get(key) if self.context.is_local(key) else None)

    def _read(self, operation: Operation) -> None:
        reply = operation.reply
        if type(reply) is InternalReply and reply.needs_accept:
            self.context.answer(operation, _PREEMPTED)
        else:
            self.reader.submit(operation, self.records.has((operation.key,)))

    # The cluster map.

    @property
    def cluster_map(self) -> ClusterMap:
        return self.context.placement.map

    def propose_map(self, successor: ClusterMap, now: float) -> None:
        self.context.advance(now)
        self.mover.propose(successor)

    def offer_map(self, chosen: ClusterMap, now: float) -> None:
        self.context.advance(now)
        self.mover.offer(chosen)

    def required_majorities(self) -> tuple[tuple[int, ...], ...]:
        return self.cluster_map.replica_sets()

    def move_progress(self) -> MoveProgress:
        synced = (self.cluster_map.move is None or self.sync.is_complete) and not self.maps.lacks_keys
        fraction = 1.0 if synced else min(self.sync.fraction, 0.99)
        return MoveProgress(self.maps.durable.epoch, synced, self.sync.copied_keys, fraction, self.purge.is_needed)

    def _install_map(self, chosen: ClusterMap) -> None:
        """Switch to a newer map. No request or reply of the old epoch has any effect afterwards (M3)."""
        raises_versions = chosen.version_floor > self.cluster_map.version_floor
        self.proposer.fast_path.demote_all()
        self.maps.install(chosen)
        self.context.update_reachability()
        # Ownership of idle keys otherwise survives, which saves a Prepare for each.
        if raises_versions or self.maps.holds_stale_slots(self.maps.latest):
            self.records.disown_all()
        for component in self._components:
            component.map_changed()

    def _refresh_map(self) -> None:
        """Look for a map that a failed node may have got chosen, if this node has voted for one."""
        record = self.records.resident.get(MAP_KEY)
        if record is not None and record.accepted:
            self.mover.refresh()
        elif record is None and self.gc_scheduler is not None and not self.records.stored.lacks(MAP_KEY):
            self._is_loading_map = True
            self._load([MAP_KEY])

    # Peer messages.

    def receive(self, sender: int, messages: Sequence[Message], now: float) -> None:
        self.context.advance(now)
        # KeepAlive is unsolicited and comes first in its frame. Alone, it does not show that the peer responds.
        if not messages or type(messages[-1]) is not KeepAlive:
            self.detector.last_heard[sender] = now
        for message in messages:
            self._dispatch(sender, message)

    def _dispatch(self, sender: int, message: Message) -> None:
        kind = type(message)
        if kind not in FENCED or self.fence.admits(sender, message):
            self._handlers[kind](sender, message)

    def _ignore(self, sender: int, message: Message) -> None:
        """Drop a journal entry that arrives as a message."""

    def _vote(self, message: Proposals) -> None:
        """Pass proposals to the local acceptor. Its vote counts only once it is durable (B10)."""
        if self.fence.admits(self.node, message):
            self.service.on_proposals(self.node, message)

    def _deliver_locally(self, message: Message) -> None:
        self._dispatch(self.node, message)

    def _on_accepted(self, sender: int, message: Accepted) -> None:
        if not self.proposer.rounds.on_accepted(sender, message):
            self.write_back.on_accepted(sender, message)
            self.mover.abort.on_accepted(sender, message)

    def _on_promised(self, sender: int, message: Promised) -> None:
        self.proposer.rounds.on_promised(sender, message)
        self.mover.abort.on_promised(sender, message)

    def _on_versions(self, sender: int, message: Versions) -> None:
        if not message.versions:
            self.detector.on_pong(sender, message.number)
            self.transit.on_pong(sender, message.number)
            if self.page_requests.release(sender):
                self.sync.ask_spare_sources()
            self.context.note_floor(ballots.ballot_of(message.floor))
        self.reader.on_versions(sender, message)
        self.scanner.on_versions(sender, message)

    def _on_missed(self, sender: int, message: Missed) -> None:
        self.handoff.add(sender, message.keys)

    def _on_pages(self, sender: int, message: Pages) -> None:
        if not self.context.joining:
            self.scanner.on_pages(sender, message)

    def _on_page(self, sender: int, message: Page) -> None:
        if self.anti_entropy is None or not self.anti_entropy.on_page(sender, message):
            self.scanner.on_page(sender, message)

    def _on_sync_page(self, sender: int, message: SyncPage) -> None:
        if self.context.epoch:
            self.sync.on_sync_page(sender, message)
        elif sender == self.node:
            self._install_page(message)  # It has waited for its records.
        elif self.context.joining:
            self.bootstrap.on_sync_page(sender, message)

    def _install_page(self, page: SyncPage) -> None:
        if (
            self.context.joining
            and not self.durability.is_stalled
            and self.pending_loads.has(self.node, page, page.keys)
        ):
            self.bootstrap.install(page)

    @property
    def caught_up(self) -> bool:
        return self.bootstrap.caught_up

    def joined(self, founding: bool, now: float) -> None:
        self.context.advance(now)
        self.context.founding, self.context.joining = founding, False

    def record_peer_activity(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.detector.busy_at[peer] = now
        self.context.send(peer, KeepAlive())

    def _on_keep_alive(self, sender: int, message: KeepAlive) -> None:
        self.detector.busy_at[sender] = self.context.now

    def peer_up(self, peer: int, incarnation: int, now: float) -> None:
        self.context.advance(now)
        if self._incarnations.get(peer) != incarnation:
            # The new incarnation would mistake replies to its predecessor for replies to its own requests (B9).
            self._incarnations[peer] = incarnation
            self.context.sends.pop(peer, None)
            for component in self._components:
                component.peer_restarted(peer)
        self.detector.peer_up(peer)
        self.context.peer_up(peer)
        for component in self._components:
            component.peer_up(peer)
        self._refresh_map()

    def peer_lost(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.context.peer_lost(peer)
        for component in self._components:
            component.peer_lost(peer)
        self._refresh_map()

    # Storage.

    def wall(self, milliseconds: int) -> None:
        # A time before 1970 cannot be encoded.
        self.context.wall_ms = milliseconds if milliseconds > 0 else 0

    def set_output_backlog(self, value_bytes: int) -> None:
        self.context.output_backlog_bytes = value_bytes

    def committed(self, sequence: int, now: float) -> None:
        self.context.advance(now)
        if self.publisher.subscriptions or not self.context.interests.is_empty:
            self.publisher.publish(self.acceptor.store.changed_keys(sequence))
        self.durability.committed(sequence)
        if self.maps.committed(sequence) and self.context.serving:
            for sender, request in self.fence.release():
                self._dispatch(sender, request)
            self.reader.loaded()

    def recover(self, journal: Sequence[Message]) -> list[bytes]:
        missing = self.recovery.replay(journal)
        self.sync.map_changed()
        # The node may have crashed between choosing a map and installing it (M14). If it needs peers to find that out,
        # it looks when they connect.
        self._must_refresh_map = is_quorum(self.context.placement.replicas(MAP_KEY), [self.node])
        if self._must_refresh_map:
            self.context.wake_by(self.context.now)
        return missing

    def begin_checkpoint(self, sequence: int) -> int:
        self.recovery.begin_checkpoint(sequence)
        self.tombstone_gc.checkpoint_begins()
        return self.records.begin_checkpoint()

    @property
    def may_trim(self) -> bool:
        return True

    def order_checkpoint(self) -> bool:
        return self.records.order_checkpoint()

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        return self.recovery.checkpoint_slice(limit, bytes_max)

    def flushed(self, keys: Sequence[bytes]) -> None:
        self.records.flushed(keys)
        self.pages.tick(self.context.now)  # A node that only votes gets no ticks.

    @property
    def wants_checkpoint(self) -> bool:
        return self.records.wants_checkpoint or self.tombstone_gc.wants_checkpoint

    @property
    def is_under_memory_pressure(self) -> bool:
        return self.records.is_under_memory_pressure

    # Timers and the end of an iteration.

    def tick(self, now: float) -> None:
        self.context.advance(now)
        self._tick_at = self.context.wake_at = _NEVER
        self._polled_at = -_NEVER
        if self._must_refresh_map:
            self._must_refresh_map = False
            self._refresh_map()
        for component in self._components:
            component.tick()

    def retire(self, now: float) -> None:
        """Do nothing: there is no leadership to transfer."""

    @property
    def retired(self) -> bool:
        return True

    @property
    def incarnations_used(self) -> float:
        return self.context.incarnations_used

    @property
    def leader_hint(self) -> int:
        return 0

    def command(self, name: str, argument: Any, now: float) -> str:
        return f"unknown command {name!r}; the leaderless engine takes none"

    def deadline(self) -> float | None:
        # Asking every component costs more than the rest of a small iteration. A busy engine therefore ticks whether
        # or not it needs to, and asks only after each tick.
        context = self.context
        latest = context.now + context.timing.tick_s
        if self._tick_at > latest:
            is_busy = 0 < context.now - self._polled_at < context.timing.tick_s
            self._tick_at = latest if is_busy else self._next_tick()
        soonest = self._tick_at if self._tick_at < context.wake_at else context.wake_at
        return None if soonest == _NEVER else soonest

    def _next_tick(self) -> float:
        """Return when timeouts must next be checked."""
        now = self._polled_at = self.context.now
        soonest = min([component.deadline() for component in self._components])
        if any([component.waiting for component in self._components]):
            soonest = min(soonest, now + self.context.timing.tick_s)
        return max(soonest, now)

    def take_effects(self) -> Effects[Message]:
        context = self.context
        proposer = self.proposer
        intake = self.intake
        if intake.write_window.waiting or intake.read_window.waiting:
            intake.advance()
        # Most iterations have no deferred work, and their cost determines single-client latency.
        if (
            proposer.busy
            or context.iteration_bytes
            or self.reader.busy
            or self.write_back.queues
            or context.internal_reads
            or self.pages.ready
        ):
            self._flush_components()
        if self.subscriber.updates:
            self.subscriber.flush()
        if self.owner_service.requests:
            self.owner_service.flush()
        if proposer.forward_outbox.items or proposer.forward_outbox.answers:
            proposer.forward_outbox.flush()
        effects = self._effects
        self._effects = Effects()
        context.end_iteration(effects)
        if self.durability.entries:
            if self.acceptor.store.deleted_or_expiring and self.gc_scheduler is not None:
                self.gc_scheduler.accepted(self.acceptor.store.deleted_or_expiring)
            self.durability.seal_row(effects)
        if (
            self.records.bytes > self.records.cache_bytes
            or self.records.negative_entries > NEGATIVE_MAX
            or self.durability.is_cache_full
        ):
            self.records.evict()
            self.durability.is_cache_full = self.records.exceeds(context.capacity.excess_bytes)
        return effects

    def _flush_components(self) -> None:
        """Run the work that components deferred to the end of the iteration."""
        context = self.context
        if self.pages.ready:
            self.pages.advance()
            if self.pages.ready:
                context.wake_by(context.now)
        # The local acceptor can answer immediately, which may create more work.
        while True:
            if context.internal_reads:
                context.deliver_internal_results()
            self.proposer.advance()
            if not (
                self.write_back.queues or self.reader.busy or (context.internal_reads and context.has_internal_results)
            ):
                break
            self.write_back.flush()
            self.reader.flush()
        self.proposer.end_iteration()

    def health(self) -> EngineHealth:
        return EngineHealth(
            operations_in_flight=self.context.in_flight,
            cached_bytes=self.records.bytes,
            refused_values=self.context.refused_values,
            disk_hangs=self.durability.is_stalled and not self.durability.is_cache_full,
            disk_behind=self.durability.is_cache_full,
        )

    def status(self) -> dict[str, Any]:
        health = self.health()
        engine: dict[str, Any] = {
            **self.counters,
            "overloaded": self.context.overloaded,
            "refused_values": self.context.refused_values,
            "disk_hangs": health.disk_hangs,
            "disk_behind": health.disk_behind,
        }
        for component in self._components:
            engine.update(component.status())
        return {
            "engine": engine,
            "operations_in_flight": self.context.in_flight,
            "cached_system_keys": self.records.system_count,
            "cached_keys": len(self.records.resident) - self.records.negative_entries,
            "cached_bytes": self.records.bytes,
            "dirty_keys": len(self.records.dirty),
            "evictions": self.records.evictions,
            "loads": self.records.loads,
        }
