"""The log engine: one node's election, log, state machine and clients behind the contract of `core.engine`.

(S1) to (S5) are the five properties of the paper, figure 3.2 of the dissertation: election safety (`election`), leader
append-only (`leader`), log matching (`follower`, `log`), leader completeness (`election`, `leader`), state machine
safety. What is durable when, `journal` knows.
"""

import random
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgpack

from paxoskv.core.engine import Effects, EngineHealth, Scan
from paxoskv.core.limits import SLICE_BYTES, Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.scan import LocalPages, ScanOperation
from paxoskv.raft import entry as entries
from paxoskv.raft import messages, records
from paxoskv.raft.context import Context, Flow, Timing
from paxoskv.raft.election import LEADER, Election
from paxoskv.raft.follower import Follower
from paxoskv.raft.journal import Journal
from paxoskv.raft.leader import Leader
from paxoskv.raft.loads import Loads
from paxoskv.raft.log import Log
from paxoskv.raft.machine import Base, StateMachine
from paxoskv.raft.messages import Message
from paxoskv.raft.origin import Origin
from paxoskv.raft.purge import Purge
from paxoskv.raft.records import Records
from paxoskv.raft.scanner import Scanner
from paxoskv.raft.snapshot import Sender
from paxoskv.records.cache import BLANK_MAX
from paxoskv.records.expiry import ExpiryScheduler
from paxoskv.records.sweep import Findings, Sweep

# Entries that are applied are kept in memory for followers that lag; who lags more gets a snapshot of what has changed.
LOG_BYTES_MAX: Final = 32 * 1024 * 1024
# For a follower whose snapshot is under way as much more is kept as it needs after that, up to so many times as much.
LOG_HELD: Final = 4
# Operations applied in one turn; a longer backlog takes several, so that heartbeats get through.
_APPLY_MAX: Final = 20_000
# Terms grow by one at a time. A single peer that claims to be so far ahead is wrong, and following it there could leave
# nobody a term to be elected in.
TERMS_AHEAD_MAX: Final = 2**32
# Votes decide by themselves whether a later term is taken over. What a node has stored is true in any term, and is no
# reason to depose a leader whom that node does not hear.
_OF_ANY_TERM: Final = (messages.VoteRequest, messages.Vote, messages.Checkpointed)
BASE_KEY: Final = b""
"""Where storage keeps the base; no client's key is empty."""


