"""The proposer: chains of steps, folds, relays instead of duels, at most once. protocol.md sections 3 and 5.

One turn's proposals leave as one batch for each set of replicas, the same message for all of them. A batch is
acknowledged by its number, so that the work for a second and third acknowledgement does not depend on how many keys
it carries; exceptions name their keys. A batch is kept until every replica has it, or `repair` takes over.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from paxoskv.cluster.placement import ReplicaSet
from paxoskv.core import errors, operations
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.forward.receiver import ForwardReceiver
from paxoskv.paxos.forward.result_cache import ResultCache, evaluated
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.messages import (
    Accepted,
    Missed,
    Promised,
    Proposals,
    Refusal,
    Refused,
    RelayAnswers,
    Relays,
)
from paxoskv.paxos.propose.batch import (
    AT_ONCE,
    BATCH_BYTES_MAX,
    LARGE_BYTES,
    OWN_FIRST,
    ROW_BYTES,
    TURN_BYTES_MAX,
    UNREAD,
    Batch,
    Outbox,
)
from paxoskv.paxos.propose.evaluations import recall, remember
from paxoskv.paxos.propose.fast_path import SoloOperations
from paxoskv.paxos.propose.initial_ballots import InitialBallots
from paxoskv.paxos.propose.key_state import (
    BACKING_OFF,
    HOLDING,
    IDLE,
    PREPARING,
    RELAYING,
    UNKNOWN,
    Flight,
    KeyState,
    RelayJob,
    enter,
    lapse,
)
from paxoskv.paxos.records import Record, Records

# So long a batch of Prepares is remembered at the most, for what it says of the time that promises take.
_PROMISES_S_MAX = 10.0
# And one whose steps are chosen, for a replica behind a slow link.
_ARRIVAL_S_MAX = 30.0
# Steps of one chain that are not chosen yet.
_FLIGHTS_MAX = 8


class Proposer:
    """All keys that this node coordinates."""

    def __init__(
        self,
        context: Context,
        records: Records,
        vote: Callable[[Proposals], None],
        read: Callable[[Operation], None],
        behind: Callable[[int, Iterable[bytes]], None],
    ) -> None:
        """`vote` hands a batch to the own acceptor, `read` a get to the reader, `behind` the keys of chosen steps that
        a replica did not acknowledge to repair."""
        self._context = context
        self._records = records
        self._vote = vote
        self._read = read
        self._behind = behind
        self.voting = True
        """False while the own acceptor takes nothing, because its disk hangs."""
        self.chains: dict[bytes, KeyState] = {}
        self.touched: list[KeyState] = []
        self._postponed: list[KeyState] = []
        """Touched in this turn, and left to the next."""
        self.outboxes: dict[tuple[ReplicaSet, int], Outbox] = {}
        self._outbox_used: Outbox | None = None
        """The one that the last chain went into; the next one mostly does, too."""
        self._batches: dict[int, Batch] = {}
        self.mail = ForwardOutbox(context)
        self.relaying = ForwardSender(context, self.mail, self, read)
        self._holder = ForwardReceiver(records, self.mail, self)
        self.witness = ResultCache(context, self.chains)
        self.initial = InitialBallots(context)
        self._full_at = float("-inf")
        """When promises were last waited for on as many large records as may be."""
        self._round_min = 0
        """The highest round of a ballot that was given up without a trace in the own records; never used again."""
        self.counters = dict.fromkeys(
            (
                "initial_ballots",
                "initial_ballots_given_up",
                "proposed_steps",
                "folded_operations",
                "solo_operations",
                "solos_given_chains",
                "prepares",
                "prepare_retries",
                "preemptions",
                "relays_sent",
                "relays_taken",
                "relays_refused",
                "takeovers",
                "resends",
                "unknown_outcomes",
                "timeouts",
            ),
            0,
        )
        self.solos = SoloOperations(context, self, self._batches, self.relaying)

    # What comes in.

    def write(self, operation: Operation, record: Record) -> None:
        """Take a mutation; without a chain, if it is alone on its key."""
        if record.solo is None and (record.held or operation.key not in self.chains):
            record.solo = operation
            record.busy = True
            self.solos.arrived.append(record)
        else:
            self.submit(operation, record)

    def submit(self, operation: Operation, record: Record | None) -> None:
        """Give its chain a mutation, or a read that a step has to settle. `record` is None when it cannot be read."""
        chain = self.chains.get(operation.key)
        if chain is None:
            chain = self.open(operation.key, record)
        chain.waiting.append(operation)
        if operation.deadline < chain.deadline:
            chain.deadline = operation.deadline
        if operation.kind == operations.GET:
            chain.identity_wanted = True
        if not chain.touched:
            self.touch(chain)

    def joins(self, operation: Operation, record: Record | None) -> bool:
        """Let a get go along with a step that is not sent yet (protocol.md section 4, last sentence)."""
        chain = self.chains.get(operation.key)
        if chain is None and record is not None and record.solo is not None and record.held:
            chain = self.open(operation.key, record)
        if chain is None or chain.phase != HOLDING or not chain.waiting:
            return False
        chain.waiting.append(operation)
        if operation.deadline < chain.deadline:
            chain.deadline = operation.deadline
        return True

    def on_relays(self, sender: int, message: Relays) -> None:
        """Operations of another node, for keys that it takes to be held here."""
        self._holder.on_relays(sender, message.items)

    def on_relay_answers(self, sender: int, message: RelayAnswers) -> None:
        """Results of what this node has relayed, or NotHolder."""
        self.relaying.on_answers(sender, message.items)

    def on_accepted(self, sender: int, message: Accepted) -> bool:
        """Count a replica's acknowledgement. False when the number is not one of ours."""
        batch = self._batches.get(message.number)
        if batch is None:
            return False
        bit = 1 << sender
        if batch.acks & bit:
            return True
        if batch.unsent is not None and sender != self._context.node:
            return True  # Nobody else has it.
        for refusal in message.exceptions:
            self._refused(batch, refusal)
        batch.acks |= bit
        batch.acks_count += 1
        if batch.unsent is not None and not self._own_disk_has(batch, batch.unsent):
            return True
        if batch.acks_count == batch.group.quorum:
            self._context.measured(batch.sent_at)
            if batch.solo_steps is not None:
                self.solos.chosen(batch)
            for flight in batch.flights:
                if flight.chain is not None:
                    self._chosen(flight.chain, flight)
        if batch.acks_count == len(batch.group.nodes):
            self._end(batch)
        return True

    def on_promised(self, sender: int, message: Promised) -> None:
        """Count a replica's promises."""
        batch = self._batches.get(message.number)
        if batch is None:
            return
        if message.floor:
            self._context.note_floor(ballots.ballot_of(message.floor))
        start = message.start
        end = start + len(message.accepted)
        refused = {refusal.key for refusal in message.exceptions} if message.exceptions else ()
        bit = 1 << sender
        if batch.solo_prepares is not None:
            self.solos.on_promised(batch, bit, message)
        for index, (chain, ballot) in batch.asked_between(start, end):
            if chain.phase != PREPARING or chain.ballot != ballot or chain.key in refused:
                continue
            accepted, register = message.accepted[index - start], message.registers[index - start]
            chain.promises |= bit
            if message.floor > chain.floor:
                chain.floor = message.floor
            if accepted > chain.base_version:
                chain.base_version = accepted
                chain.base_register = chain.known_register if register is None else register
            if chain.promises.bit_count() == chain.group.quorum:
                self.hold(chain)
        for refusal in message.exceptions:
            self._refused(batch, refusal, bit)
        if not batch.has_steps and end >= len(batch.prepare_keys):
            # Prepares alone: no Accepted will follow.
            if not batch.acks & bit and batch.acks.bit_count() + 1 == batch.group.quorum:
                self._context.measured(batch.sent_at)
            batch.acks |= bit
            if batch.acks.bit_count() == len(batch.group.nodes):
                self._end(batch)

    def _end(self, batch: Batch) -> None:
        """Every replica has answered, though promises may have been lost."""
        del self._batches[batch.number]
        if batch.solo_prepares is not None:
            self.solos.give_up_prepares(batch)

    def on_refused(self, message: Refused) -> None:
        """Refusals ahead of the batch's acknowledgement."""
        batch = self._batches.get(message.number)
        if batch is not None:
            for refusal in message.exceptions:
                self._refused(batch, refusal)

    def peer_restarted(self, peer: int) -> None:
        """Its former incarnation's relays are nobody's any more, and those it had are lost."""
        self.mail.forget(peer)
        self._holder.peer_restarted(peer)
        self.peer_lost(peer)

    def peer_lost(self, peer: int) -> None:
        """Do not wait for what was relayed there."""
        self.relaying.peer_lost(peer)

    def peer_returned(self, peer: int) -> None:
        """Send it unchosen steps again, and ask for the promises that it has not given, now."""
        now = self._context.now
        for batch in self._batches.values():
            if not batch.acks >> peer & 1 and batch.unsent is None:
                batch.wake = now
                if batch.solo_prepares is not None:
                    batch.solo_prepares.wake = now
        for chain in self.chains.values():
            if chain.phase == PREPARING and not chain.promises >> peer & 1:
                chain.wake = now

    # The life of a chain.

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Begin a chain, which goes on from the record if that is held, and takes the solo operation on its key."""
        group = self._context.placement.replicas(key)
        chain = KeyState(key, group, record)
        self.chains[key] = chain
        if record is not None:
            record.busy = True
            if record.held:
                # All of it is chosen, and the own record is the tail: go on where the last chain ended.
                record.held = False
                chain.phase = HOLDING
                chain.ballot = record.promised
                chain.step = record.accepted & ballots.STEP_MAX
                chain.base_register = record.register
            if record.solo is not None:
                self.solos.hand_over(record, chain)
        return chain

    def touch(self, chain: KeyState) -> None:
        """Look at it at the end of the turn."""
        chain.touched = True
        self.touched.append(chain)

    def go_on(self, chain: KeyState) -> None:
        """Nothing is in flight: propose what waits, or close the chain."""
        if chain.is_quiet():
            self.close(chain)
        elif not chain.touched:
            self.touch(chain)

    def close(self, chain: KeyState) -> None:
        """Nothing is in flight any more. Remember that the key is held if the own record can stand for the chain."""
        del self.chains[chain.key]
        record = chain.record
        if record is not None:
            record.busy = False
            if (
                chain.phase == HOLDING
                and record.promised == chain.ballot
                and record.accepted == chain.ballot << ballots.STEP_BITS | chain.step
            ):
                record.held = True
                return
        self._abandon(chain)

    def _abandon(self, chain: KeyState) -> None:
        """The chain's ballot is given up; see that no later chain uses it again."""
        round_ = ballots.round_of(chain.ballot)
        chain.round_seen = max(chain.round_seen, round_)
        if chain.record is None or ballots.round_of(chain.record.promised) < round_:
            self._round_min = max(self._round_min, round_)

    @property
    def busy(self) -> bool:
        """`advance` has something to do."""
        return bool(self.touched or self.solos.arrived or self.solos.promised or self.outboxes)

    def end_iteration(self) -> None:
        """What follows is the next turn."""
        self._context.turn_bytes = 0
        if self._postponed:
            self.touched += self._postponed
            self._postponed = []
            self._context.wake_by(self._context.now)

    def advance(self) -> None:
        """End of the turn: every chain that something happened to proposes what it can, in one batch for all."""
        # Own votes can refuse, and lose a chain that then relays or prepares: a second pass sees to that.
        while self.busy:
            if self.solos.arrived or self.solos.promised:
                self.solos.propose()
            touched = self.touched
            self.touched = []
            for chain in touched:
                if self._context.turn_bytes > TURN_BYTES_MAX:
                    self._postponed.append(chain)
                    continue
                chain.touched = False
                if self.chains.get(chain.key) is not chain:
                    continue
                if chain.phase == HOLDING:
                    self._fold(chain)
                elif chain.phase == IDLE:
                    self._want(chain)
            self._flush()

    def _want(self, chain: KeyState) -> None:
        """An idle chain with operations: relay them where that was right a moment ago, else take the key."""
        if chain.is_quiet():
            self.close(chain)
            return
        if ballot := self.relaying.hinted_ballot(chain):
            self.relaying.relay(chain, ballot)
        elif self._may_begin(chain):
            self._begin(chain)
        else:
            self._prepare(chain)

    def _may_begin(self, chain: KeyState) -> bool:
        if not self.voting or chain.identity_wanted or chain.ballot or chain.round_seen or chain.record is None:
            return False
        return self.initial.is_own(chain.record) and self.initial.may_begin(chain.group)

    def _begin(self, chain: KeyState) -> None:
        """Hold the key at its initial ballot."""
        self.counters["initial_ballots"] += 1
        chain.phase = HOLDING
        chain.ballot = ballots.initial_ballot(self._context.node)
        chain.tail = registers.decode(registers.EMPTY)
        chain.own_first = True
        self._fold(chain)

    def _own_disk_has(self, batch: Batch, message: Proposals) -> bool:
        """The own vote on these first Accepts is on disk. Now the others get them; False if none is wanted any more."""
        context = self._context
        batch.unsent = None
        # Without those of keys that were lost meanwhile, or are now: the own acceptor has promised them to others.
        if batch.solo_steps is not None:
            batch.solo_steps.own_first = False
            initial = ballots.initial_ballot(context.node)
            self.solos.give_chains([record for record in batch.solo_steps.records() if record.promised > initial])
        for flight in batch.flights:
            chain = flight.chain
            if chain is not None and chain.record is not None and chain.record.promised > chain.ballot:
                self._preempted(chain, chain.record.promised, False)
        chains = [flight.chain for flight in batch.flights if flight.chain is not None]
        lost = len(batch.flights) - len(chains)
        if lost == len(batch.keys):
            del self._batches[batch.number]
            return False
        if lost:
            message = batch.unchosen()
        self.initial.disk_took(batch.sent_at)
        batch.wake = context.now + context.patience(context.timing.resend_s)
        for node in batch.group.nodes:
            if node != context.node:
                context.send(node, message)
                batch.sent_at = context.now
        for chain in chains:
            chain.own_first = False
            if (chain.waiting or chain.relayed) and not chain.touched:
                self.touch(chain)
        return True

    def _give_up_initial(self, batch: Batch) -> None:
        """The own disk does not answer: go on through the others, at a ballot that does not need it."""
        self.initial.disk_took(batch.sent_at)
        if batch.solo_steps is not None:
            self.solos.give_chains(batch.solo_steps.records())
        for flight in batch.flights:
            chain = flight.chain
            if chain is None:
                continue
            self.counters["initial_ballots_given_up"] += 1
            # Unless another node has asked for the key meanwhile: it takes what is in doubt here along.
            promised = chain.ballot if chain.record is None else max(chain.record.promised, chain.ballot)
            self._lose(chain, promised, False)

    def outbox(self, group: ReplicaSet, kind: int) -> Outbox:
        """Where to put what these replicas are proposed; `kind` as in `batch`."""
        outbox = self._outbox_used
        if outbox is None or outbox.group is not group or outbox.kind != kind:
            outbox = self.outboxes.get((group, kind))
        if outbox is not None and outbox.bytes > BATCH_BYTES_MAX:
            self._flush()
            outbox = self.outboxes.get((group, kind))  # The own vote may have led to more.
        if outbox is None:
            outbox = self.outboxes[(group, kind)] = Outbox(group, kind)
        self._outbox_used = outbox
        return outbox

    def _outbox_of(self, chain: KeyState) -> Outbox:
        kind = OWN_FIRST if chain.own_first else UNREAD if chain.record is None else AT_ONCE
        used = self._outbox_used
        if used is not None and used.group is chain.group and used.kind == kind and used.bytes <= BATCH_BYTES_MAX:
            return used
        return self.outbox(chain.group, kind)

    def _prepare(self, chain: KeyState) -> None:
        context = self._context
        if chain.record is None and (record := self._records.resident.get(chain.key)) is not None:
            # The own disk was too slow for the first attempt.
            chain.record = record
            record.busy = True
        record = chain.record
        # Who promises has to have the record in memory, and may have to send it. One that the own disk has not read is
        # taken to be like others.
        size = (
            len(chain.key)
            + (self._records.stored_bytes_of(chain.key) if record is None else len(record.register))
            + ROW_BYTES
        )
        if size > LARGE_BYTES and (self._full_at == context.now or self._preparing_bytes() > TURN_BYTES_MAX):
            # In a moment, when others are promised.
            self._full_at = context.now
            chain.phase = BACKING_OFF
            chain.wake = context.now + context.timing.tick_s
            context.wake_by(chain.wake)
            return
        round_ = max(chain.round_seen, ballots.round_of(chain.ballot), self.last_round(record))
        if round_ >= ballots.ROUND_MAX:
            # No peer would take a higher one, nor this node itself when it starts again. Operations time out.
            chain.phase = BACKING_OFF
            chain.wake = context.now + context.timing.backoff_s_max
            context.wake_by(chain.wake)
            return
        chain.ballot = ballots.make_ballot(round_ + 1, context.node)
        chain.phase = PREPARING
        chain.own_first = False
        chain.promises = 0
        chain.base_version = 0
        chain.base_register = registers.EMPTY
        chain.floor = 0
        known = 0
        if record is not None:
            known = record.accepted
            chain.known_register = record.register
        self._ask_for_promises(chain, known, size)
        self.counters["prepares"] += 1

    def last_round(self, record: Record | None) -> int:
        """Which a Prepare of that key has to exceed, for all that is known here."""
        ballot = 0 if record is None else record.promised
        if (record is None or not record.accepted) and ballot < self._context.floor_ballot:
            # Where the key has no record, nothing is promised up to the floor.
            ballot = self._context.floor_ballot
        round_ = ballot >> ballots.NODE_BITS
        return round_ if round_ > self._round_min else self._round_min

    def _ask_again(self, chain: KeyState) -> None:
        """The same Prepare once more. Whoever has never heard of it promises now; whoever has says so once its promise
        is on disk. A higher ballot would forbid what the first one may still get, and disks can be slow for long."""
        self.counters["prepare_retries"] += 1
        # With nothing known: the own record may be another by now than the one that promises are held against.
        self._ask_for_promises(chain, 0, len(chain.key) + ROW_BYTES)

    def _ask_for_promises(self, chain: KeyState, known: int, size: int) -> None:
        context = self._context
        chain.wake = context.now + context.patience(context.timing.resend_s, chain.attempt)
        chain.attempt += 1
        outbox = self._outbox_of(chain)
        outbox.preparing.append((chain, chain.ballot, known))
        outbox.bytes += size
        self._context.turn_bytes += size

    def _preparing_bytes(self) -> int:
        """Of large records, about, for which promises are waited for."""
        waiting = [batch.bytes for batch in self._batches.values() if batch.bytes > LARGE_BYTES and batch.is_preparing]
        return self._context.turn_bytes + sum(waiting)

    def _renew(self, chain: KeyState) -> None:
        """Take a higher round. A lost promise cannot be asked for again, and a ballot's steps can run out."""
        self._abandon(chain)
        self._prepare(chain)
        self._holder.give_back(chain, chain.ballot)

    def hold(self, chain: KeyState) -> None:
        """A quorum has promised: the base is what it has accepted highest; promises that come later do not count."""
        if not chain.base_version and ballots.ballot_of(chain.floor) >= chain.ballot:
            # Acceptors with a record have promised what their floor forbids. But the floor is the horizon of what
            # begins from absent, and no operation that is exposed below the horizon ever has a result.
            chain.round_seen = max(chain.round_seen, ballots.round_of(ballots.ballot_of(chain.floor)))
            self._renew(chain)
            return
        chain.phase = HOLDING
        chain.step = 0
        chain.tail = registers.decode(chain.base_register)
        if chain.base_version == 0:
            chain.tail.horizon = chain.floor
        chain.base_register = chain.known_register = registers.EMPTY
        if not chain.touched:
            self.touch(chain)

    def _fold(self, chain: KeyState) -> None:
        """Put everything that waits through the tail, in order, and propose the last of it as one Accept."""
        record = chain.record
        if chain.is_quiet():
            self.close(chain)
            return
        if record is not None and record.promised > chain.ballot:
            self._preempted(chain, record.promised, False)
            return
        if not self._takes_a_fold(chain):
            return
        tail = chain.tail
        if tail is None:
            tail = chain.tail = registers.decode(chain.base_register)
        step = chain.step
        # A list of its own for the flight: the chain's goes on collecting.
        jobs, chain.relayed = chain.relayed, []
        answers, gets = self._evaluate(chain, tail, jobs)
        self.counters["folded_operations"] += len(answers)
        if not answers and not jobs:
            if chain.is_quiet():
                self.close(chain)
            return
        if tail.expires_at:
            # What was put with an expiry in the past is gone at once.
            lapse(chain, self._context.wall_ms)
        if chain.step == step:
            if self._records_nothing(chain, answers, jobs, gets):
                return
            chain.step += 1
        self._propose(chain, registers.encode(tail), answers, jobs)

    def _takes_a_fold(self, chain: KeyState) -> bool:
        """Whether the ballot may have another batch now. If not, one on its way, or a new ballot, goes on with it."""
        if chain.own_first and chain.flights:
            # A second batch would wait for a commit of its own, and be given up on its own.
            return False
        if len(chain.flights) >= _FLIGHTS_MAX:
            # Each holds the whole value. What waits goes with the next, when one of them is chosen.
            return False
        # A step for each, one more where something expires before it, and the same for the end of the fold.
        wanted = 2 * (len(chain.unresolved) + len(chain.waiting) + 1)
        for job in chain.relayed:
            wanted += 2 * len(job.operations)
        if chain.step + wanted > ballots.STEP_MAX:
            # The ballot has no steps left: a new round, once nothing of this one is in flight.
            if not chain.flights:
                self._renew(chain)
            return False
        return True

    def _evaluate(
        self, chain: KeyState, tail: registers.Register, jobs: list[RelayJob]
    ) -> tuple[list[tuple[Operation, Result]], list[Operation]]:
        """Put what was relayed, what is in doubt and what waits through the tail; the own operations with what came of
        each, and the gets among them."""
        context = self._context
        node = context.node
        limit = context.value_bytes_max
        wall_ms = context.wall_ms
        answers: list[tuple[Operation, Result]] = []
        gets: list[Operation] = []
        for job in jobs:
            job.results = [enter(chain, job.origin, operation, limit, wall_ms) for operation in job.operations]
        if chain.unresolved:
            unresolved, chain.unresolved = chain.unresolved, []
            for operation in unresolved:
                if operation.done:
                    continue
                result = enter(chain, node, operation, limit, wall_ms)
                answers.append((operation, result))
        waiting, chain.waiting = chain.waiting, []
        ballot = chain.ballot
        for operation in waiting:
            if operation.done:
                continue
            if operation.kind == operations.GET:
                if tail.expires_at:
                    lapse(chain, wall_ms)
                gets.append(operation)
                answers.append((operation, Result(operations.OK, tail.value, tail.version, tail.expires_at)))
                continue
            operation.number = context.next_operation()
            operation.exposed = ballot
            answers.append((operation, enter(chain, node, operation, limit, wall_ms)))
        return answers, gets

    def _records_nothing(
        self, chain: KeyState, answers: list[tuple[Operation, Result]], jobs: list[RelayJob], gets: list[Operation]
    ) -> bool:
        """See to a fold that left the register as it was; False if that takes a step all the same.

        What was settled is answered with the tail, once that is chosen at this ballot.
        """
        if gets and not chain.identity_wanted and len(gets) == len(answers) and not jobs:
            for operation in gets:
                self._read(operation)
        elif chain.flights and not gets:
            chain.flights[-1].answers.extend(answers)
            chain.flights[-1].jobs.extend(jobs)
            return True
        elif chain.step and not gets:
            self.finish(answers, jobs)
        else:
            return False
        if chain.is_quiet():
            self.close(chain)
        return True

    def _propose(
        self, chain: KeyState, register: bytes, answers: list[tuple[Operation, Result]], jobs: list[RelayJob]
    ) -> None:
        """Put the chain's next Accept into the turn's batch."""
        chain.identity_wanted = False
        version = chain.ballot << ballots.STEP_BITS | chain.step
        flight = Flight(chain, version, register, answers, jobs)
        chain.flights.append(flight)
        outbox = self._outbox_of(chain)
        if jobs:
            outbox.evaluated += evaluated(chain, jobs)
        outbox.flights.append(flight)
        outbox.keys.append(chain.key)
        outbox.versions.append(version)
        outbox.registers.append(register)
        size = len(chain.key) + len(register) + ROW_BYTES
        outbox.bytes += size
        self._context.turn_bytes += size

    def _flush(self) -> None:
        """Send the outboxes."""
        if not self.outboxes:
            return
        context = self._context
        outboxes = self.outboxes
        self.outboxes = {}
        self._outbox_used = None
        for outbox in outboxes.values():
            message, asked = outbox.seal(context.next_batch())
            if not message.accept_keys and not message.prepare_keys:
                continue
            own_first = outbox.kind == OWN_FIRST
            timing = context.timing
            wake = context.now + context.patience(timing.own_first_s if own_first else timing.resend_s)
            batch = self._batches[message.number] = Batch(outbox, message, asked, context.now, wake)
            self.counters["proposed_steps"] += len(message.accept_keys)
            if own_first:
                batch.unsent = message
                self._vote(message)
                continue
            if outbox.evaluated:
                self.witness.tell(outbox.group, outbox.evaluated)
            for node in outbox.group.nodes:
                if node != context.node:
                    context.send(node, message)
            if self.voting and context.node in outbox.group.nodes:
                self._vote(message)

    def _chosen(self, chain: KeyState, flight: Flight) -> None:
        """A quorum has accepted the flight's step, and with it every earlier step of the chain."""
        flights = chain.flights
        while flights:
            first = flights.pop(0)
            first.chain = None
            self.finish(first.answers, first.jobs)
            first.answers = []
            first.jobs = []
            if first is flight:
                break
        chain.attempt = 0
        if not flights:
            self.go_on(chain)
        elif (chain.waiting or chain.relayed) and not chain.touched:
            self.touch(chain)

    def finish(self, answers: list[tuple[Operation, Result]], jobs: list[RelayJob]) -> None:
        """Answer own operations, and the origins of those that were relayed here."""
        answer = self._context.answer
        for operation, result in answers:
            if result.status == UNKNOWN:
                result = recall(operation, result)
                if result.status == UNKNOWN:
                    result = _unknown("an earlier attempt was overtaken, and its result is not known")
                    self.counters["unknown_outcomes"] += 1
            answer(operation, result)
        for job in jobs:
            self.mail.answer(job.origin, job.number, 0, job.results)

    # Losing, and what then.

    def _refused(self, batch: Batch, refusal: Refusal, kept: int = 0) -> None:
        """`kept`: the bit of the replica, where all that it has promised of this batch is on its disk."""
        record = self._records.resident.get(refusal.key)
        if record is not None and record.solos is not None and record.solos in (batch.solo_steps, batch.solo_prepares):
            self.open(record.key, record)
        flight = batch.flight(refusal.key)
        if flight is not None and (holding := flight.chain) is not None:
            if refusal.promised > holding.ballot or refusal.by_floor:
                self._preempted(holding, refusal.promised, refusal.by_floor)
            elif refusal.promised == holding.ballot:
                # Somebody has steps of this very ballot, which is nobody else's, that this node does not know of.
                raise errors.StorageError(
                    f"this node's disk has lost what it had of key {holding.key[:64]!r}, which others know. Leave the "
                    "node off, and put a new one in its place (docs/operating.md)."
                )
        elif (asked := batch.prepared(refusal.key)) is not None:
            chain, ballot = asked
            if chain.ballot != ballot or chain.phase != PREPARING:
                return
            if refusal.promised > ballot or refusal.by_floor:
                self._preempted(chain, refusal.promised, refusal.by_floor)
            elif kept & ~chain.promises:
                # It had promised this very ballot before, and that promise was lost.
                self._renew(chain)

    def _preempted(self, chain: KeyState, promised: int, by_floor: bool) -> None:
        """The key is another's."""
        self.counters["preemptions"] += 1
        if by_floor:
            self._context.note_floor(promised)
        self._lose(chain, promised, by_floor)

    def _lose(self, chain: KeyState, promised: int, by_floor: bool) -> None:
        """The ballot is not held any more. What was in unchosen steps is in doubt: relay it, or take the key back."""
        self._abandon(chain)
        chain.round_seen = max(chain.round_seen, ballots.round_of(promised))
        # A floor names nobody who could take them.
        self._holder.give_back(chain, chain.ballot if by_floor else promised)
        in_doubt = []
        for flight in chain.take_flights():
            for operation, result in flight.answers:
                if operation.kind == operations.GET:
                    if not operation.done:
                        self._read(operation)
                    continue
                remember(operation, chain.ballot, result)
                in_doubt.append(operation)
        if in_doubt:
            chain.unresolved = sorted(in_doubt + chain.unresolved, key=lambda operation: operation.number)
        chain.phase = IDLE
        chain.tail = None
        holder = ballots.node_of(promised)
        if chain.identity_wanted and chain.attempt and not chain.unresolved:
            # Nothing to relay. Without a pause, two who settle reads could take the key from each other for ever.
            self.back_off(chain)
        elif not by_floor and promised > chain.ballot and holder != self._context.node:
            self.relaying.relay(chain, promised)
        else:
            self.back_off(chain)

    def back_off(self, chain: KeyState) -> None:
        """Take the key, after a jittered pause that grows with every attempt, so that no two nodes duel for ever."""
        if chain.is_quiet():
            self.close(chain)
            return
        if chain.attempt == 0:
            self._prepare(chain)
            return
        context = self._context
        timing = context.timing
        ceiling = max(timing.backoff_s_min, context.round_s) * 2.0 ** min(chain.attempt, 10)
        chain.phase = BACKING_OFF
        chain.attempt += 1
        chain.wake = context.now + context.rng.uniform(0, min(ceiling, timing.backoff_s_max))
        context.wake_by(chain.wake)

    # Time.

    def tick(self) -> None:
        """Look for what has waited too long."""
        now = self._context.now
        has_lost_quorum = self._context.has_lost_quorum
        self.solos.tick()
        for chain in list(self.chains.values()):
            if chain.deadline <= now or (has_lost_quorum and chain.waiting):
                self._expire(chain)
            if chain.phase in (HOLDING, IDLE):
                continue  # Nearly all, under load.
            if chain.wake <= now and self.chains.get(chain.key) is chain:
                if chain.phase == PREPARING:
                    self._ask_again(chain)
                elif chain.phase == RELAYING:
                    self.relaying.overdue(chain)
                elif chain.phase == BACKING_OFF:
                    self._prepare(chain)
            if chain.phase == BACKING_OFF:
                self._context.wake_by(chain.wake)
        self.relaying.tick()
        self._resend()

    def _expire(self, chain: KeyState) -> None:
        """Answer what is past its deadline: definite if it was never exposed, unknown otherwise. And what need not wait
        for that, since another node can take it."""
        now = self._context.now
        has_lost_quorum = self._context.has_lost_quorum
        earliest = float("inf")
        live = False
        for flight in chain.flights:
            live = live or bool(flight.jobs)
        for operation in chain.own_operations():
            if operation.done:
                continue
            if has_lost_quorum and not operation.number:
                self._context.answer(operation, NO_QUORUM)
                continue
            if operation.deadline > now:
                earliest = min(earliest, operation.deadline)
                live = True
                continue
            self.counters["timeouts"] += 1
            if operation.number:
                self.counters["unknown_outcomes"] += 1
                self._context.answer(
                    operation, _unknown("it was on its way to the replicas' disks, and no majority answered in time")
                )
            else:
                self._context.answer(operation, _NOT_BEGUN if self._context.joining else _UNAVAILABLE)
        chain.deadline = earliest
        chain.waiting = [operation for operation in chain.waiting if not operation.done]
        if chain.phase != RELAYING:
            # A relay's answer is matched with the list that was sent, so that one stays as it is.
            chain.unresolved = [operation for operation in chain.unresolved if not operation.done]
        if not live and not chain.relayed:
            self.relaying.drop(chain)
            chain.unresolved = []
            chain.take_flights()
            chain.phase = IDLE
            self.close(chain)

    def _resend(self) -> None:
        """Send unchosen steps again to who has not acknowledged them; leave chosen ones to repair."""
        context = self._context
        now = context.now
        finished = []
        given_up = []
        votes = []
        for number, batch in self._batches.items():
            if batch.wake > now:
                continue
            if batch.unsent is not None:
                if not self.initial.is_needed(batch.group):
                    finished.append(number)
                    given_up.append(batch)
                continue
            message = batch.unchosen()
            lagging = [node for node in batch.group.nodes if not batch.acks >> node & 1 and node != context.node]
            if not message.accept_keys:
                if batch.has_steps and now - batch.sent_at < context.timing.repair_delay_s:
                    batch.wake = batch.sent_at + context.timing.repair_delay_s
                elif self._is_arriving(batch, lagging):
                    batch.forget_steps()
                    batch.wake = now + context.timing.repair_delay_s
                elif (
                    not batch.has_steps
                    and batch.acks.bit_count() < batch.group.quorum
                    and now - batch.sent_at < _PROMISES_S_MAX
                ):
                    # Its chains may have gone on to higher ballots; how long it takes is still to be measured. Else who
                    # waits too short for promises would never learn that.
                    batch.wake = now + context.timing.resend_s
                elif not batch.is_preparing:
                    finished.append(number)
                    for node in lagging:
                        self._behind(node, batch.keys)
                    self._tell_missed(batch)
                continue
            votes_again = self.voting and context.node in batch.group.nodes and not batch.acks >> context.node & 1
            if votes_again and self._context.turn_bytes > TURN_BYTES_MAX:
                continue  # It stays due.
            batch.attempt += 1
            batch.wake = now + context.patience(context.timing.resend_s, batch.attempt)
            self.counters["resends"] += 1
            for node in lagging:
                if node in context.up and not context.is_under_way(node, batch.sent_to_at(node)):
                    batch.resent(node, now)
                    context.send(node, message)
            if votes_again:
                votes.append(message)
                self._context.turn_bytes += sum(map(len, message.accept_registers))
        for number in finished:
            del self._batches[number]
        for batch in given_up:
            self._give_up_initial(batch)
        for message in votes:
            # The own acceptor takes nothing while its disk hangs, and when too much waits there it drops votes.
            self._vote(message)

    def _is_arriving(self, batch: Batch, lagging: list[int]) -> bool:
        """All who lack this large batch, and are up, may be about to get it. Repair would send it once more."""
        context = self._context
        awaited = [node for node in lagging if node in context.up]
        return (
            batch.bytes > LARGE_BYTES
            and bool(awaited)
            and context.now - batch.sent_at < _ARRIVAL_S_MAX
            and all([context.is_under_way(node, batch.sent_to_at(node)) for node in awaited])
        )

    def _tell_missed(self, batch: Batch) -> None:
        """Where the own acceptor has not taken the batch's steps, have it repaired by somebody who has."""
        context, nodes = self._context, batch.group.nodes
        if batch.has_steps and context.node in nodes and not batch.acks >> context.node & 1:
            for node in nodes:
                if batch.acks >> node & 1 and node in context.up:
                    context.send(node, Missed(batch.keys))
                    return

    @property
    def waiting(self) -> bool:
        """Something is on its way, or waits for that."""
        return bool(self.chains or self._batches)

    def status(self) -> dict[str, Any]:
        """Counters and gauges."""
        return {
            **self.counters,
            # Always zero. Published status keys are never removed.
            "solo_relays": 0,
            "followers": 0,
            "active_keys": len(self.chains),
            "batches_in_flight": len(self._batches),
            "round_ms": round(self._context.round_s * 1000, 3),
        }


def _unknown(reason: str) -> Result:
    return Result(UNKNOWN, f"the operation may or may not have happened: {reason}".encode(), 0)


_UNAVAILABLE: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas answered in time; nothing was changed, try again",
    0,
)
_NOT_BEGUN: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas votes yet, as `paxoskv status` shows; nothing was changed, try again",
    0,
)
