"""The leaderless engine: one node's acceptor, proposer, reader and repair behind the contract of `core.engine`."""

import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

from paxoskv.cluster.placement import Placement
from paxoskv.core import operations
from paxoskv.core.engine import Effects, EngineHealth, Scan
from paxoskv.core.limits import SLICE_BYTES, Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, LocalPages, ScanOperation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.admission.intake import Intake
from paxoskv.paxos.admission.pending_loads import PendingLoads, changes_bytes
from paxoskv.paxos.context import Context, Timing
from paxoskv.paxos.maintain.anti_entropy import AntiEntropy
from paxoskv.paxos.maintain.bootstrap import Bootstrap
from paxoskv.paxos.maintain.gc_scheduler import GcScheduler
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.maintain.orphan_promises import OrphanPromises
from paxoskv.paxos.maintain.tombstone_gc import TombstoneCollector
from paxoskv.paxos.messages import (
    Accepted,
    Copied,
    Copies,
    Evaluations,
    Fetched,
    Fetches,
    Forgets,
    Forgotten,
    Listening,
    Message,
    Missed,
    Page,
    Pages,
    Promised,
    Proposals,
    Reads,
    Refusal,
    Refused,
    Registers,
    RelayAnswers,
    Relays,
    Versions,
)
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.read.reader import Reader
from paxoskv.paxos.read.scanner import Scanner
from paxoskv.paxos.read.write_back import WriteBack
from paxoskv.paxos.records import Records
from paxoskv.records.cache import BLANK_MAX

_ANSWER_BYTES_MAX: Final = 512 * 1024
# Of the records that a replay needs, so many or more are asked for at a time, however small the journal's entries are.
_RECOVERED_AT_ONCE: Final = 512
_NEVER: Final = float("inf")
FLOOR_KEY: Final = b""
"""Where storage keeps the acceptor's floor; no client's key is empty."""
_FLOOR_BYTES: Final = 8
_RENEWAL_S_MAX: Final = 10.0


