"""The coordinator's side of forwarding (protocol.md section 3).

A preempted node sends its operations to the key's new owner. If the owner rejects them or is unresponsive, they stay in
doubt and the node prepares the key at a higher ballot.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward import outbox as sizing
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.messages import ForwardReplies, ForwardReply
from paxoskv.paxos.propose.batch import LARGE_BYTES
from paxoskv.paxos.propose.evaluate import ForwardedRequest
from paxoskv.paxos.propose.evaluations import remember
from paxoskv.paxos.propose.key_state import KeyState

_KEYS_MAX: Final = 10_000
# Between similar nodes a forwarded request takes two or three round trips.
_SLOW_ROUNDS: Final = 8
# On slow links, a period without other writers lasts this many times the latest reply's latency. The estimate of the
# round trip is no use here: after a partition it is far too high, and a node that only forwards does not correct it.
_PERIOD_LATENCIES: Final = 4
# Far longer than any key's period, which would otherwise start again whenever another key makes room.
_OTHER_WRITE_KEPT_S: Final = 30.0
# Factor by which a duel's backoff shrinks each time it was long enough.
_SHORTER: Final = 0.9


class _Duel(NamedTuple):
    """The latest preemption of a key by a node that could not be forwarded to."""

    ballot: int
    ceiling_s: float
    """Upper bound of the backoff used."""
    until: float
    """A preemption after this time starts a new duel."""


class _OtherWrite(NamedTuple):
    """The latest write of a forwarded key that came from another node."""

    version: int
    seen_at: float


class SenderHost(Protocol):
    """The part of the proposer that the sender uses."""

    counters: dict[str, int]

    def finish(self, answers: list[tuple[Operation, Result]], jobs: list[ForwardedRequest]) -> None:
        """Return final results to clients."""

    def schedule_or_close(self, state: KeyState) -> None:
        """Schedule the key if it has more work, and close it otherwise."""

    def close(self, state: KeyState) -> None:
        """Discard the key's state."""

    def back_off(self, state: KeyState) -> None:
        """Run phase 1, possibly after a delay."""


