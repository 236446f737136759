"""The Raft engine: connects one node's components and implements the `core.engine` interface.

docs/internals/raft.md defines the labelled rules. L1 to L5 are the safety properties in figure 3.2 of the dissertation:
election safety (`election`), leader append-only (`leader`), log matching (`follower`, `log`), leader completeness
(`election`, `leader`) and state machine safety (`machine`). `journal` tracks durability.
"""

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.reconfiguration import MoveProgress
from paxoskv.core.engine import Effects, EngineHealth, Scan
from paxoskv.core.interests import Interest
from paxoskv.core.limits import SLICE_BYTES, Capacity, Flow
from paxoskv.core.operations import Operation
from paxoskv.core.records.bloom import StoredKeys
from paxoskv.core.records.cache import NEGATIVE_MAX, RecordCache
from paxoskv.core.scan import LocalPages, ScanOperation
from paxoskv.core.scan_budget import ScanBudget
from paxoskv.raft import messages
from paxoskv.raft.applier import Applier
from paxoskv.raft.checkpoint import BASE_KEY, Checkpointer
from paxoskv.raft.cleanup import Cleanup
from paxoskv.raft.conflicts import Conflicts
from paxoskv.raft.context import Context, Timing
from paxoskv.raft.election import LEADER, Election
from paxoskv.raft.follower import Follower
from paxoskv.raft.journal import Journal
from paxoskv.raft.leader import Leader
from paxoskv.raft.loads import Loads
from paxoskv.raft.log import Log
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.membership import Membership
from paxoskv.raft.messages import Message
from paxoskv.raft.origin import Origin
from paxoskv.raft.purge import Purge
from paxoskv.raft.records import Records
from paxoskv.raft.recovery import Recovery
from paxoskv.raft.scanner import Scanner
from paxoskv.raft.snapshot import Sender

# Factor by which the retained log may grow while a follower catches up from a snapshot.
LOG_HELD: Final = 4
# Terms grow by one, so a single peer this far ahead is faulty. Adopting its term could exhaust the term space.
TERMS_AHEAD_MAX: Final = 2**32
# These messages do not advance the term automatically. Votes have their own rules, and reports of checkpoints and
# maps are valid in any term and should not depose a leader.
_TERM_INDEPENDENT: Final = (
    messages.VoteRequest,
    messages.Vote,
    messages.Checkpointed,
    messages.ChosenMap,
    messages.ProposeMap,
)