class RaftEngine:
    """One replica of a log cluster. See `core.engine.Engine` for what each method owes and is owed."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        nodes: tuple[int, ...],
        rng: random.Random,
        *,
        timing: Timing | None = None,
        flow: Flow | None = None,
        cache_bytes: int = 256 * 1024 * 1024,
        value_bytes_max: int = 1024 * 1024,
        capacity: Capacity | None = None,
        lease_reads: bool = False,
        log_bytes: int = LOG_BYTES_MAX,
        stored: int | None = None,
        sweeps: bool = False,
        joining: bool = False,
    ) -> None:
        """`stored`: how many records storage has; with 0, none need be asked for. `log_bytes`: what is kept in
        memory of the log beyond what is needed. `sweeps`: what has expired is made absent though nobody reads it, and
        what is absent is forgotten. `joining`: `joined` was not called yet in any incarnation."""
        self.node = node
        self.context = Context(node, nodes, rng, timing or Timing(), flow or Flow(), capacity or Capacity())
        self.log = Log()
        self.records = Records(cache_bytes, stored)
        self.machine = StateMachine(node, incarnation, self.records)
        self.journal = Journal(self.context)
        self.loads = Loads(self.records)
        self.origin = Origin(self.context, self.machine, incarnation, self.loads.load_one)
        self.election = Election(self.context, self.log, self._on_role_changed)
        self.election.bound = lease_reads
        self.election.joining = joining
        self.follower = Follower(
            self.context, self.log, self.machine, self.election, self.journal, self.loads, self.origin
        )
        self.leader: Leader | None = None
        self.pages = LocalPages(self.records, self._ask)
        self.scanner = Scanner(self.context, self.records, self.pages, self._get)
        self.reaper = ExpiryScheduler(self.context, self.records, self._expiry_of, self._get)
        self.sweep = Sweep(self.pages, self._look) if sweeps else None
        self.purge = Purge(self.context, self.machine, self.pages, self.loads.load)
        self.origin.on_scan = self.scanner.take
        self._incarnations: dict[int, int] = {}
        """Of the peers, as far as they are known."""
        self._value_bytes_max = value_bytes_max
        self._lease_reads = lease_reads
        self._log_bytes = log_bytes
        self._effects: Effects[Message] = Effects()
        self._base_wanted = stored != 0
        """Storage has a base that was not read yet."""
        self._base_blob: bytes | None = None
        """What the present checkpoint ends with,"""
        self._base_index = 0
        """and the index in it."""
        self.may_trim = True
        self._recovered = 0
        """The journal said at the start that the log is committed up to there."""
        self._replayed = 0
        """How many messages of the row that `recover` was given are in the log already."""
        self._scanning: Sender | None = None
        self._scan_out = False
        self._stalled_at = 0
        """The entry that waited for records when the last one was to be applied, 0 since some have come."""
        self._more_to_apply = False
        self._retiring = False
        self._ahead: set[int] = set()
        """Peers that have claimed a term far ahead of this node's."""
        self._terms_ignored = 0
        """Messages that did."""
        self._ticked_at = float("-inf")
        self._counters = dict.fromkeys(("operations", "terms_led", "preemptions", "stepped_down", "load_stalls"), 0)
        self._past: dict[str, int] = {}
        """Counters of former terms as leader."""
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
        }

    # What clients ask.

    def submit(self, operations_: Sequence[Operation], now: float) -> None:
        self.context.advance(now)
        self._counters["operations"] += len(operations_)
        submit = self.origin.submit
        for operation in self.context.admit_all(operations_):
            submit(operation)

    def scan(self, operation: ScanOperation, now: float) -> None:
        self.submit([operation], now)

    def _get(self, operation: Operation) -> None:
        """A get of this engine's own, whose answer stays here."""
        self.context.begin_internal_read()
        self.origin.submit(operation)
        self.origin.settling = True

    def _expiry_of(self, key: bytes) -> int | None:
        if self.leader is None:
            return 0
        record = self.records.resident.get(key)
        return None if record is None else record.expires_at

    def _look(self, keys: list[bytes], blobs: dict[bytes, bytes]) -> Findings:
        """See to a page of the sweep."""
        expired = 0
        expiring = False
        for key in keys:
            expires_at = self._expiry_of(key)
            if expires_at is None and key in blobs:
                expires_at = records.parse(blobs[key])[2]
            if expires_at:
                expiring = True
                expired += self.reaper.found(key, expires_at)
        return Findings(expired, expiring)

    def _note_mortal(self) -> None:
        """What expires is the leader's to see to, and tombstones are everybody's."""
        machine = self.machine
        if self.sweep is not None:
            self.purge.remember(machine.absent)
            if self.leader is not None:
                for record in machine.expiring:
                    self.reaper.written(record.key, record.expires_at)
        machine.expiring, machine.absent = [], []

    def _ask(self, scan: Scan) -> None:
        self._effects.scans.append(scan)

    # What peers say.

    def receive(self, sender: int, messages_: Sequence[Message], now: float) -> None:
        self.context.advance(now)
        election = self.election
        for message in messages_:
            kind = type(message)
            if message.term > election.term + TERMS_AHEAD_MAX and not self._are_far_ahead(sender):
                self._terms_ignored += 1
                continue
            if message.term > election.term and kind not in _OF_ANY_TERM:
                election.follow(message.term, 0)
            self._handlers[kind](sender, message)

    def record_peer_activity(self, peer: int, now: float) -> None:
        # On a slow link one entry can take longer than an election time-out, and heartbeats come after it.
        self.context.advance(now)
        if self.leader is not None:
            self.leader.heard(peer)
        elif peer == self.election.leader:
            self.election.heard(peer)
            self.purge.tell(peer, self.election.term)  # Something that says no more than that this node listens.

    def _on_checkpointed(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term:
            self.leader.heard(sender)
        self.purge.on_checkpointed(sender, message)

    def _are_far_ahead(self, sender: int) -> bool:
        """Whether to believe a peer that claims a term far ahead: where there are several, when another one does, too.

        Or a node that did not follow a lie just short of the bound would be alone for ever with those who did.
        """
        self._ahead.add(sender)
        if len(self._ahead) < min(2, len(self.context.peers)):
            return False
        self._ahead.clear()
        return True

    def _on_appended(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term:
            self.leader.on_appended(sender, message)

    def _on_rejected(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term:
            self.leader.on_rejected(sender, message)

    def _on_campaign(self, sender: int, message: Any) -> None:
        if not self.journal.is_full:
            self.election.on_campaign(sender, message)

    def _on_forward(self, sender: int, message: Any) -> None:
        if self.leader is None:
            self.context.send(sender, messages.Expected(self.election.term, 0))
        elif message.term == self.election.term:
            self.leader.heard(sender)
            self.leader.on_forward(sender, message)

    def _on_read_request(self, sender: int, message: Any) -> None:
        if self.leader is None:
            self.context.send(sender, messages.ReadIndex(self.election.term, message.number, -1))
        elif message.term == self.election.term:
            self.leader.heard(sender)
            self.leader.read(sender, message.number)

    def _ignore(self, sender: int, message: Any) -> None:
        """A message for journals, which no peer of ours sends."""

    def _on_stored(self, sender: int, message: Any) -> None:
        if self.leader is not None and message.term == self.election.term:
            self.leader.on_stored(sender, message)

    # Roles.

    def _on_role_changed(self) -> None:
        """Another role, term or leader."""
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
            # What waits here for its former incarnation must not reach the new one (B9): a vote above all, which that
            # one asked for with a log, and in a term, of which this one may know nothing.
            self._incarnations[peer] = incarnation
            self.election.peer_restarted(peer)
            self.follower.peer_restarted(peer)
            self.context.sends.pop(peer, None)
        self.context.peer_up(peer)
        if self.leader is not None:
            self.leader.peer_up(peer)
        elif peer == self.election.leader:
            self.origin.leader_changed()

    def peer_lost(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.context.peer_lost(peer)
        if peer == self.election.leader:
            self.election.leader_lost()

    # The disk.

    def wall(self, milliseconds: int) -> None:
        # A clock before 1970 says nothing, and is no reason to write what no node would decode.
        self.context.wall_ms = max(0, milliseconds)

    def set_output_backlog(self, value_bytes: int) -> None:
        self.context.output_backlog_bytes = value_bytes

    def committed(self, sequence: int, now: float) -> None:
        self.context.advance(now)
        self.journal.committed(sequence)
        self.follower.committed(sequence)
        self.election.committed(sequence)

    def recover(self, journal: Sequence[Message]) -> list[bytes]:
        if self._base_wanted:
            return [BASE_KEY]
        while self._replayed < len(journal):
            message = journal[self._replayed]
            if isinstance(message, messages.Install) and message.base.index > self.machine.applied:
                # It brought what had changed since an index up to which this node had applied the log. That all of that
                # was committed, it may have known from a message that is in no row.
                self.log.committed = max(self.log.committed, message.since)
                if missing := self._apply_recovered(message.since):
                    return missing
            self._replay(message)
            self._replayed += 1
        if missing := self._apply_recovered(0):
            return missing
        self._replayed = 0
        self._recovered = self.log.committed
        self.journal.durable_index = self.log.last_index
        self.log.compact(self._log_bytes, self.machine.applied)
        self._note_mortal()
        self.records.evict()
        return []

    def _apply_recovered(self, least: int) -> list[bytes]:
        """Apply what is known to be committed, or answer the keys whose records that takes.

        Beyond the index `least` only until memory is full: there are no checkpoints yet, and the rest waits for them.
        """
        machine, capacity = self.machine, self.context.capacity
        while machine.applied < self.log.committed:
            if machine.applied >= least and self.records.exceeds(capacity.excess_bytes):
                break
            machine.bytes_left = capacity.backlog_bytes
            index = machine.applied + 1
            entry = self.log.at(index)
            before = machine.applied_operations
            if machine.apply(index, entry) is None:
                if machine.applied_operations > before:
                    # Else what has come would go again, before the first that is needed is here.
                    self.records.evict()
                if machine.bytes_left < 0:
                    continue
                return machine.lacks(entry)
            self.log.applied(index)
        return []

    def _replay(self, message: Message) -> None:
        log = self.log
        if isinstance(message, messages.Append):
            # A row may be older than the base, and say what later rows take back.
            if log.fits(message.previous_index, message.previous_term, message.entries):
                log.merge(message.previous_index, message.entries)
                verified = message.previous_index + len(message.entries)
                log.committed = max(log.committed, min(message.committed, verified))
        elif isinstance(message, messages.HardState):
            self.election.restore(message)
        elif isinstance(message, messages.Chunk):
            # A row may be older than the base, which has all that it brings. What made a key of it absent since may be
            # purged, and would not stand in its way.
            if message.index >= self.machine.applied + self.machine.is_amid:
                self.follower.take_records(message)
        else:
            assert isinstance(message, messages.Install)
            if message.base.index > self.machine.applied:
                self.follower.install(message.base)

    def _restore_base(self, blob: bytes | None) -> None:
        """What the last checkpoint ended with, None if there was none."""
        self._base_wanted = False
        if blob is None:
            return
        index, term, sessions, voted_term, vote, tail = entries.unpack(blob)
        self.purge.base = index
        self.follower.install(Base(index, term, sessions))
        self.election.restore(messages.HardState(voted_term, vote))
        for encoded in tail:
            self.log.append(entries.decode_entry(encoded))

    def begin_checkpoint(self, sequence: int) -> int:
        self.purge.checkpoint_begins()
        # What a start had no room to apply can be all of a long journal, which each base would have to take along. It
        # stays where it is; these records make room for more of it.
        self.may_trim = (
            self.machine.applied >= self._recovered or self.log.unapplied_bytes <= self.context.capacity.unapplied_bytes
        )
        if not self.may_trim:
            return self.records.begin_checkpoint()
        # The journal's rows so far may be forgotten after this, so the base tells what they told besides records: term
        # and vote, and the entries that are not applied.
        base = self.machine.base()
        tail = [entry.encoded for entry in self.log.after(base.index, sys.maxsize)]
        self._base_blob = msgpack.packb(
            (base.index, base.term, base.sessions, self.election.term, self.election.vote, tail)
        )
        self._base_index = base.index
        return self.records.begin_checkpoint() + 1

    def order_checkpoint(self) -> bool:
        return self.records.order_checkpoint()

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        blobs = self.records.checkpoint_slice(limit, bytes_max)
        if not blobs and self._base_blob is not None:
            # Last, because it says that all the others are there (M1).
            blobs = [(BASE_KEY, self._base_blob)]
            self._base_blob = None
        return blobs

    def folded(self, keys: Sequence[bytes]) -> None:
        self.records.folded(keys)
        self.journal.folded()
        if BASE_KEY in keys:
            self.purge.base = self._base_index

    @property
    def wants_checkpoint(self) -> bool:
        return self.records.wants_checkpoint or self.purge.wants_checkpoint

    @property
    def is_under_memory_pressure(self) -> bool:
        return self.records.is_under_memory_pressure

    # Records that are not in memory.

    @property
    def wants_keys(self) -> bool:
        return self.records.stored.wants_list

    def stored(self, keys: Iterable[bytes], is_all: bool) -> None:
        self.records.stored.listed(keys, is_all)

    def loaded(self, records: Mapping[bytes, bytes | None], now: float) -> None:
        self.context.advance(now)
        for key, blob in records.items():
            if key == BASE_KEY:
                self._restore_base(blob)
                continue
            if self.loads.admit(key, blob):
                self.origin.loaded(key)
        self.purge.loaded(records)
        self._stalled_at = 0

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], after: bytes | None, now: float) -> None:
        self.context.advance(now)
        if number:
            self.pages.scanned(number, records, after)
            return
        self._scan_out = False
        if self._scanning is not None:
            self._scanning.scanned(records, after)
            self._scanning = None

    def _apply(self) -> None:
        """Apply what is committed, as far as one turn goes, the records are there, and memory has room."""
        machine = self.machine
        log = self.log
        self._more_to_apply = False
        enough = machine.applied_operations + _APPLY_MAX
        capacity = self.context.capacity
        # Much later than entries are refused, since reads wait for those that were taken.
        if self.journal.is_full and self.records.exceeds(2 * capacity.excess_bytes):
            return
        machine.bytes_left = capacity.backlog_bytes
        while machine.applied < log.committed:
            if machine.applied_operations >= enough:
                self._more_to_apply = True
                return
            index = machine.applied + 1
            found = machine.apply(index, log.at(index))
            if found is None and machine.bytes_left < 0:
                self._more_to_apply = True
                return
            if found is None:
                if self._stalled_at != index:
                    self._counters["load_stalls"] += 1
                self._stalled_at = index
                self.loads.load(machine.lacks(log.at(index))[: self.loads.ahead_max])
                return
            for number, results in found:
                self.origin.applied(number, results)
            log.applied(index)

    # Time, and the end of a turn.

    def tick(self, now: float) -> None:
        context = self.context
        context.advance(now)
        self._ticked_at = now
        hangs = self.journal.hangs
        self.election.may_stand = not self._retiring and not hangs
        leader = self.leader
        if leader is not None:
            if not leader.tick():
                self._counters["stepped_down"] += 1
                self.election.follow(self.election.term, 0)
            elif (hangs or self.journal.full_s >= context.timing.disk_patience_s) and not leader.target:
                # Others' disks may do, for as long as memory lasts; but whatever this node has to load, nobody gets.
                self.journal.full_s = 0.0
                self._hand_over()
        self.election.tick()
        self.origin.tick()
        self.scanner.tick()
        self.pages.tick(now)
        if self.sweep is not None:
            self.reaper.tick()
            if leader is not None:
                self.sweep.tick(now, self.machine.expiry_seen, self.reaper.is_behind)
            self.purge.tick(self.election.term)

    @property
    def caught_up(self) -> bool:
        # Who leads now was elected by nodes that had all of it; and the log is that one's up to an entry of its own.
        log, election = self.log, self.election
        return (
            0 < election.term == log.term_at(log.committed)
            and log.committed <= self.journal.durable_index
            and election.is_durable
        )

    def joined(self, founding: bool, now: float) -> None:
        self.context.advance(now)
        self.election.joining = False

    def _hand_over(self) -> None:
        assert self.leader is not None
        target = self.leader.best_follower()
        if target:
            self.leader.transfer(target)

    def retire(self, now: float) -> None:
        self.context.advance(now)
        self._retiring = True
        self.election.may_stand = False
        if self.leader is not None and not self.leader.target:
            self._hand_over()

    @property
    def retired(self) -> bool:
        return self._retiring and (self.leader is None or not self.leader.target)

    @property
    def incarnations_used(self) -> float:
        return 0.0  # A batch has its incarnation beside its number.

    @property
    def leader_hint(self) -> int:
        return self.election.leader

    def command(self, name: str, argument: Any, now: float) -> str:
        self.context.advance(now)
        if name != "raft-transfer":
            return f"unknown command {name!r}; there is raft-transfer, with the id of the node that shall lead"
        if argument == self.node and self.leader is not None:
            return ""
        if self.leader is None:
            leads = f"node {self.election.leader} does" if self.election.leader else "nobody is known to, just now"
            return f"node {self.node} does not lead; {leads}"
        if type(argument) is not int or argument not in self.context.peers:
            return f"leadership goes to one of the nodes {', '.join(map(str, self.context.peers))}, not {argument!r}"
        if argument not in self.context.up:
            return f"node {argument} cannot be reached from the leader"
        self.leader.transfer(argument)
        return ""

    def deadline(self) -> float | None:
        context = self.context
        if self._more_to_apply or self.origin.settling or self.pages.ready:
            return context.now
        # Every turn asks: no list of them, nor min() of it.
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
        self.origin.settling = False
        if leader is not None:
            leader.durable = self.journal.durable_index
            leader.commit()
        before = self.machine.applied_operations
        if self.machine.applied < self.log.committed:
            self._apply()
        if leader is not None:
            self._lead(leader)
        else:
            self.follower.follow()
        self.origin.answer_reads()
        if self.pages.ready:
            self.pages.advance()
        if context.inner:
            context.deliver_internal_results()
            self.reaper.tick()
        if self.machine.expiring or self.machine.absent:
            self._note_mortal()
        self._effects = Effects()
        context.end_iteration(effects)
        effects.events, context.events = context.events, ()
        self.loads.end_iteration(effects)
        self.journal.end_iteration(self.election.take_state(self.journal.sequence), effects)
        if self.log.bytes > self._log_bytes * 5 // 4:
            self._compact()
        if (self.records.bytes > self.records.cache_bytes or self.records.blank > BLANK_MAX) and (
            self._stalled_at != self.machine.applied + 1 or self.machine.applied_operations > before
        ):
            # Unless an entry waits for its next records, which may be among those that have come.
            self.records.evict()
        if self.records.bytes > self.records.cache_bytes or self.journal.is_full:
            self.journal.set_full(self.records.exceeds(context.capacity.excess_bytes))
        return effects

    def _compact(self) -> None:
        # Who gets a snapshot goes on with what follows it. If that were gone by then, it would need another one, and
        # under a constant load one more after that.
        held = self.machine.applied
        if self.leader is not None and self.log.bytes <= self._log_bytes * LOG_HELD:
            held = min(held, self.leader.held())
        self.log.compact(self._log_bytes, held)

    def _lead(self, leader: Leader) -> None:
        self.origin.request(self._read_here)
        leader.begin_round()
        is_behind = self.log.is_behind(self.machine.applied, self.context.capacity.unapplied_bytes)
        if not is_behind and self.journal.takes_entries(open_term=self.log.last_index < leader.first):
            for message in leader.propose():
                self.journal.append(message, message.previous_index + 1)
                self.loads.prefetch(message.entries)
        scan = leader.replicate(may_scan=not self._scan_out)
        if scan is not None:
            self._scan_out = True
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
            disk_hangs=(self.journal.is_muted and not self.journal.is_full) or self.journal.hangs,
            disk_behind=self.journal.is_full,
        )

    def status(self) -> dict[str, Any]:
        health = self.health()
        election = self.election
        led = self.leader.counters if self.leader is not None else {}
        return {
            "engine": {
                **self._counters,
                **self.follower.counters,
                "overloaded": self.context.overloaded,
                "refused_values": self.context.refused_values,
                **election.counters,
                **self.origin.counters,
                **self.scanner.counters,
                **(self.reaper.counters | self.sweep.counters if self.sweep is not None else {}),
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
            "own_records": int(self.purge.base > 0),
            "cached_keys": len(self.records.resident) - self.records.blank,
            "cached_bytes": self.records.bytes,
            "dirty_keys": len(self.records.dirty),
            "evictions": self.records.evictions,
            "loads": self.records.loads,
        }