class ForwardSender:
    """Forwards operations and tracks their replies."""

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        outbox: ForwardOutbox,
        host: SenderHost,
        read: Callable[[Operation], None],
    ) -> None:
        self._context = context
        self._detector = detector
        self._outbox = outbox
        self._host = host
        self._read = read
        self._pending: dict[int, KeyState] = {}
        self._given_up: dict[int, tuple[int, list[Operation]]] = {}
        """Ballot and operations of each abandoned request whose late reply could still be useful."""
        self.forward_until: dict[bytes, float] = {}
        """Keys that were recently forwarded successfully, and until when to keep forwarding them."""
        self._other_writes: dict[bytes, _OtherWrite] = {}
        self._duels: dict[bytes, _Duel] = {}

    @property
    def numbers(self) -> list[int]:
        """The numbers of all requests whose replies still matter."""
        return [*self._pending, *self._given_up]

    def take_recent_owner(self, state: KeyState) -> int:
        """Return the ballot to forward to, if forwarding the key worked recently, or 0. Each success counts once."""
        until = self.forward_until.pop(state.key, 0.0) if self.forward_until else 0.0
        record = state.record
        context = self._context
        if until <= context.now or record is None or record.promised < state.ballot:
            return 0
        return 0 if self._is_unresponsive(ballots.node_of(record.promised), state, state.waiting) else record.promised

    def forward(self, state: KeyState, ballot: int) -> None:
        """Send the key's unanswered writes, in order (B1), to the owner of `ballot`."""
        context = self._context
        peer = ballots.node_of(ballot)
        while gets := state.take_gets():  # A read that finds an expired value at once queues its get again.
            for operation in gets:
                self._read(operation)
        state.drop_answered()
        if not state.waiting and not state.in_doubt:
            self._host.close(state)
            return
        if sizing.exceeds_frame(state.in_doubt, context.value_bytes_max) or self._is_unresponsive(
            peer, state, state.in_doubt + state.waiting
        ):
            self._yield_to_rival(state, ballot)
            return
        # All in-doubt operations must go. New ones that do not fit wait for the next request.
        count = sizing.count_fitting(state.in_doubt, state.waiting, context.capacity.message_bytes)
        for operation in state.waiting[:count]:
            context.expose(operation, ballot)
        number, now = context.next_batch(), context.now
        state.start_forwarding(ballot, number, count, now, now + context.timeout(context.timing.resend_s))
        state.set_timer(now + context.timeout(context.timing.ping_after_s))
        self._pending[number] = state
        self._host.counters["relays_sent"] += 1
        self._outbox.forward(peer, number, state.key, ballot, state.in_doubt)

    def _yield_to_rival(self, state: KeyState, ballot: int) -> None:
        """Back off long enough for the owner of `ballot` to finish both phases.

        Promises wait for a commit and refusals do not, so an immediate retry would always preempt the rival's Accept.
        The rival's round-trip time is unknown, so the delay doubles whenever it proves too short.
        """
        context = self._context
        timing = context.timing
        ceiling = (4 + state.attempt) * max(timing.backoff_s_min, context.round_trip_s)
        last = self._duels.pop(state.key, None)
        if last is not None and context.now < last.until:
            ceiling = max(ceiling, last.ceiling_s * (2 if self._has_undone(state, last.ballot) else _SHORTER))
        ceiling = min(ceiling, timing.backoff_s_max)
        state.start_backoff(context.now + context.rng.uniform(ceiling / 2, ceiling))
        context.wake_by(state.wake)
        _make_room(self._duels, lambda duel: duel.until <= context.now)
        self._duels[state.key] = _Duel(ballot, ceiling, state.wake + timing.timeout_s_max)

    def _has_undone(self, state: KeyState, ballot: int) -> bool:
        """Whether this node has written the key above `ballot` without the rival completing a write."""
        if state.record is None:
            return False
        lineage = registers.decode(state.record.register).lineage
        theirs, own = [lineage.get(node, (0, 0))[1] for node in (ballots.node_of(ballot), self._context.node)]
        return ballots.ballot_of(theirs) < ballot < ballots.ballot_of(own)

    def on_answers(self, sender: int, message: ForwardReplies) -> None:
        """Handle results and NotHolder replies."""
        for answer in message.items:
            state = self._pending.get(answer.number)
            if state is None:
                self._remember_late(sender, answer)
            elif ballots.node_of(state.forward_ballot) != sender:
                continue
            elif answer.promised:
                self._refused(state, answer.promised)
                self._remember_late(sender, answer)
            else:
                self._answered(state, answer)

    def _answered(self, state: KeyState, answer: ForwardReply) -> None:
        answers = _pair(state.in_doubt, answer)
        if not all([operation.done for operation in state.in_doubt[: answer.start]]):
            # An earlier part was lost. Results must keep their order (X20), so these wait for the retransmission.
            for operation, result in answers:
                remember(operation, state.forward_ballot, result)
            return
        self._host.finish(answers, [])
        if answer.start + len(answers) < len(state.in_doubt):
            # More parts follow. A malformed reply is treated as no reply.
            return
        del self._pending[state.forward_number]
        state.stop_forwarding(False)
        state.drop_answered()
        if not self._was_slow(state) and self._has_other_writers(state):
            context = self._context
            self.forward_until.pop(state.key, None)
            _make_room(self.forward_until, lambda until: until <= context.now)
            self.forward_until[state.key] = context.now + context.timeout(context.timing.keep_forwarding_s)
        self._host.schedule_or_close(state)

    def _has_other_writers(self, state: KeyState) -> bool:
        """Whether another node has written the key lately. The register is decoded only once in each period.

        Otherwise a busy key would stay with the node that took it during a fault, and cost an extra hop for good.
        """
        context, last = self._context, self._other_writes.get(state.key)
        period_s = max(context.timing.keep_forwarding_s, _PERIOD_LATENCIES * (context.now - state.forwarded_at))
        if state.record is None or (last is not None and context.now < last.seen_at + period_s):
            return True
        lineage = registers.decode(state.record.register).lineage
        version = max([version for node, (_, version) in lineage.items() if node != context.node], default=0)
        self._other_writes.pop(state.key, None)
        if last is not None and last.version == version:
            return False
        _make_room(self._other_writes, lambda each: each.seen_at + _OTHER_WRITE_KEPT_S <= context.now)
        self._other_writes[state.key] = _OtherWrite(version, context.now)
        return True

    def _was_slow(self, state: KeyState) -> bool:
        """Whether the owner was much slower than this node would be, and should not keep setting the key's pace."""
        context = self._context
        if not context.round_trip_s or context.was_paused_since(state.forwarded_at):
            return False
        if sizing.exceeds_frame(state.waiting, context.value_bytes_max):
            return False  # Once in doubt, these would be too large to forward.
        return context.now - state.forwarded_at > max(
            context.timing.ping_timeout_s, _SLOW_ROUNDS * context.round_trip_s
        )

    def _refused(self, state: KeyState, promised: int, is_contended: bool = True) -> None:
        """Handle NotHolder or a timeout. Neither is definite, so the operations stay in doubt."""
        self._pending.pop(state.forward_number, None)
        self._given_up[state.forward_number] = (state.forward_ballot, state.in_doubt[:])
        state.note_ballot(max(promised, state.forward_ballot))
        state.stop_forwarding(is_contended)
        owner = ballots.node_of(promised)
        if promised > state.forward_ballot and owner != self._context.node:
            self.forward(state, promised)
            return
        self._host.counters["takeovers"] += 1
        self._host.back_off(state)

    def _remember_late(self, sender: int, answer: ForwardReply) -> None:
        """Keep the tentative results of an abandoned request, in case its ballot turns out to be chosen."""
        ballot, operations_ = self._given_up.get(answer.number, (0, []))
        if ballots.node_of(ballot) != sender:
            return
        end = answer.start + len(answer.results)
        for operation, result in _pair(operations_, answer):
            remember(operation, ballot, result)
        if end >= len(operations_) or not answer.results:
            del self._given_up[answer.number]

    def on_timeout(self, state: KeyState) -> None:
        """Wait, retransmit or preempt the owner. A live owner gets time, since preempting it starts a duel."""
        context = self._context
        owner = ballots.node_of(state.forward_ballot)
        size = _handled_bytes(state, state.in_doubt)
        is_large = size > LARGE_BYTES
        if not (is_large and self._may_be_copying(state, owner, size)) and self._detector.is_unresponsive(
            owner, is_large
        ):
            self._preempt_owner(state)
            return
        waited_s = context.now - state.forwarded_at
        is_too_late = waited_s > context.timeout(context.timing.owner_s)
        if is_too_late and not (is_large and self._detector.is_in_transit(owner, state.forward_sent_at, is_large)):
            self._refused(state, 0)
            return
        is_late = waited_s > context.timeout(context.timing.resend_s)
        if is_late and not is_large and self._detector.is_backlogged(owner, state.group):
            self._preempt_owner(state)
            return
        if state.forward_resend_at <= context.now:
            # The owner recognizes duplicates by request number.
            is_in_transit = self._detector.is_in_transit(owner, state.forward_sent_at, is_large)
            state.plan_forward_resend(state.forward_sent_at if is_in_transit else context.now, context.now + waited_s)
            if not is_in_transit:
                self._host.counters["resends"] += 1
                self._outbox.forward(owner, state.forward_number, state.key, state.forward_ballot, state.in_doubt)
            elif not is_large:
                self._preempt_owner(state)  # It is queued behind unrelated data, and other links may be free.

    def _may_be_copying(self, state: KeyState, owner: int, size: int) -> bool:
        """Whether copying `size` bytes could explain the owner's silence."""
        context = self._context
        last = max(
            state.forwarded_at, self._detector.last_heard.get(owner, 0.0), self._detector.busy_at.get(owner, 0.0)
        )
        return owner in context.up and context.now - last < size * context.timing.copy_byte_s

    def _is_unresponsive(self, peer: int, state: KeyState, forwarded: list[Operation]) -> bool:
        """Whether the peer is unresponsive, allowing for the size of these operations."""
        return self._detector.is_unresponsive(
            peer, peer in self._detector.busy_at and _handled_bytes(state, forwarded) > LARGE_BYTES
        )

    def _preempt_owner(self, state: KeyState) -> None:
        """Abandon the request and run phase 1, without a backoff because there is no live rival."""
        self._refused(state, 0, False)

    def peer_lost(self, peer: int) -> None:
        """Abandon the requests sent to the peer."""
        for state in list(self._pending.values()):
            if ballots.node_of(state.forward_ballot) == peer:
                self._refused(state, 0)

    def drop(self, state: KeyState) -> None:
        """Forget the key's request, which no client waits for any more."""
        self._pending.pop(state.forward_number, None)

    def tick(self) -> None:
        """Forget abandoned requests whose operations have all been answered."""
        for number, (_, operations_) in list(self._given_up.items()):
            if all(operation.done for operation in operations_):
                del self._given_up[number]


def _make_room[EntryT](entries: dict[bytes, EntryT], has_expired: Callable[[EntryT], bool]) -> None:
    """Drop the oldest entries while they have expired or are too many. Their keys may never be written again."""
    dropped: list[bytes] = []
    for key, entry in entries.items():
        if len(entries) - len(dropped) < _KEYS_MAX and not has_expired(entry):
            break
        dropped.append(key)
    for key in dropped:
        del entries[key]


def _handled_bytes(state: KeyState, forwarded: list[Operation]) -> int:
    return sizing.handled_bytes(forwarded, state.record.register if state.record else b"")


def _pair(forwarded: list[Operation], answer: ForwardReply) -> list[tuple[Operation, Result]]:
    """Match results to operations, stopping at the first result that is invalid for its operation."""
    found = []
    end = answer.start + len(answer.results)
    for operation, result in zip(forwarded[answer.start : end], answer.results, strict=False):
        if not operations.is_answer(operation.kind, result):
            break
        found.append((operation, result))
    return found
