"""Puts that a crowded node relays to the holders of their keys, in place of taking those; protocol.md section 3.

To take a key costs a round of promises on all replicas, and undoes whatever its holder has under way on it. With few
operations in flight that is the price of depending on nobody. With thousands, on keys that all nodes write, it is half
of what a cluster does. So these go where their keys are, as long as that is quick. They are plain puts, of which the
lineage tells all (5), so that nothing is lost where the holder does not answer and the key is taken after all.

Like other solo operations they get a chain as soon as anything else happens.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from paxoskv.core.operations import OK
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import MESSAGE_BYTES_MAX, OPERATION_BYTES
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.messages import PutRelays, RelayAnswer, put_answer
from paxoskv.paxos.propose.batch import SoloRelays
from paxoskv.paxos.propose.key_state import KeyState, is_plain_put
from paxoskv.paxos.records import Record

STEPS_MAX: Final = 64
"""A ballot is relayed to for so many steps. Then the key is taken, so that it comes to whoever goes on writing it."""
_NEVER: Final = float("-inf")


class SoloRelaying:
    """Those of one origin."""

    def __init__(
        self,
        context: Context,
        relaying: ForwardSender,
        counters: dict[str, int],
        open_chain: Callable[[bytes, Record], KeyState],
        ended: Callable[[Record], None],
    ) -> None:
        """`open_chain` begins a chain, which takes the solo operation on its key; `ended` is told that one is over."""
        self.on_their_way: list[SoloRelays] = []
        self._context = context
        self._relaying = relaying
        self._counters = counters
        self._open = open_chain
        self._ended = ended
        self._records: dict[int, Record] = {}
        """By the number of the relay."""
        self._wanted_at: dict[int, float] = {}
        """When each peer last asked for keys, or relayed."""
        self._avoided_until: dict[int, float] = {}

    def wants_keys(self, peer: int) -> None:
        """That peer writes keys which it does not hold, too."""
        self._wanted_at[peer] = self._context.now

    def _holders(self) -> list[int]:
        """The peers that are relayed to just now."""
        context = self._context
        now, timing = context.now, context.timing
        wanted_since = now - context.patience(timing.hint_s)
        return [
            peer
            for peer, wanted_at in self._wanted_at.items()
            if wanted_at >= wanted_since and self._avoided_until.get(peer, _NEVER) <= now and self._is_heard(peer)
        ]

    def _is_heard(self, peer: int) -> bool:
        """Who has anything to do with a crowded node says something in every round."""
        context = self._context
        quiet_s = context.now - context.heard.get(peer, _NEVER)
        return peer in context.up and quiet_s <= max(context.timing.silence_s, 2 * context.round_s)

    def relay(self, records: list[Record]) -> list[Record]:
        """Relay the solo operations on these keys, as far as they are better off at their holders; the others."""
        others: list[Record] = []
        by_holder: dict[int, list[Record]] = {peer: [] for peer in self._holders()}
        if not by_holder:
            return records
        for record in records:
            by_holder.get(record.promised & ballots.NODE_MAX, others).append(record)
        for peer, theirs in by_holder.items():
            if theirs:
                self._relay_to(peer, theirs, others)
        for counter in ("relays_sent", "solo_relays"):
            self._counters[counter] += len(records) - len(others)
        return others

    def _relay_to(self, peer: int, records: list[Record], others: list[Record]) -> None:
        """In one message. What is not relayed is added to `others`."""
        context = self._context
        solos = SoloRelays(peer, context.now)
        room = MESSAGE_BYTES_MAX
        rows: list[tuple[int, bytes, int, int, bytes]] = []
        for record in records:
            operation, ballot = record.solo, record.promised
            if (
                operation is None
                or operation.number
                or not is_plain_put(operation)
                or record.accepted - (ballot << ballots.STEP_BITS) >= STEPS_MAX
            ):
                others.append(record)
                continue
            key, value = record.key, operation.argument
            assert type(value) is bytes
            size = len(key) + len(value) + OPERATION_BYTES
            if size > room:
                others.append(record)
                continue
            room -= size
            operation.number = context.next_operation()
            operation.exposed = ballot
            number = solos.numbers[record] = context.next_batch()
            self._records[number] = record
            record.solos = solos
            if operation.deadline < solos.deadline:
                solos.deadline = operation.deadline
            rows.append((number, key, ballot, operation.number, value))
        if rows:
            context.send(peer, PutRelays(*zip(*rows, strict=True)))
            self.on_their_way.append(solos)

    def on_chosen(self, sender: int, numbers: Sequence[int], versions: Sequence[int]) -> list[RelayAnswer]:
        """The puts of these relays are chosen. End those that have no chain; the answers to the others."""
        context = self._context
        others: list[RelayAnswer] = []
        for number, version in zip(numbers, versions, strict=True):
            record = self._records.get(number)
            if record is None:
                others.append(put_answer(number, version))
                continue
            solos, operation = record.solos, record.solo
            assert type(solos) is SoloRelays
            assert operation is not None
            if solos.peer == sender:
                del self._records[number], solos.numbers[record]
                context.answer(operation, Result(OK, None, version))
                self._ended(record)
        return others

    def on_answers(self, sender: int, answers: Iterable[RelayAnswer]) -> list[RelayAnswer]:
        """End what went well, though it had a chain at its holder; the other answers, which are to chains by now."""
        others: list[RelayAnswer] = []
        for answer in answers:
            record = self._records.get(answer.number)
            if record is None:
                others.append(answer)
            elif answer.results and answer == put_answer(answer.number, answer.results[0].version):
                self.on_chosen(sender, (answer.number,), (answer.results[0].version,))
            else:
                solos, operation = record.solos, record.solo
                assert type(solos) is SoloRelays
                assert operation is not None
                if solos.peer != sender:
                    continue
                if answer.promised == operation.exposed:
                    # Nobody took it. So it is with all keys after a restart, and with those that have left memory.
                    self._avoid(sender)
                self._open(record.key, record)
                others.append(answer)
        return others

    def _avoid(self, peer: int) -> None:
        context = self._context
        self._avoided_until[peer] = context.now + context.patience(context.timing.hint_s)

    def hand_over(self, solos: SoloRelays, record: Record, chain: KeyState) -> None:
        """The chain, which has the operation, waits for the answer from now on."""
        number = solos.numbers.pop(record)
        del self._records[number]
        self._relaying.wait(chain, chain.unresolved[0].exposed, number, solos.sent_at)

    def peer_lost(self, peer: int) -> None:
        """Have chains for all that was relayed there."""
        for solos in self.on_their_way:
            if solos.peer == peer:
                self._give_chains(solos)

    def _give_chains(self, solos: SoloRelays) -> list[KeyState]:
        return [self._open(record.key, record) for record in list(solos.numbers)]

    def tick(self) -> None:
        """Take the keys whose holders are silent or slow."""
        context = self._context
        for solos in self.on_their_way:
            if not solos.numbers:
                continue
            if not self._is_heard(solos.peer) or self._relaying.is_slow(solos.sent_at):
                self._avoid(solos.peer)
                for chain in self._give_chains(solos):
                    self._relaying.take_over(chain)
            elif solos.deadline <= context.now:
                self._give_chains(solos)
        self.on_their_way = [solos for solos in self.on_their_way if solos.numbers]
