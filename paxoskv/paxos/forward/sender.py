"""Operations that are at another node, which holds their key; protocol.md section 3, "Relays, instead of duels"."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward import outbox as relays
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.messages import RelayAnswer
from paxoskv.paxos.propose.batch import LARGE_BYTES
from paxoskv.paxos.propose.evaluations import remember
from paxoskv.paxos.propose.key_state import BACKING_OFF, IDLE, RELAYING, KeyState, RelayJob

_HINTS_MAX: Final = 10_000
# Among equals a relay takes two rounds, or three.
_SLOW_ROUNDS: Final = 8
# By so much the pause of a duel shrinks each time that it was long enough.
_SHORTER: Final = 0.9


class _Duel(NamedTuple):
    """The last time that a key was lost to a node which could not be relayed to."""

    ballot: int
    ceiling_s: float
    """Of the pause that it was left."""
    until: float
    """After that the key's next loss is another matter."""


class Chains(Protocol):
    """What becomes of a chain beside being relayed; the proposer."""

    counters: dict[str, int]

    def finish(self, answers: list[tuple[Operation, Result]], jobs: list[RelayJob]) -> None:
        """These are the results."""

    def go_on(self, chain: KeyState) -> None:
        """Propose what waits, or close the chain."""

    def close(self, chain: KeyState) -> None:
        """Nothing is left to do."""

    def back_off(self, chain: KeyState) -> None:
        """Take the key, perhaps after a pause."""


