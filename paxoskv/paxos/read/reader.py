"""Quorum reads: normally one round trip and no disk write (protocol.md section 4).

It implements the reference's `Proposer.read`, and adds batching and replies that carry versions, not values. It asks
only a quorum at first (`fastest_quorum`). If that reports the local version, the local register is the answer.
Otherwise `repair` fetches the highest version and writes it back to a quorum first. If that keeps failing, the read
goes through the proposer. So does the read of an expired value (`expiry`), and a read that `pins` an absent key.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from paxoskv.core import errors, guard, operations
from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.core.operations import Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.stamps import Stamp, StampedGet
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.ballot import is_bound
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.messages import StampedVersions, Versions
from paxoskv.paxos.read.batch import KEY_BYTES, KeyRead, PendingReads, ReadBatch
from paxoskv.paxos.read.expiry import ExpiredReads
from paxoskv.paxos.read.fastest_quorum import FastestQuorum
from paxoskv.paxos.read.pins import Pins
from paxoskv.paxos.read.repair import ReadRepair
from paxoskv.paxos.read.write_back import WriteBack
from paxoskv.paxos.register import EMPTY, HAS_GUARD, decode, stamp_of, user_view
from paxoskv.paxos.storage_reads import StorageReads

# Failed write-backs after which a read goes through the proposer.
_ATTEMPTS_MAX = 3
_TIMED_OUT: Final = Result(
    errors.Unavailable.status, b"no majority of the key's replicas answered this read in time; try again", 0
)

_SPARES_REPLICAS = RareBranch("read asks only a quorum", "paxos")


def _is_locked(register: bytes) -> bool:
    return bool(register[0] & HAS_GUARD) and guard.is_locked(decode(register).guard)


class Reader(Component):
    """Coordinates this node's quorum reads."""

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        acceptor: Acceptor,
        write_back: WriteBack,
        propose_read: Callable[[Operation], None],
        storage: StorageReads,
    ) -> None:
        """`propose_read` runs a get through the proposer."""
        self._context = context
        self._acceptor = acceptor
        self._propose_read = propose_read
        self._load = storage.load
        self.asks_for_bounds = False
        """All members understand `StampedReads`."""
        self.expects_blanks = False
        """This process has loaded a blank. Until then, reads save the search for bounds among the local versions."""
        self._pins = Pins(context, propose_read)
        self.pending: dict[tuple[ReplicaSet, bool], PendingReads] = {}
        self._batches: dict[int, ReadBatch] = {}
        self._without_own: dict[int, ReadBatch] = {}
        """Batches whose local answer waits for storage."""
        self._fastest: dict[ReplicaSet, FastestQuorum] = {}
        self.counters = dict.fromkeys(
            ("reads", "finished_writes", "fetches", "read_retries", "settled_reads", "expired_reads"), 0
        )
        self.repair = ReadRepair(context, detector, write_back, self.counters, self._on_repaired, self.retry)
        self.expiry = ExpiredReads(context, propose_read, self._read_again)

    def submit(self, operation: Operation, local: bool, attempt: int = 0) -> None:
        """Queue a get. `local` means that the key's record is in memory."""
        key = operation.key
        group = self._context.placement.replicas(key)
        if attempt:
            attempts = self._pending_for(group, local).attempts
            attempts[key] = max(attempt, attempts.get(key, 0))
        self._queue((operation,), group, local)

    def _read_again(self, operation: Operation) -> None:
        self.submit(operation, self._acceptor.records.has((operation.key,)))

    def submit_all(self, gets: Sequence[Operation], local: bool) -> None:
        """Queue several gets."""
        placement = self._context.placement
        if len(placement.groups) == 1:
            self._queue(gets, placement.groups[0], local)
            return
        by_group: dict[ReplicaSet, list[Operation]] = {}
        for operation in gets:
            by_group.setdefault(placement.replicas(operation.key), []).append(operation)
        for group, part in by_group.items():
            self._queue(part, group, local)

    def _pending_for(self, group: ReplicaSet, local: bool) -> PendingReads:
        pending = self.pending.get((group, local))
        if pending is None:
            pending = self.pending[group, local] = PendingReads()
        return pending

    def _queue(self, gets: Sequence[Operation], group: ReplicaSet, local: bool) -> None:
        """Queue gets of one replica set, and send each batch that becomes full."""
        bytes_max = self._context.capacity.message_bytes
        pending: PendingReads | None = None
        for operation in gets:
            if pending is None:
                pending = self._pending_for(group, local)
                wanted = pending.wanted
            if operation.deadline < pending.deadline:
                pending.deadline = operation.deadline
            if type(operation) is not Operation and isinstance(operation, StampedGet):
                pending.is_stamped = True
            key = operation.key
            if key in wanted:
                wanted[key].append(operation)
                continue
            wanted[key] = [operation]
            pending.bytes = size = pending.bytes + len(key) + KEY_BYTES
            if size > bytes_max:
                pending = None
                self._send(group, local, self.pending.pop((group, local)))

    @property
    def busy(self) -> bool:
        """Whether `flush` has work."""
        return bool(self.pending or self.repair.fetch_items)

    def flush(self) -> None:
        """Send the queued reads and fetches."""
        if self.pending:
            everything = self.pending
            self.pending = {}
            for (group, local), pending in everything.items():
                self._send(group, local, pending)
        if self.repair.fetch_items:
            self.repair.flush()

    def _send(self, group: ReplicaSet, local: bool, pending: PendingReads) -> None:
        context = self._context
        batch = ReadBatch(context.next_batch(), group, pending, context.now, self.asks_for_bounds)
        batch.wake = context.now + context.timeout(context.timing.resend_s)
        self._batches[batch.number] = batch
        self.counters["reads"] += len(batch.keys)
        message = batch.request(context.epoch)
        # A local answer that has to wait must not be needed for the quorum.
        if context.node not in group.nodes or (local and context.serving and not context.joining):
            self._spare_slow_replicas(batch)
        for node in group.nodes:
            if node != context.node and node not in batch.unasked:
                context.send(node, message)
        if context.node not in group.nodes or context.joining:
            return
        if local and context.serving:
            self._answer_own(batch)
        else:
            self._without_own[batch.number] = batch
            self._load(batch.keys)

    def _spare_slow_replicas(self, batch: ReadBatch) -> None:
        """Ask only the fastest quorum at first, which saves the other replicas a frame and any loads."""
        fastest = self._fastest.get(batch.group)
        if fastest is None:
            fastest = self._fastest[batch.group] = FastestQuorum(self._context, (batch.group,))
        batch.fastest = fastest
        if quorum := fastest.choose():
            _SPARES_REPLICAS.hit()
            batch.unasked = [node for node in batch.group.nodes if node not in quorum and node != self._context.node]
            batch.wake = fastest.late_at()

    def _answer_own(self, batch: ReadBatch) -> None:
        if batch.found:
            versions, batch.own = map(list, zip(*map(batch.found.__getitem__, batch.keys), strict=True))
        else:
            versions, batch.own = self._acceptor.store.read(batch.keys)
        batch.floor = max(batch.floor, self._acceptor.floor)
        if batch.is_stamped:
            batch.add_bounds(versions, self._acceptor.bounds(batch.keys, versions))
        self._answered(batch, self._context.node, tuple(versions))

    def loaded(self) -> None:
        """Add the local answer to batches whose records have now been loaded."""
        for number, batch in list(self._without_own.items()):
            if number not in self._batches:
                del self._without_own[number]
            elif self._context.serving and self._finds_all(batch):
                del self._without_own[number]
                self._answer_own(batch)

    def _finds_all(self, batch: ReadBatch) -> bool:
        """Copy newly loaded records, so that they can be evicted. Returns whether all have arrived."""
        records = self._acceptor.records
        missing = [key for key in batch.keys if key not in batch.found]
        here = missing if records.complete else [key for key in missing if key in records.resident]
        batch.found.update(zip(here, zip(*self._acceptor.store.read(here), strict=True), strict=True))
        return len(here) == len(missing)

    def on_versions(self, sender: int, message: Versions) -> None:
        """Handle a replica's reply to `Reads`."""
        batch = self._batches.get(message.number)
        if batch is None or len(message.versions) != len(batch.keys):
            return
        if sender not in batch.answers or batch.partial is not None:
            batch.floor = max(batch.floor, message.floor)
            if isinstance(message, StampedVersions):
                batch.add_bounds(message.versions, message.bounds)
            elif batch.is_stamped:
                # The floor covers all that the replica has dropped, but it may not be durable or apply to the key.
                batch.add_bounds(message.versions, [(message.floor, 0)] * message.versions.count(0))
            self._answered(batch, sender, message.versions)

    def _answered(self, batch: ReadBatch, sender: int, versions: tuple[int, ...]) -> None:
        answers = batch.answers
        answers[sender] = versions
        if not is_quorum(batch.group, answers):
            return
        own = answers.get(self._context.node)
        if batch.partial is None:
            if batch.fastest is not None:
                batch.fastest.record_answers(answers, batch.sent_at)
            if own is None:
                batch.partial = dict.fromkeys(range(len(batch.keys)))
            elif not self._answer_agreed(batch, own):
                return
            for node in batch.unasked:
                self._context.send(node, batch.request(self._context.epoch))
        assert batch.partial is not None
        for index, key_read in list(batch.partial.items()):
            if key_read is not None:
                self.repair.on_version(key_read, sender, versions[index])
            elif any([answer[index] for answer in answers.values()]):
                self.repair.begin(batch, index, own)
            else:
                del batch.partial[index]
                self._answer(batch, [(batch.wanted[index], EMPTY)])
        self._close_if_done(batch)

    def _answer_agreed(self, batch: ReadBatch, own: tuple[int, ...]) -> bool:
        """Answer the keys for which a quorum reports the local version. Returns whether any key remains."""
        others = [versions for versions in batch.answers.values() if versions != own]
        rows = zip(batch.wanted, batch.own, strict=True)
        # (H5) Equal bounds are no agreement.
        blanks = [index for index, version in enumerate(own) if is_bound(version)] if self.expects_blanks else []
        if not others and not blanks:
            del self._batches[batch.number]
            self._answer(batch, rows)
            return False
        # Under write load most large batches have a mismatch, which should not delay the other keys.
        differing = [index for versions in others for index, version in enumerate(versions) if version != own[index]]
        left = batch.partial = dict.fromkeys(sorted(differing + blanks))
        self._answer(batch, [row for index, row in enumerate(rows) if index not in left])
        return True

    def _close_if_done(self, batch: ReadBatch) -> None:
        if batch.partial is not None and not batch.partial:
            self._batches.pop(batch.number, None)

    def _on_repaired(self, key_read: KeyRead, register: bytes) -> None:
        self._answer(key_read.batch, [(key_read.batch.wanted[key_read.index], register)])
        self._close_if_done(key_read.batch)

    def retry(self, key_read: KeyRead, take: bool) -> None:
        """Read a key again whose repair has failed. After several attempts, or with `take`, use the proposer."""
        batch = key_read.batch
        wanted = batch.wanted[key_read.index]
        attempt = _ATTEMPTS_MAX if take else batch.attempts.get(key_read.key, 0) + 1
        for operation in wanted:
            if operation.done:
                continue
            if attempt < _ATTEMPTS_MAX:
                self.counters["read_retries"] += 1
                self.submit(operation, self._acceptor.records.has((key_read.key,)), attempt)
            else:
                self.counters["settled_reads"] += 1
                self._propose_read(operation)
        self._close_if_done(batch)

    def _answer(self, batch: ReadBatch, rows: Iterable[tuple[list[Operation], bytes]]) -> None:
        """Answer the gets of each key from its chosen register."""
        answer, is_stamped = self._context.answer, batch.is_stamped
        for wanted, register in rows:
            value, version, expires_at = user_view(register)
            if expires_at and expires_at <= self._context.wall_ms and not _is_locked(register):
                # The expiry must be chosen like a write, or a node with a slower clock could still return the value.
                self.counters["expired_reads"] += 1
                self.expiry.propose(wanted, version)
                continue
            if register and register[0] & HAS_GUARD:
                result = guard.read_result(value, version, expires_at, decode(register).guard)
            else:
                result = Result(operations.OK, value, version, expires_at)
            if is_stamped and (value is None or result.status == operations.LOCKED):
                self._answer_with_stamp(batch, wanted, register, result)
                continue
            for operation in wanted:
                answer(operation, result)

    def _answer_with_stamp(self, batch: ReadBatch, wanted: list[Operation], register: bytes, result: Result) -> None:
        """Answer the gets of a key that is absent or has a guard, except those that must pin it first."""
        context = self._context
        if register:
            stamp = stamp_of(decode(register), context.epoch)
        else:
            past, future = batch.bounds[wanted[0].key]
            stamp = Stamp(context.epoch, past, future)
        pinning: list[StampedGet] = []
        for operation in wanted:
            if isinstance(operation, StampedGet) and not operation.done:
                operation.stamp = stamp
                if operation.pins and not register:
                    pinning.append(operation)
                    continue
            context.answer(operation, result)
        if pinning:
            self._pins.pin(pinning)

    def tick(self) -> None:
        """Retransmit overdue requests and fail reads that are past their deadline."""
        context = self._context
        now = context.now
        self.expiry.tick()
        self.loaded()
        self.repair.check_sources()
        for batch in list(self._batches.values()):
            if batch.deadline <= now:
                self._fail_overdue(batch)
            if batch.partial is not None:
                if self.repair.handle_timeouts(batch):
                    self._poll_replicas(batch)
            elif batch.wake <= now:
                batch.attempt += 1
                batch.unasked = ()
                batch.wake = now + context.timeout(context.timing.resend_s, batch.attempt)
                if batch.number in self._without_own:
                    self._load([key for key in batch.keys if key not in batch.found])
                for node in batch.group.nodes:
                    if node not in batch.answers and node in context.up:
                        context.send(node, batch.request(context.epoch))

    def _poll_replicas(self, batch: ReadBatch) -> None:
        """Ask which replicas have the written-back versions by now, and resend to the others.

        Their disks may just be slow. Phase 1 would preempt the owner, and chasing the newest version might never end.
        """
        context = self._context
        for node in batch.group.nodes:
            if node in context.up:
                context.send(node, batch.request(context.epoch))
        if context.node in batch.answers and self._acceptor.records.has(batch.keys):
            self._answered(batch, context.node, tuple(self._acceptor.store.read(batch.keys)[0]))

    def map_changed(self) -> None:
        """Discard all replies and read repairs after a change of map, and read again under the new one (M3)."""
        unanswered = [wanted for pending in self.pending.values() for wanted in pending.wanted.values()]
        for batch in self._batches.values():
            unanswered += batch.wanted if batch.partial is None else [batch.wanted[index] for index in batch.partial]
        self.pending, self._batches, self._without_own, self._fastest = {}, {}, {}, {}
        self.repair.clear()
        for operation in [operation for wanted in unanswered for operation in wanted if not operation.done]:
            self._read_again(operation)

    def peer_up(self, peer: int) -> None:
        """Make every read that the peer has not answered due for retransmission."""
        for batch in self._batches.values():
            if peer not in batch.answers:
                batch.wake = self._context.now

    def peer_lost(self, peer: int) -> None:
        """Ask the remaining replicas at once about the reads that counted on the peer."""
        for batch in self._batches.values():
            if batch.unasked and peer not in batch.unasked:
                batch.wake = self._context.now
                self._context.wake_by(batch.wake)

    def _fail_overdue(self, batch: ReadBatch) -> None:
        now = self._context.now
        earliest = float("inf")
        live = False
        for wanted in batch.wanted:
            for operation in wanted:
                if operation.done:
                    continue
                if operation.deadline <= now:
                    self._context.answer(operation, _TIMED_OUT)
                else:
                    earliest = min(earliest, operation.deadline)
                    live = True
        batch.deadline = earliest
        if not live:
            del self._batches[batch.number]
            self.repair.cancel(batch)
            batch.partial = {}

    @property
    def waiting(self) -> bool:
        """Whether any read is in progress."""
        return bool(self._batches or self.expiry.pausing)

    def status(self) -> dict[str, Any]:
        """Counters and gauges."""
        return {**self.counters, "read_batches_in_flight": len(self._batches)}