class PaxosEngine:
    """One replica of a leaderless cluster. See `core.engine.Engine` for what each method owes and is owed."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        placement: Placement,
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
        """`sweeps`: what has expired is made absent though nobody reads it, tombstones are forgotten, and what other
        replicas lack is found; the smaller `sweep_pace`, the more often.
        `stored`: how many records storage has; with 0, none need be asked for.
        `founding`: the cluster has the nodes that it began with. `joining`: `joined` was not called yet in any
        incarnation."""
        self.node = node
        capacity = capacity or Capacity()
        self.context = Context(node, incarnation, placement, rng, timing or Timing(), value_bytes_max, capacity)
        self.context.founding, self.context.joining = founding, joining
        self.records = Records(cache_bytes, stored)
        self.acceptor = Acceptor(self.records)
        self.parking = PendingLoads(self.acceptor, capacity, self._load)
        self.directed = WriteBack(self.context, self._vote)
        self.reader = Reader(self.context, self.acceptor, self.directed, self._settle, self._load)
        self.repair = HintedHandoff(self.context, self.acceptor, self.directed, self._load, self._renew)
        self.proposer = Proposer(self.context, self.records, self._vote, self._read, self.repair.add)
        self.pages = LocalPages(self.records, self._ask)
        self.scanner = Scanner(self.context, self.acceptor, self.pages, self._get)
        self.forgetting = TombstoneCollector(self.context, self.acceptor, self._forget, self._renew)
        self.joining = Bootstrap(
            self.context, self.acceptor, self.pages, self._load, self._journal, self._install_page, self._settle
        )
        self.unused_promises = OrphanPromises(self.context, self.records, self._load, self._take_promised, sweep_pace)
        self.reclaiming = (
            GcScheduler(
                self.context, self.acceptor, self.pages, self.forgetting, self.unused_promises, self._expire, sweep_pace
            )
            if sweeps
            else None
        )
        self.intake = Intake(self.context, self.records, self.reader, self.proposer, self._load)
        self.audit = AntiEntropy(self.context, self.scanner.read, self.repair, sweep_pace) if sweeps else None
        self._effects: Effects[Message] = Effects()
        self._held: deque[tuple[int, int, list[Message]]] = deque()
        """What waits for the disk: (turn, peer, messages), in the order of the turns."""
        self._backlog: deque[tuple[int, int, float]] = deque()
        """(turn, bytes, since when) of what is journaled and not on disk."""
        self._backlog_bytes = 0
        self._is_full = False
        """Memory, of what no checkpoint has written; as of the end of the last turn."""
        self._turn_bytes = 0
        """Of what this turn has journaled so far."""
        self._tick_at = _NEVER
        """The last answer of `deadline`, until there was a tick."""
        self._floor_wanted = stored != 0
        """Storage has not said yet which floor it has,"""
        self._floor_saved = 0
        """which is this,"""
        self._floor_due = 0
        """and will be this at the end of the checkpoint that is under way."""
        self._replayed = 0
        """How many of the journal's entries at hand `recover` is done with."""
        self._incarnations: dict[int, int] = {}
        self._handlers = {
            Proposals: self._on_proposals,
            Accepted: self._on_accepted,
            Promised: self._on_promised,
            Refused: self._on_refused,
            Reads: self._on_reads,
            Versions: self._on_versions,
            Fetches: self._on_fetches,
            Registers: self._on_registers,
            Relays: self._on_relays,
            RelayAnswers: self._on_relay_answers,
            Evaluations: self._on_evaluations,
            Pages: self._on_pages,
            Page: self._on_page,
            Forgets: self._on_forgets,
            Forgotten: self._on_forgotten,
            Copies: self._on_copies,
            Copied: self._on_copied,
            Missed: self._on_missed,
            Listening: self._on_listening,
        }
        self.counters = {"operations": 0, "ignored_while_disk_hangs": 0, "forgotten_tombstones": 0}

    # What clients ask.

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

    def _get(self, operation: Operation) -> None:
        """A get of this engine's own, whose answer stays here."""
        self.context.begin_internal_read()
        self.intake.read(operation)

    def _load(self, keys: Iterable[bytes]) -> None:
        loading = self.records.loading
        for key in keys:
            # A resident record is newer than storage. Asked for all the same, it could change, be written and leave
            # memory before the answer comes, and an older copy would take its place.
            # While the disk hangs they pile up. What is asked for beyond that is not read from here (`Intake.tick`).
            if key not in loading and key not in self.records.resident and len(loading) < self.context.capacity.loads:
                loading.add(key)
                self._effects.loads.append(key)

    def loaded(self, records: Mapping[bytes, bytes | None], now: float) -> None:
        self.context.advance(now)
        for key, blob in records.items():
            if key == FLOOR_KEY:
                self._floor_wanted = False
                if blob is not None:
                    self._floor_saved = int.from_bytes(blob, "big")
                    self.acceptor.restore_floor(self._floor_saved)
                continue
            self.records.loading.discard(key)
            self.intake.loaded(self.records.admit(key, blob))
        self.reader.loaded()
        self.repair.loaded()
        self.unused_promises.loaded(records)
        for waited in self.parking.loaded(records):
            if isinstance(waited.message, Reads):
                versions = tuple([waited.versions[key] for key in waited.message.keys])
                self.context.send(waited.sender, Versions(waited.message.number, versions, self.acceptor.floor))
            else:
                self._handlers[type(waited.message)](waited.sender, waited.message)

    @property
    def wants_keys(self) -> bool:
        return self.records.stored.wants_list

    def stored(self, keys: Iterable[bytes], is_all: bool) -> None:
        self.records.stored.listed(keys, is_all)

    def _expire(self, operation: Operation) -> None:
        """A get of this engine's own, of what has expired. Who holds the key need not ask what it is."""
        record = self.records.resident.get(operation.key)
        if record is not None and record.held:
            self.context.begin_internal_read()
            self.proposer.submit(operation, record)
        else:
            self._get(operation)

    def _renew(self, key: bytes, version: int, above: int = 0) -> None:
        """Propose what a key is again, so that it reaches replicas that lack it, and can no longer take it as it is.

        `above` the ballot that one has named: the others may choose a lower one before it can refuse that, too.
        """
        record = self.records.resident.get(key)
        # A chain that began before the record was read has not made it busy.
        if record is None or record.accepted != version or record.busy or key in self.proposer.chains:
            return
        record.held = False  # Another step of this ballot would be refused as well.
        self.context.begin_internal_read()
        self.context.background += 1
        self.proposer.open(key, record).round_seen = ballots.round_of(above)
        deadline = self.context.now + _RENEWAL_S_MAX
        self.proposer.submit(
            Operation(operations.GET, key, deadline=deadline, reply=InternalReply(self._renewed)), record
        )

    def _take_promised(self, key: bytes) -> None:
        # Without the own vote the promise would stay as it is, and be found again and again.
        if not self.muted:
            self._renew(key, 0)

    def _renewed(self, operation: Operation, result: Result) -> None:
        self.context.background -= 1

    def _ask(self, scan: Scan) -> None:
        self._effects.scans.append(scan)

    def scanned(self, number: int, records: Sequence[tuple[bytes, bytes]], after: bytes | None, now: float) -> None:
        self.context.advance(now)
        self.pages.scanned(number, records, after)

    def _settle(self, operation: Operation) -> None:
        self.proposer.submit(operation, self.records.get(operation.key))

    def _read(self, operation: Operation) -> None:
        self.reader.submit(operation, self.records.has((operation.key,)))

    # What peers say.

    def receive(self, sender: int, messages: Sequence[Message], now: float) -> None:
        self.context.advance(now)
        # Listening is no answer to anything, and comes before whatever else a frame has.
        if not messages or type(messages[-1]) is not Listening:
            self.context.heard[sender] = now
        handlers = self._handlers
        for message in messages:
            handlers[type(message)](sender, message)

    @property
    def muted(self) -> bool:
        """The disk is so far behind that this acceptor takes nothing more."""
        return self._is_full or self._backlog_bytes > self.context.capacity.backlog_bytes

    def _on_proposals(self, sender: int, message: Any) -> None:
        if self.muted:
            self.counters["ignored_while_disk_hangs"] += 1
            return
        if self.context.joining and not self.joining.has_promises_for(message.accept_keys):
            return
        # Nearly all messages have one kind of keys, and then nothing is copied.
        if self.parking.has(sender, message, message.accept_keys + message.prepare_keys):
            self._apply(sender, message)

    def _vote(self, message: Proposals) -> None:
        """The own acceptor's turn. Its answer counts when its own commit is done, no earlier (B10)."""
        self._on_proposals(self.node, message)

    def _apply(self, sender: int, message: Proposals) -> None:
        acceptor = self.acceptor
        answers: list[Message] = []
        wait = 0
        refusals: list[Refusal] = []
        if message.prepare_keys:
            self.proposer.witness.prepared(message.prepare_keys)
            accepted, registers, refusals, wait = acceptor.prepare(
                message.prepare_keys, message.prepare_ballots, message.prepare_known
            )
            if not self.context.joining:
                answers = _promised(message, accepted, registers, refusals, acceptor.floor)
        if message.accept_keys:
            refused, accept_wait = acceptor.accept(
                message.accept_keys, message.accept_versions, message.accept_registers, message.begins
            )
            # After the promises: an acknowledged batch that everybody has is forgotten.
            answers.append(Accepted(message.number, tuple(refused)))
            if accept_wait > wait:
                wait = accept_wait
            refusals += refused
        if wait == acceptor.sequence:
            self._journal(message)
        if wait <= acceptor.durable:
            self._deliver(sender, answers)
            return
        self._held.append((wait, sender, answers))
        if refusals:
            self._deliver(sender, [Refused(message.number, tuple(refusals))])

    def _journal(self, message: Proposals | Forgets | Copied) -> None:
        """What the acceptor did is to be on disk."""
        self._effects.journal.append(message)
        self._turn_bytes += changes_bytes(message)

    def _deliver(self, peer: int, messages: list[Message]) -> None:
        for message in messages:
            if peer == self.node:
                self._handlers[type(message)](peer, message)
            else:
                self.context.send(peer, message)

    def _on_accepted(self, sender: int, message: Any) -> None:
        if not self.proposer.on_accepted(sender, message):
            self.directed.on_accepted(sender, message)

    def _on_promised(self, sender: int, message: Any) -> None:
        self.proposer.on_promised(sender, message)

    def _on_refused(self, sender: int, message: Any) -> None:
        self.proposer.on_refused(message)

    def _on_reads(self, sender: int, message: Any) -> None:
        if not message.keys:
            # It only wants to know whether anybody is here.
            self.context.send(sender, Versions(message.number, (), 0))
        elif not self.context.joining and (versions := self.parking.read(sender, message)):
            self.context.send(sender, Versions(message.number, versions, self.acceptor.floor))

    def _on_versions(self, sender: int, message: Any) -> None:
        if not message.versions:
            self.context.on_empty_read(sender, message.number)
        self.reader.on_versions(sender, message)

    def _on_fetches(self, sender: int, message: Any) -> None:
        here = message.items
        if not self.records.complete:
            # Each key for itself: all of them may be more than fits into memory.
            here = [fetch for fetch in here if self.parking.has(sender, Fetches((fetch,)), (fetch.key,))]
        versions, registers = self.acceptor.read([fetch.key for fetch in here])
        items: list[Fetched] = []
        size = 0
        for fetch, version, register in zip(here, versions, registers, strict=True):
            items.append(Fetched(fetch.number, version, register))
            size += len(register)
            if size > _ANSWER_BYTES_MAX:
                self.context.send(sender, Registers(tuple(items)))
                items, size = [], 0
        if items:
            self.context.send(sender, Registers(tuple(items)))

    def _on_registers(self, sender: int, message: Any) -> None:
        self.reader.on_registers(sender, message)

    def _on_relays(self, sender: int, message: Any) -> None:
        self.proposer.on_relays(sender, message)

    def _on_relay_answers(self, sender: int, message: Any) -> None:
        self.proposer.on_relay_answers(sender, message)

    def _on_evaluations(self, sender: int, message: Any) -> None:
        self.proposer.witness.on_evaluations(message)

    def _on_missed(self, sender: int, message: Any) -> None:
        self.repair.add(sender, message.keys)

    def _forget(self, message: Forgets) -> None:
        self._on_forgets(self.node, message)

    def _on_forgets(self, sender: int, message: Any) -> None:
        if (
            self.muted
            or self.context.joining
            or not message.keys
            or not self.parking.has(sender, message, message.keys)
        ):
            return
        # Before anybody has such a floor: whoever begins a key from now on asks for it above that.
        self.context.note_floor(ballots.ballot_of(max(message.versions)))
        acceptor = self.acceptor
        if not message.sure:
            if self._backlog and self._backlog[0][2] + self.context.timing.patience_s_max < self.context.now:
                return  # What a disk that hangs is said to lack would be proposed again and again.
            self._deliver(sender, [Forgotten(message.number, tuple(acceptor.lacking(message.keys, message.versions)))])
            return
        dropped = acceptor.forget(message.keys, message.versions)
        # Without those that were dropped before, in a round whose end their home did not live to see.
        kept = set(acceptor.lacking(message.keys, message.versions)).difference(dropped)
        answer = Forgotten(message.number, tuple(sorted(kept)))
        if not dropped:
            self._deliver(sender, [answer])
            return
        keys, versions = [message.keys[i] for i in dropped], [message.versions[i] for i in dropped]
        self._journal(Forgets(message.number, True, tuple(keys), tuple(versions)))
        self.counters["forgotten_tombstones"] += len(keys)
        self._held.append((acceptor.sequence, sender, [answer]))

    def _on_forgotten(self, sender: int, message: Any) -> None:
        self.forgetting.on_forgotten(sender, message)

    def _on_pages(self, sender: int, message: Any) -> None:
        if not self.context.joining:
            self.scanner.on_pages(sender, message)

    def _on_page(self, sender: int, message: Any) -> None:
        if self.audit is None or not self.audit.on_page(sender, message):
            self.scanner.on_page(sender, message)

    def _on_copies(self, sender: int, message: Any) -> None:
        if not self.context.joining:
            self.joining.on_copies(sender, message)

    def _on_copied(self, sender: int, message: Any) -> None:
        if sender == self.node:
            self._install_page(message)  # It has waited for its records.
        elif self.context.joining:
            self.joining.on_copied(sender, message)

    def _install_page(self, page: Copied) -> None:
        if self.context.joining and not self.muted and self.parking.has(self.node, page, page.keys):
            self.joining.install(page)

    @property
    def caught_up(self) -> bool:
        return self.joining.caught_up

    def joined(self, founding: bool, now: float) -> None:
        self.context.advance(now)
        self.context.founding, self.context.joining = founding, False

    def record_peer_activity(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.context.busy_at[peer] = now
        self.context.send(peer, Listening())

    def _on_listening(self, sender: int, message: Any) -> None:
        self.context.busy_at[sender] = self.context.now

    def peer_up(self, peer: int, incarnation: int, now: float) -> None:
        self.context.advance(now)
        if self._incarnations.get(peer) != incarnation:
            # What waits here for its former incarnation must not reach the new one: it would take answers to its
            # predecessor's ballots and batches for answers to its own (B9).
            self._incarnations[peer] = incarnation
            self._held = deque(held for held in self._held if held[1] != peer)
            self.parking.peer_restarted(peer)
            self.context.sends.pop(peer, None)
            self.proposer.peer_restarted(peer)
            self.scanner.peer_restarted(peer)
        self.context.peer_up(peer)
        self.context.heard[peer] = now
        if self.audit is not None:
            self.audit.peer_up()
        self.joining.tick()
        self.proposer.peer_returned(peer)
        self.reader.peer_returned(peer)

    def peer_lost(self, peer: int, now: float) -> None:
        self.context.advance(now)
        self.context.peer_lost(peer)
        self.forgetting.peer_lost()
        self.proposer.peer_lost(peer)
        self.directed.peer_lost(peer)
        self.repair.peer_lost(peer)

    # The disk.

    def wall(self, milliseconds: int) -> None:
        # A clock before 1970 says nothing, and is no reason to write what no node would decode.
        self.context.wall_ms = milliseconds if milliseconds > 0 else 0

    def set_output_backlog(self, value_bytes: int) -> None:
        self.context.output_backlog_bytes = value_bytes

    def committed(self, sequence: int, now: float) -> None:
        self.context.advance(now)
        self.acceptor.committed(sequence)
        backlog = self._backlog
        while backlog and backlog[0][0] <= sequence:
            self._backlog_bytes -= backlog.popleft()[1]
        held = self._held
        while held and held[0][0] <= sequence:
            _, peer, messages = held.popleft()
            self._deliver(peer, messages)

    def recover(self, journal: Sequence[Message]) -> list[bytes]:
        if self._floor_wanted:
            return [FLOOR_KEY]
        while self._replayed < len(journal):
            if missing := self._missing_of(journal):
                return missing
            self._replay_next(journal)
            while self._replayed < len(journal) and not self.records.missing(_keys_of(journal[self._replayed])):
                self._replay_next(journal)
            # No sooner, or what was read ahead would leave before its turn.
            self.records.evict()
        self._replayed = 0
        self.context.note_floor(ballots.ballot_of(self.acceptor.floor))
        return []

    def _missing_of(self, journal: Sequence[Message]) -> list[bytes]:
        """Which records the next entry lacks; if it lacks any, also those of some that follow."""
        missing: dict[bytes, None] = {}
        for index in range(self._replayed, len(journal)):
            missing.update(dict.fromkeys(self.records.missing(_keys_of(journal[index]))))
            if not missing or len(missing) >= _RECOVERED_AT_ONCE:
                break
        return list(missing)

    def _replay_next(self, journal: Sequence[Message]) -> None:
        acceptor, message = self.acceptor, journal[self._replayed]
        if isinstance(message, Forgets):
            acceptor.forget_again(message.keys, message.versions)
        elif isinstance(message, Copied):
            acceptor.adopt(message.keys, message.promised, message.versions, message.registers)
            acceptor.raise_floor(message.floor)
        else:
            assert isinstance(message, Proposals)
            acceptor.prepare(message.prepare_keys, message.prepare_ballots, message.prepare_known)
            acceptor.accept(message.accept_keys, message.accept_versions, message.accept_registers, message.begins)
        self._replayed += 1
        # It is on disk: the past of the next turn.
        acceptor.end_iteration()
        acceptor.committed(acceptor.sequence - 1)

    def begin_checkpoint(self, sequence: int) -> int:
        # As of the journal's oldest row that stays: with a later one, replay would refuse what was acknowledged (B12).
        self._floor_due = self.acceptor.floor_at(max(sequence, self.acceptor.durable))
        self.forgetting.checkpoint_begins()
        return self.records.begin_checkpoint()

    @property
    def may_trim(self) -> bool:
        return True

    def order_checkpoint(self) -> bool:
        return self.records.order_checkpoint()

    def checkpoint_slice(self, limit: int, bytes_max: int = SLICE_BYTES) -> list[tuple[bytes, bytes | None]]:
        blobs = self.records.checkpoint_slice(limit, bytes_max)
        if not blobs and self._floor_due > self._floor_saved:
            # Last: what was refused below it, records have by now.
            self._floor_saved = self._floor_due
            return [(FLOOR_KEY, self._floor_due.to_bytes(_FLOOR_BYTES, "big"))]
        if self.acceptor.is_dropping():
            for index, (key, blob) in enumerate(blobs):
                saved = self.acceptor.saved(key, blob)
                if saved is not blob:
                    blobs[index] = (key, saved)
                    self.records.stored.saving((key,), 0)
                    self.records.mark_dirty(self.records.resident[key])
        return blobs

    def folded(self, keys: Sequence[bytes]) -> None:
        self.records.folded(keys)
        self.pages.tick(self.context.now)  # A node that only votes has no other reason to.

    @property
    def wants_checkpoint(self) -> bool:
        return self.records.wants_checkpoint or self.forgetting.wants_checkpoint

    @property
    def is_under_memory_pressure(self) -> bool:
        return self.records.is_under_memory_pressure

    # Time, and the end of a turn.

    def tick(self, now: float) -> None:
        self.context.advance(now)
        self._tick_at = self.context.wake_at = _NEVER
        self._tell_proposer()
        self.intake.tick()
        self.proposer.tick()
        self.reader.tick()
        self.repair.tick()
        self.directed.tick()
        self.forgetting.tick()
        self.joining.tick()
        self.scanner.tick()
        self.pages.tick(now)
        if self.reclaiming is not None:
            self.reclaiming.tick()
        if self.audit is not None:
            self.audit.tick()

    def retire(self, now: float) -> None:
        """Nobody depends on this node more than on any other."""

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
        # Every turn asks. What comes to be on its way after an answer can wait as long as that, so it is given again.
        context = self.context
        if self._tick_at > context.now + context.timing.tick_s:
            self._tick_at = self._next_tick()
        soonest = self._tick_at if self._tick_at < context.wake_at else context.wake_at
        return None if soonest == _NEVER else soonest

    def _next_tick(self) -> float:
        """When time-outs are to be looked at: soon, while anything is on its way."""
        soonest = max(self.reclaiming.deadline(), self.context.now) if self.reclaiming is not None else _NEVER
        if self.audit is not None:
            soonest = min(soonest, self.audit.deadline())
        if (
            self.proposer.waiting
            or self.intake.waiting
            or self.reader.waiting
            or self.repair.waiting
            or self.directed.waiting
            or self.scanner.waiting
            or self.forgetting.waiting
        ):
            soonest = min(soonest, self.context.now + self.context.timing.tick_s)
        return soonest

    def take_effects(self) -> Effects[Message]:
        context = self.context
        proposer = self.proposer
        intake = self.intake
        if intake.write_window.waiting or intake.read_window.waiting:
            intake.advance()
        # In most turns there is nothing of all this, and what each turn costs decides what few clients get.
        if (
            proposer.touched
            or proposer.solos.arrived
            or proposer.solos.promised
            or proposer.outboxes
            or context.turn_bytes
            or self.reader.pending
            or self.reader.fetch_items
            or self.directed.queues
            or context.inner
            or self.pages.ready
        ):
            self._settle_turn()
        if proposer.mail.items or proposer.mail.answers:
            proposer.mail.flush()
        effects = self._effects
        self._effects = Effects()
        context.end_iteration(effects)
        if effects.journal:
            acceptor = self.acceptor
            effects.sequence = acceptor.sequence
            self._backlog.append((acceptor.sequence, self._turn_bytes, context.now))
            self._backlog_bytes += self._turn_bytes
            self._turn_bytes = 0
            if acceptor.mortal and self.reclaiming is not None:
                self.reclaiming.accepted(acceptor.mortal)
            acceptor.end_iteration()
        if self.records.bytes > self.records.cache_bytes or self.records.blank > BLANK_MAX or self._is_full:
            self.records.evict()
            self._is_full = self.records.exceeds(context.capacity.excess_bytes)
        return effects

    def _tell_proposer(self) -> None:
        """How the own acceptor and its disk are."""
        self.proposer.voting = not self.muted
        initial = self.proposer.initial
        initial.journaling_since = self._backlog[0][2] if self._backlog else _NEVER
        initial.floor = self.acceptor.floor or self.context.floor_ballot

    def _settle_turn(self) -> None:
        """Have every part do what it left for the end of the turn."""
        context = self.context
        self._tell_proposer()
        if self.pages.ready:
            self.pages.advance()
            if self.pages.ready:
                context.wake_by(context.now)
        # A vote of the own acceptor, or its own copy, can answer a get at once, so that there may be some again.
        while True:
            if context.inner:
                context.deliver_internal_results()
            self.proposer.advance()
            if not (self.directed.queues or self.reader.busy or (context.inner and context.has_internal_results)):
                break
            self.directed.flush()
            self.reader.flush()
        self.proposer.end_iteration()

    def health(self) -> EngineHealth:
        return EngineHealth(
            operations_in_flight=self.context.in_flight,
            cached_bytes=self.records.bytes,
            refused_values=self.context.refused_values,
            disk_hangs=self.muted and not self._is_full,
            disk_behind=self._is_full,
        )

    def status(self) -> dict[str, Any]:
        health = self.health()
        return {
            "engine": {
                **self.counters,
                **self.parking.counters,
                "overloaded": self.context.overloaded,
                "refused_values": self.context.refused_values,
                **self.proposer.status(),
                **self.reader.status(),
                **self.repair.status(),
                **self.scanner.status(),
                **self.joining.counters,
                **(self.reclaiming.status() if self.reclaiming is not None else {}),
                **(self.audit.counters if self.audit is not None else {}),
                "disk_hangs": health.disk_hangs,
                "disk_behind": health.disk_behind,
            },
            "operations_in_flight": self.context.in_flight,
            "own_records": int(self._floor_saved > 0),
            "cached_keys": len(self.records.resident) - self.records.blank,
            "cached_bytes": self.records.bytes,
            "dirty_keys": len(self.records.dirty),
            "evictions": self.records.evictions,
            "loads": self.records.loads,
        }


def _keys_of(entry: Message) -> Sequence[bytes]:
    """Whose records it takes to replay an entry of the journal."""
    if isinstance(entry, Proposals):
        return entry.prepare_keys + entry.accept_keys
    assert isinstance(entry, Forgets | Copied)
    return entry.keys


def _promised(
    message: Proposals,
    accepted: list[int],
    registers: list[bytes | None],
    refusals: list[Refusal],
    floor: int,
) -> list[Message]:
    """The answer to a batch's Prepares, in parts that fit a frame each."""
    if not any(registers):
        return [Promised(message.number, 0, tuple(accepted), tuple(registers), tuple(refusals), floor)]
    bounds = [0]
    size = 0
    for index, register in enumerate(registers):
        if register is not None:
            size += len(register)
        if size > _ANSWER_BYTES_MAX and index > bounds[-1]:
            bounds.append(index)
            size = len(register or b"")
    # Each part names its own refusals, since a part can be all that arrives, and without its refusal a refused key's
    # entry looks like the promise of an acceptor that has nothing.
    refused = {refusal.key: refusal for refusal in refusals}
    return [
        Promised(
            message.number,
            start,
            tuple(accepted[start:end]),
            tuple(registers[start:end]),
            tuple([refused[key] for key in message.prepare_keys[start:end] if key in refused]) if refused else (),
            floor,
        )
        for start, end in pairwise([*bounds, len(registers)])
    ]