class RaftEngine:
    """One replica of a Raft cluster. `Engine` and `ClusterEngine` document the public methods."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        first_map: ClusterMap,
        rng: random.Random,
        *,
        timing: Timing | None = None,
        flow: Flow | None = None,
        cache_bytes: int = 256 * 1024 * 1024,
        value_bytes_max: int = 1024 * 1024,
        capacity: Capacity | None = None,
        lease_reads: bool = False,
        log_bytes: int | None = None,
        stored: int | None = None,
        sweeps: bool = False,
        sweep_pace: float = 1.0,
        joining: bool = False,
    ) -> None:
        """Create a replica that starts as a follower.

        Options:
        - `stored`: number of records in storage. With 0, nothing needs to be loaded.
        - `flow`, `log_bytes`: override those of `capacity`.
        - `sweeps`: delete expired keys and purge tombstones in the background. `sweep_pace` scales the sweep's pauses.
        - `joining`: no incarnation of this node has called `joined` yet.
        """
        self.node = node
        capacity = capacity or Capacity()
        self.context = Context(node, first_map, rng, timing or Timing(), flow or capacity.flow, capacity)
        self.log = Log()
        self.records = Records(cache_bytes, stored, capacity)
        self.machine = StateMachine(node, incarnation, self.records, self.context.capacity.retention)
        self.journal = Journal(self.context)
        self.loads = Loads(self.records)
        self.origin = Origin(self.context, self.machine, incarnation, self.loads.load_one)
        self.election = Election(self.context, self.log, self._on_role_changed)
        self.election.honors_leases = lease_reads
        self.election.joining = joining
        self.follower = Follower(
            self.context, self.log, self.machine, self.election, self.journal, self.loads, self.origin
        )
        self.conflicts = Conflicts(node, self.log, self.machine, self.election, self.follower, self.origin)
        self.leader: Leader | None = None
        self.pages = LocalPages(self.records, self._request_scan, capacity)
        self.scanner = Scanner(self.context, self.machine, self.pages, self._get)
        self.purge = Purge(self.context, self.machine, self.pages, self.loads.load)
        self.cleanup = Cleanup(
            self.context, self.machine, self.election, self.purge, self.pages, self._get, sweeps, sweep_pace
        )
        self.applier = Applier(self.context, self.log, self.machine, self.journal, self.loads, self.origin)
        self.checkpointer = Checkpointer(self.context, self.log, self.machine, self.election, self.journal, self.purge)
        self.membership = Membership(self.context, self.log, self.journal, self._on_peers_changed)
        self.recovery = Recovery(
            self.context,
            self.log,
            self.machine,
            self.election,
            self.follower,
            self.purge,
            self.membership,
            has_records=stored != 0,
        )
        self.origin.on_scan = self.scanner.take
        self._incarnations: dict[int, int] = {}
        """Last known incarnation of each peer."""
        self._value_bytes_max = value_bytes_max
        self._lease_reads = lease_reads
        self._log_bytes = capacity.log_bytes if log_bytes is None else log_bytes
        self._effects: Effects[Message] = Effects()
        self._scanning: Sender | None = None
        self._scan_in_flight = False
        self._retiring = False
        self._ahead: set[int] = set()
        """Peers that have claimed a term far ahead of this node's."""
        self._terms_ignored = 0
        """Number of messages dropped because of such a term."""
        self._ticked_at = float("-inf")
        self._counters = dict.fromkeys(
            ("operations", "terms_led", "preemptions", "stepped_down", "conflicting_messages"), 0
        )
        self._past: dict[str, int] = {}
        """Counters accumulated in earlier terms as leader."""
        self._handlers: dict[type[Message], Callable[[int, Any], None]] = {
            messages.Append: self.follower.on_append,
            messages.Appended: self._on_appended,
            messages.Rejected: self._on_rejected,
            messages.Vote: self.election.on_vote,
            messages.VoteRequest: self.election.on_vote_request,
            messages.Campaign: self._on_campaign,
            messages.Forward: self._on_forward,
            messages.Expected: self.follower.on_expected,
            messages.ReadRequest: self._on_read_request,
            messages.ReadIndex: self.follower.on_read_index,
            messages.Chunk: self.follower.on_chunk,
            messages.Install: self.follower.on_install,
            messages.Stored: self._on_stored,
            messages.HardState: self._ignore,
            messages.Checkpointed: self._on_checkpointed,
            messages.ProposeMap: self._on_propose_map,
            messages.ChosenMap: self._on_chosen_map,
        }

    # Client requests.

    def submit(self, operations_: Sequence[Operation], now: float) -> None:
        self.context.advance(now)
        self._counters["operations"] += len(operations_)
        submit = self.origin.submit
        for operation in self.context.admit_all(operations_):
            submit(operation)

    def scan(self, operation: ScanOperation, now: float) -> None:
        self.submit([operation], now)

    def follow(self, interest: Interest, is_watched: bool, now: float) -> None:
        self.context.interests.update(interest, is_watched)

    def _get(self, operation: Operation) -> None:
        """Submit an internal read, whose result is not sent to a client."""
        self.context.begin_internal_read()
        self.origin.submit(operation)
        self.origin.has_internal_work = True

    def _request_scan(self, scan: Scan) -> None:
        self._effects.scans.append(scan)

    # Peer messages.

    def receive(self, sender: int, messages_: Sequence[Message], now: float) -> None:
        self.context.advance(now)
        election = self.election
        for message in messages_:
            kind = type(message)
            if message.term > election.term + TERMS_AHEAD_MAX and not self._confirms_far_term(sender):
                self._terms_ignored += 1
                continue
            if self.conflicts.is_conflicting(sender, message):
                self._counters["conflicting_messages"] += 1
                continue
            if message.term > election.term and kind not in _TERM_INDEPENDENT:
                election.become_follower(message.term, 0)
            self._handlers[kind](sender, message)
            self.membership.refresh()

    def record_peer_activity(self, peer: int, now: float) -> None:
        # On a slow link, one entry can delay the heartbeats behind it for longer than the election timeout.
        self.context.advance(now)
        if self.leader is not None:
            self.leader.record_contact(peer)
        elif peer == self.election.leader:
            self.election.record_contact(peer)
            self.purge.announce_base(peer, self.election.term)  # Serves as a keepalive.

    def _on_checkpointed(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term:
            self.leader.record_contact(sender)
        self.purge.on_checkpointed(sender, message)

    def _confirms_far_term(self, sender: int) -> bool:
        """Record that `sender` claims a term far ahead, and return whether to believe it.

        A second peer, if there is one, must confirm the claim. Never believing it would isolate this node for good from
        peers that adopted a false term just below the bound.
        """
        self._ahead.add(sender)
        if len(self._ahead) < min(2, len(self.context.peers)):
            return False
        self._ahead.clear()
        return True

    def _on_appended(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term and sender in self.leader.followers:
            self.leader.on_appended(sender, message)

    def _on_rejected(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term and sender in self.leader.followers:
            self.leader.on_rejected(sender, message)

    def _on_campaign(self, sender: int, message: Any) -> None:
        if not self.journal.is_full:
            self.election.on_campaign(sender, message)

    def _on_forward(self, sender: int, message: Any) -> None:
        if self.leader is None:
            self.context.send(sender, messages.Expected(self.election.term, 0))
        elif message.term == self.election.term:
            self.leader.record_contact(sender)
            self.leader.on_forward(sender, message)

    def _on_read_request(self, sender: int, message: Any) -> None:
        if self.leader is None:
            self.context.send(sender, messages.ReadIndex(self.election.term, message.number, -1))
        elif message.term == self.election.term:
            self.leader.record_contact(sender)
            self.leader.read(sender, message.number)

    def _ignore(self, sender: int, message: Any) -> None:
        """Ignore a message type that belongs only in the journal."""

    def _on_stored(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term and sender in self.leader.followers:
            self.leader.on_stored(sender, message)

    # Membership.

    @property
    def cluster_map(self) -> ClusterMap:
        return self.context.map

    @property
    def handover(self) -> Handover:
        return self.membership.handover

    def propose_map(self, successor: ClusterMap, now: float) -> None:
        self.context.advance(now)
        if successor.epoch != self.context.map.epoch + 1:
            return
        if self.leader is not None:
            self.membership.propose(successor)
        elif self.election.leader:
            self.context.send(self.election.leader, messages.ProposeMap(self.election.term, successor.encode()))

    def offer_map(self, chosen: ClusterMap, now: float) -> None:
        self.context.advance(now)
        self.membership.learn(chosen)

    def required_majorities(self) -> tuple[tuple[int, ...], ...]:
        return self.membership.required_majorities()

    def move_progress(self) -> MoveProgress:
        move = self.context.map.move
        is_joining = move is not None and self.node in move.joining
        # A new member's first configuration arrives at the end of its snapshot, whose size is not known in advance.
        synced = not is_joining or self.machine.configuration is not None
        copied_keys = self.follower.copied_keys if is_joining else 0
        return MoveProgress(self.membership.durable_epoch, synced, copied_keys, float(synced), purging=False)

    def _on_propose_map(self, sender: int, message: Any) -> None:
        if self.leader is not None:
            self.membership.propose(ClusterMap.decode(message.map))

    def _on_chosen_map(self, sender: int, message: Any) -> None:
        self.membership.learn(ClusterMap.decode(message.map))

    def _on_peers_changed(self) -> None:
        self.purge.peers_changed()
        if self.leader is not None:
            self.leader.peers_changed()

    # Roles.

    def _on_role_changed(self) -> None:
        """Handle a change of role, term or leader."""
        election = self.election
        if self.leader is not None and (election.role != LEADER or election.term != self.leader.term):
            for name, count in self.leader.counters.items():
                self._past[name] = self._past.get(name, 0) + count
            self.leader = None
            self._scanning = None
            self._counters["preemptions"] += 1
        if election.leader:
            self.context.note("leader found", leader=election.leader, term=election.term)
        elif self.context.leader:
            self.context.note("leader lost", leader=self.context.leader)
        self.context.leader = election.leader
        self.follower.leader_changed()
        self.membership.leader_changed()
        self.origin.leader_changed()
        if election.role == LEADER:
            self._counters["terms_led"] += 1
            self.journal.full_s = 0.0
            self.leader = Leader(
                self.context,
                self.log,
                self.machine,
                self.origin,
                election.term,
                self._value_bytes_max,
                self._lease_reads,
            )

    def peer_up(self, peer: int, incarnation: int, now: float) -> None:
        self.context.advance(now)
        if self._incarnations.get(peer) != incarnation:
            # Messages queued for the previous incarnation must not reach the new one (B9). In particular, a vote was
            # granted for a log and term that the new incarnation may have lost.
            self._incarnations[peer] = incarnation
            self.election.peer_restarted(peer)
            self.follower.peer_restarted(peer)
            self.context.sends.pop(peer, None)
        self.context.peer_up(peer)
        self.membership.announce(peer, self.election.term)
        if self.leader is not None:
            self.leader.peer_up(peer)
        elif peer == self.election.leader:
            self.origin.leader_changed()

    def peer_lost(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.context.peer_lost(peer)
        self._on_peers_changed()
        if peer == self.election.leader:
            self.election.leader_lost()

    # Durability, recovery and checkpoints.

    def wall(self, milliseconds: int) -> None:
        # Peers would reject an entry with a negative timestamp.
        self.context.wall_ms = max(0, milliseconds)

    def set_output_backlog(self, value_bytes: int) -> None:
        self.context.output_backlog_bytes = value_bytes

    def committed(self, sequence: int, now: float) -> None:
        self.context.advance(now)
        self.journal.committed(sequence)
        self.follower.committed(sequence)
        self.election.committed(sequence)
        self.membership.committed(sequence)

    def recover(self, journal: Sequence[Message]) -> list[bytes]:
        if missing := self.recovery.replay_row(journal):
            return missing
        self.journal.durable_index = self.log.last_index
        self.log.compact(self._log_bytes, self.machine.applied)
        self.cleanup.schedule()
        self.records.evict()
        return []

    def begin_checkpoint(self, sequence: int) -> int:
        return self.checkpointer.begin(self.recovery.recovered_index)

    @property
    def may_trim(self) -> bool:
        return self.checkpointer.may_trim

    def order_checkpoint(self) -> bool:
        return self.records.order_checkpoint()

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        return self.checkpointer.next_slice(limit, bytes_max)

    def flushed(self, keys: Sequence[bytes]) -> None:
        self.checkpointer.flushed(keys)

    @property
    def wants_checkpoint(self) -> bool:
        return self.records.wants_checkpoint or self.purge.wants_checkpoint

    @property
    def is_under_memory_pressure(self) -> bool:
        return self.records.is_under_memory_pressure

    # Storage reads.

    @property
    def cache(self) -> RecordCache[Any]:
        return self.records

    @property
    def key_filter(self) -> StoredKeys:
        return self.records.stored

    @property
    def scan_budget(self) -> ScanBudget:
        return self.context.scan_budget

    def keys_to_load(
        self, received: Sequence[tuple[int, Sequence[Message]]], operations: Sequence[Operation]
    ) -> list[bytes]:
        """Return no keys. Records load while an entry is replicated or a read is confirmed, which splits no batch."""
        return []

    def keys_to_warm(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key for key in keys if key not in self.records.resident and not self.loads.is_loading(key)]

    def loaded(self, records: Mapping[bytes, bytes | None], now: float) -> None:
        self.context.advance(now)
        for key, blob in records.items():
            if key == BASE_KEY:
                self.recovery.restore_base(blob)
                continue
            if self.loads.admit(key, blob):
                self.origin.loaded(key)
        self.purge.loaded(records)
        self.applier.records_loaded()

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], after: bytes | None, now: float) -> None:
        self.context.advance(now)
        if number:
            self.pages.scanned(number, records, after)
            return
        self._scan_in_flight = False
        if self._scanning is not None:
            self._scanning.scanned(records, after)
            self._scanning = None

    # Timers, leadership transfer and effects.

    def tick(self, now: float) -> None:
        context = self.context
        context.advance(now)
        self._ticked_at = now
        hangs = self.journal.hangs
        self.election.may_campaign = not self._retiring and not hangs
        leader = self.leader
        if leader is not None:
            if not leader.tick():
                self._counters["stepped_down"] += 1
                self.election.become_follower(self.election.term, 0)
            elif (hangs or self.journal.full_s >= context.timing.disk_timeout_s) and not leader.target:
                # Followers' disks can still form a quorum, but any operation that needs a load here would stall.
                self.journal.full_s = 0.0
                self._hand_over()
        self.election.tick()
        self.origin.tick()
        self.scanner.tick()
        self.pages.tick(now)
        self.cleanup.tick(now, is_leader=leader is not None)

    @property
    def caught_up(self) -> bool:
        # The leader has every committed entry, and this log matches the leader's up to an entry of the current term.
        log, election = self.log, self.election
        return (
            0 < election.term == log.term_at(log.committed)
            and log.committed <= self.journal.durable_index
            and election.is_durable
        )

    def joined(self, now: float) -> None:
        self.context.advance(now)
        self.election.joining = False

    def use_features(self, enabled: Collection[str]) -> None:
        """Do nothing: no feature changes this engine's messages."""

    def _hand_over(self) -> None:
        assert self.leader is not None
        target = self.leader.best_follower()
        if target:
            self.leader.transfer(target)

    def retire(self, now: float) -> None:
        self.context.advance(now)
        self._retiring = True
        self.election.may_campaign = False
        if self.leader is not None and not self.leader.target:
            self._hand_over()

    @property
    def retired(self) -> bool:
        return self._retiring and (self.leader is None or not self.leader.target)

    @property
    def incarnations_used(self) -> float:
        return 0.0  # Batches carry their incarnation in a separate field.

    @property
    def leader_hint(self) -> int:
        return self.election.leader

    def command(self, name: str, argument: Any, now: float) -> str:
        self.context.advance(now)
        if name != "raft-transfer":
            return f"unknown command {name!r}; Raft mode supports raft-transfer with a target node id"
        if argument == self.node and self.leader is not None:
            return ""
        if self.leader is None:
            leads = f"node {self.election.leader} does" if self.election.leader else "no leader is currently known"
            return f"node {self.node} does not lead; {leads}"
        if type(argument) is not int or argument not in self.context.peers:
            return f"the target must be one of the nodes {', '.join(map(str, self.context.peers))}, not {argument!r}"
        if argument not in self.context.voters.new:
            return f"node {argument} is joining or leaving the cluster and cannot lead"
        if argument not in self.context.up:
            return f"node {argument} cannot be reached from the leader"
        self.leader.transfer(argument)
        return ""

    def deadline(self) -> float | None:
        context = self.context
        if self.applier.has_backlog or self.origin.has_internal_work or self.pages.has_work:
            return context.now
        # Called on every iteration, so avoid allocating a list for min().
        soonest = self._ticked_at + context.timing.heartbeat_s
        if (wanted := self.election.deadline()) < soonest:
            soonest = wanted
        if self.origin.earliest < soonest:
            soonest = self.origin.earliest
        return soonest if soonest > context.now else max(context.now, 0.0)

    def take_effects(self) -> Effects[Message]:
        context = self.context
        effects = self._effects
        leader = self.leader
        self.origin.has_internal_work = False
        if leader is not None:
            leader.durable = self.journal.durable_index
            if leader.commit():
                self.membership.refresh()
        before = self.machine.applied_operations
        if self.machine.applied < self.log.committed:
            self.applier.apply()
        if leader is not None:
            self._lead(leader)
        else:
            self.follower.end_iteration()
        self.origin.answer_reads()
        if self.pages.has_work:
            self.pages.advance()
        if context.internal_reads:
            context.deliver_internal_results()
            self.cleanup.scheduler.tick()
        if self.machine.expiring or self.machine.absent:
            self.cleanup.schedule()
        self.membership.end_iteration(self.election.term)
        self._effects = Effects()
        context.end_iteration(effects)
        effects.events, context.events = context.events, ()
        self.loads.end_iteration(effects)
        self.journal.end_iteration(self.election.take_state(self.journal.sequence), effects)
        if self.log.bytes > self._log_bytes * 5 // 4:
            self._compact()
        if (self.records.bytes > self.records.cache_bytes or self.records.negative_entries > NEGATIVE_MAX) and (
            not self.applier.is_stalled or self.machine.applied_operations > before
        ):
            # Eviction is skipped while an entry is stalled, because it may need the records just loaded.
            self.records.evict()
        if self.records.bytes > self.records.cache_bytes or self.journal.is_full:
            self.journal.set_full(self.records.exceeds(context.capacity.excess_bytes))
        return effects

    def _compact(self) -> None:
        # Retain the entries after a snapshot in progress. Otherwise, under steady load, the follower would need one
        # snapshot after another.
        held = self.machine.applied
        if self.leader is not None and self.log.bytes <= self._log_bytes * LOG_HELD:
            held = min(held, self.leader.compaction_limit())
        self.log.compact(self._log_bytes, held)

    def _lead(self, leader: Leader) -> None:
        if not self.context.is_member and not leader.target:
            self._hand_over()
        self.origin.request(self._read_here)
        leader.begin_round()
        is_behind = self.log.is_behind(self.machine.applied, self.context.capacity.unapplied_bytes)
        if not is_behind and self.journal.takes_entries(open_term=self.log.last_index < leader.first):
            for message in leader.propose(self.membership.next_configuration(leader)):
                self.journal.append(message, message.previous_index + 1)
                self.loads.prefetch(message.entries)
                self.membership.refresh()
        scan = leader.replicate(may_scan=not self._scan_in_flight)
        if scan is not None:
            self._scan_in_flight = True
            self._scanning, wanted = scan
            self._effects.scans.append(wanted)

    def _read_here(self, number: int) -> None:
        assert self.leader is not None
        self.leader.read(self.node, number)

    def health(self) -> EngineHealth:
        return EngineHealth(
            operations_in_flight=self.context.in_flight,
            cached_bytes=self.records.bytes,
            refused_values=self.context.refused_values,
            disk_hangs=(self.journal.is_backlogged and not self.journal.is_full) or self.journal.hangs,
            disk_behind=self.journal.is_full,
            tombstones=self.cleanup.tombstone_count,
        )

    def status(self) -> dict[str, Any]:
        health = self.health()
        election = self.election
        led = self.leader.counters if self.leader is not None else {}
        return {
            "engine": {
                **self._counters,
                **self.applier.counters,
                **self.follower.counters,
                "overloaded": self.context.overloaded,
                "refused_values": self.context.refused_values,
                **election.counters,
                **self.origin.counters,
                **self.scanner.counters,
                **self.cleanup.counters,
                **self.purge.counters,
                **{name: self._past.get(name, 0) + led.get(name, 0) for name in {**self._past, **led}},
                "truncations": self.log.truncations,
                "disk_hangs": health.disk_hangs,
                "disk_behind": health.disk_behind,
            },
            "raft": {
                "role": election.role,
                "term": election.term,
                "leader": election.leader,
                "election_timeout_s": self.context.timing.election_s,
                "commit_index": self.log.committed,
                "applied_index": self.machine.applied,
                "durable_index": self.journal.durable_index,
                "last_index": self.log.last_index,
                "first_index": self.log.base_index + 1,
                "log_bytes": self.log.bytes,
                "terms_ignored": self._terms_ignored,
                "followers": self.leader.status() if self.leader is not None else {},
            },
            "operations_in_flight": self.context.in_flight,
            "cached_system_keys": self.records.system_count,
            "cached_keys": len(self.records.resident) - self.records.negative_entries,
            "cached_bytes": self.records.bytes,
            "dirty_keys": len(self.records.dirty),
            "evictions": self.records.evictions,
            "loads": self.records.loads,
        }