class ForwardSender:
    """The chains whose operations were relayed, and what is known of relays that were given up."""

    def __init__(
        self, context: Context, mail: ForwardOutbox, chains: Chains, read: Callable[[Operation], None]
    ) -> None:
        self._context = context
        self._mail = mail
        self._chains = chains
        self._read = read
        self._relays: dict[int, KeyState] = {}
        self._given_up: dict[int, tuple[int, list[Operation]]] = {}
        """Relays that are waited for no more, as far as their operations are unanswered: the ballot and the list."""
        self.hints: dict[bytes, float] = {}
        """Keys of which a relay was answered, and until when the next operations had better go the same way."""
        self._duels: dict[bytes, _Duel] = {}

    @property
    def numbers(self) -> list[int]:
        """Of all relays whose answers still mean something."""
        return [*self._relays, *self._given_up]

    def hinted_ballot(self, chain: KeyState) -> int:
        """The ballot to relay to, since that was right a moment ago; 0 for none. A hint serves once."""
        hint = self.hints.pop(chain.key, 0.0) if self.hints else 0.0
        record = chain.record
        context = self._context
        if hint <= context.now or record is None:
            return 0
        return 0 if self._is_silent(ballots.node_of(record.promised), chain, chain.waiting) else record.promised

    def relay(self, chain: KeyState, ballot: int) -> None:
        """Send all unresolved operations on the key, ascending (B1), to the node that holds it at `ballot`."""
        context = self._context
        peer = ballots.node_of(ballot)
        pending = []
        for operation in chain.waiting:
            if operation.kind == operations.GET and not operation.done:
                self._read(operation)
            elif not operation.done:
                pending.append(operation)
        chain.waiting = []
        chain.unresolved = [operation for operation in chain.unresolved if not operation.done]
        if not pending and not chain.unresolved:
            self._chains.close(chain)
            return
        if relays.is_too_much(chain.unresolved, context.value_bytes_max) or self._is_silent(
            peer, chain, chain.unresolved + pending
        ):
            chain.waiting = pending
            self._take_turns(chain, ballot)
            return
        # All that is in doubt goes; of what is new, as much as a frame holds. It waits for its own relay.
        taken = relays.fitting(chain.unresolved, pending)
        for operation in pending[:taken]:
            operation.number = context.next_operation()
            operation.exposed = ballot
            chain.unresolved.append(operation)
        chain.waiting = pending[taken:]
        number = context.next_batch()
        self.wait(chain, ballot, number, context.now)
        self._chains.counters["relays_sent"] += 1
        self._mail.relay(peer, number, chain.key, ballot, chain.unresolved)

    def wait(self, chain: KeyState, ballot: int, number: int, sent_at: float) -> None:
        """For the answer to the relay of the chain's unresolved operations."""
        context = self._context
        chain.phase = RELAYING
        chain.relay_ballot = ballot
        chain.relay_number = number
        chain.relayed_at = chain.relay_sent_at = sent_at
        chain.relay_again = sent_at + context.patience(context.timing.resend_s)
        chain.wake = sent_at + context.patience(context.timing.question_s)
        self._relays[number] = chain

    def _take_turns(self, chain: KeyState, ballot: int) -> None:
        """A duel, then, with the node of `ballot`. It is left the two rounds that it needs: a refusal waits for no
        disk, and a promise does, so who took the key back at once would always be in time to undo the other's Accept.
        How long its rounds take nobody knows here, so it is left twice as long after each time that was too short."""
        context = self._context
        timing = context.timing
        ceiling = (4 + chain.attempt) * max(timing.backoff_s_min, context.round_s)
        last = self._duels.pop(chain.key, None)
        if last is not None and context.now < last.until:
            ceiling = max(ceiling, last.ceiling_s * (2 if self._has_undone(chain, last.ballot) else _SHORTER))
        ceiling = min(ceiling, timing.backoff_s_max)
        chain.phase = BACKING_OFF
        chain.wake = context.now + context.rng.uniform(ceiling / 2, ceiling)
        context.wake_by(chain.wake)
        if len(self._duels) >= _HINTS_MAX:
            self._duels.pop(next(iter(self._duels)))
        self._duels[chain.key] = _Duel(ballot, ceiling, chain.wake + timing.patience_s_max)

    def _has_undone(self, chain: KeyState, ballot: int) -> bool:
        """This node has written the key since it lost it to that ballot, on which nothing was done."""
        if chain.record is None:
            return False
        lineage = registers.decode(chain.record.register).lineage
        theirs, own = [lineage.get(node, (0, 0))[1] for node in (ballots.node_of(ballot), self._context.node)]
        return ballots.ballot_of(theirs) < ballot < ballots.ballot_of(own)

    def on_answers(self, sender: int, answers: Iterable[RelayAnswer]) -> None:
        """Results of relayed operations, or NotHolder."""
        for answer in answers:
            chain = self._relays.get(answer.number)
            if chain is None:
                self._remember_late(sender, answer)
            elif ballots.node_of(chain.relay_ballot) != sender:
                continue
            elif answer.promised:
                self._refused(chain, answer.promised)
                self._remember_late(sender, answer)
            else:
                self._answered(chain, answer)

    def _answered(self, chain: KeyState, answer: RelayAnswer) -> None:
        answers = _pair(chain.unresolved, answer)
        self._chains.finish(answers, [])
        if answer.start + len(answers) < len(chain.unresolved):
            # The rest follows, in another frame if it is large. If the holder talks nonsense, it is waited for as if it
            # had not answered.
            return
        del self._relays[chain.relay_number]
        # Empty, unless a frame with an earlier part was lost.
        chain.unresolved = [operation for operation in chain.unresolved if not operation.done]
        chain.phase = IDLE
        chain.attempt = 0
        if not self._was_slow(chain):
            if len(self.hints) >= _HINTS_MAX:
                self.hints.pop(next(iter(self.hints)))
            self.hints[chain.key] = self._context.now + self._context.patience(self._context.timing.hint_s)
        self._chains.go_on(chain)

    def _was_slow(self, chain: KeyState) -> bool:
        """The holder took many times as long as this node would have. Then the key had better be here: else a slow or
        distant node would keep it, and set the pace of all who want it."""
        context = self._context
        if not context.round_s or context.was_paused_since(chain.relayed_at):
            return False
        if relays.is_too_much(chain.waiting, context.value_bytes_max):
            return False  # Once in doubt, these could not be relayed any more.
        return self.is_slow(chain.relayed_at)

    def is_slow(self, sent_at: float) -> bool:
        """Whether a relay that was sent then would have been answered by now, among equals."""
        context = self._context
        return context.now - sent_at > max(context.timing.silence_s, _SLOW_ROUNDS * context.round_s)

    def _refused(self, chain: KeyState, promised: int) -> None:
        """No answer, or NotHolder: not definite, so the operations stay in doubt."""
        self._relays.pop(chain.relay_number, None)
        self._given_up[chain.relay_number] = (chain.relay_ballot, chain.unresolved[:])
        chain.round_seen = max(chain.round_seen, ballots.round_of(max(promised, chain.relay_ballot)))
        chain.phase = IDLE
        chain.attempt += 1
        holder = ballots.node_of(promised)
        if promised > chain.relay_ballot and holder != self._context.node:
            self.relay(chain, promised)
            return
        self._chains.counters["takeovers"] += 1
        self._chains.back_off(chain)

    def _remember_late(self, sender: int, answer: RelayAnswer) -> None:
        """The key was lost there, or is wanted back already. What the evaluations at that ballot were is worth knowing
        all the same: if it turns out that this history goes through that ballot, they are the results."""
        ballot, operations_ = self._given_up.get(answer.number, (0, []))
        if ballots.node_of(ballot) != sender:
            return
        end = answer.start + len(answer.results)
        for operation, result in _pair(operations_, answer):
            remember(operation, ballot, result)
        if end >= len(operations_) or not answer.results:
            del self._given_up[answer.number]

    def overdue(self, chain: KeyState) -> None:
        """A tick, and no answer yet. A holder that is alive is given time: to take its key would begin a duel."""
        context = self._context
        holder = ballots.node_of(chain.relay_ballot)
        size = _handled_bytes(chain, chain.unresolved)
        is_large = size > LARGE_BYTES
        if not (is_large and self._may_be_copying(chain, holder, size)) and context.is_silent(holder, is_large):
            self.take_over(chain)
            return
        waited_s = context.now - chain.relayed_at
        is_too_late = waited_s > context.patience(context.timing.holder_s)
        if is_too_late and not (is_large and context.is_under_way(holder, chain.relay_sent_at)):
            self._refused(chain, 0)
            return
        is_late = waited_s > context.patience(context.timing.resend_s)
        if is_late and not is_large and context.is_backlogged(holder, chain.group):
            self.take_over(chain)
            return
        if chain.relay_again <= context.now:
            # It may have been lost. If not, the holder knows it by its number.
            chain.relay_again = context.now + waited_s
            if not context.is_under_way(holder, chain.relay_sent_at):
                chain.relay_sent_at = context.now
                self._chains.counters["resends"] += 1
                self._mail.relay(holder, chain.relay_number, chain.key, chain.relay_ballot, chain.unresolved)
            elif not is_large:
                self.take_over(chain)  # It stands behind what is none of its business, and other links may be free.

    def _may_be_copying(self, chain: KeyState, holder: int, size: int) -> bool:
        """It has said nothing for no longer than so many bytes can keep it from that."""
        context = self._context
        last = max(chain.relayed_at, context.heard.get(holder, 0.0), context.busy_at.get(holder, 0.0))
        return holder in context.up and context.now - last < size * context.timing.copy_byte_s

    def _is_silent(self, peer: int, chain: KeyState, relayed: list[Operation]) -> bool:
        """Too silent to be sent these."""
        context = self._context
        return context.is_silent(peer, peer in context.busy_at and _handled_bytes(chain, relayed) > LARGE_BYTES)

    def take_over(self, chain: KeyState) -> None:
        """Give up its relay, and take the key."""
        chain.attempt = -1  # Nobody there to duel with, so there is no need to back off.
        self._refused(chain, 0)

    def peer_lost(self, peer: int) -> None:
        """What was on its way to or from that peer may be lost: do not wait for relays it had."""
        for chain in list(self._relays.values()):
            if ballots.node_of(chain.relay_ballot) == peer:
                self._refused(chain, 0)

    def drop(self, chain: KeyState) -> None:
        """Nobody waits for the chain's relay any more."""
        self._relays.pop(chain.relay_number, None)

    def tick(self) -> None:
        """Forget what answers could tell nobody."""
        for number, (_, operations_) in list(self._given_up.items()):
            if all(operation.done for operation in operations_):
                del self._given_up[number]


def _handled_bytes(chain: KeyState, relayed: list[Operation]) -> int:
    return relays.handled_bytes(relayed, chain.record.register if chain.record else b"")


def _pair(relayed: list[Operation], answer: RelayAnswer) -> list[tuple[Operation, Result]]:
    """The operations that a holder has answered, and how; up to the first answer that fits no operation of its kind."""
    found = []
    end = answer.start + len(answer.results)
    for operation, result in zip(relayed[answer.start : end], answer.results, strict=False):
        if not operations.is_answer(operation.kind, result):
            break
        found.append((operation, result))
    return found
