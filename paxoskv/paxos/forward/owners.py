"""Rule M10: how a node writes a key that it does not replicate.

It asks a replica for the ballot of the key's owner, and forwards to that ballot like a preempted proposer. It remains
the write's origin, so it can resolve the write itself if the owner fails. A replica that knows no owner becomes one.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.admission.large_values import small_bytes
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.outbox import split_by_size
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.messages import FindOwners, Owners
from paxoskv.paxos.propose.key_state import KeyState, Phase

# Allows for the record that the replica may have to load.
_KEY_BYTES: Final = 256


class _Lookup(NamedTuple):
    replica: int
    states: tuple[KeyState, ...]


class OwnerLookup:
    """Finds owners for keys in phase LOCATING. `retry` schedules an idle key."""

    def __init__(
        self, context: Context, detector: FailureDetector, forwarder: ForwardSender, retry: Callable[[KeyState], None]
    ) -> None:
        self._context = context
        self._detector = detector
        self._forwarder = forwarder
        self._retry = retry
        self.queued: dict[int, list[KeyState]] = {}
        """This iteration's keys, by the replica to ask."""
        self._sent: dict[int, _Lookup] = {}
        self._large: deque[tuple[KeyState, int, int]] = deque()
        """Located keys with large values, with ballot and size. Admission control could not know their size."""
        self._in_flight: list[tuple[Operation, int]] = []

    def locate(self, state: KeyState) -> bool:
        """Ask the key's usual coordinator, or another responsive replica. Returns False if there is none."""
        context = self._context
        for replica in (context.placement.coordinator(state.key), *state.group.nodes):
            if replica in self.queued or not self._detector.is_unresponsive(replica, False):
                state.start_locating(context.now + context.timeout(context.timing.resend_s))
                self.queued.setdefault(replica, []).append(state)
                return True
        return False

    def flush(self) -> None:
        """Send the queued requests."""
        context = self._context
        queued, self.queued = self.queued, {}
        for replica, states in queued.items():
            for part in split_by_size(states, _size, self._context.capacity.message_bytes):
                number = context.next_batch()
                self._sent[number] = _Lookup(replica, part)
                context.send(replica, FindOwners(number, tuple([state.key for state in part]), context.epoch))

    def on_owners(self, sender: int, message: Owners) -> None:
        """Forward to the reported ballots. A key without a reachable owner runs phase 1 at the next tick."""
        lookup = self._sent.pop(message.number, None)
        if lookup is None:
            return
        for state, ballot, size in zip(lookup.states, message.ballots, message.sizes, strict=False):
            if state.phase is not Phase.LOCATING:
                continue
            if size <= small_bytes(self._context):
                self._proceed(state, ballot)
            else:
                state.set_timer(float("inf"))
                self._large.append((state, ballot, size))
        self._advance_large()

    def _advance_large(self) -> None:
        self._in_flight = [each for each in self._in_flight if not each[0].done]
        room = self._context.capacity.window_bytes - sum([size for _, size in self._in_flight])
        while room > 0 and self._large:
            state, ballot, size = self._large.popleft()
            if state.phase is Phase.LOCATING:
                room -= size
                self._in_flight += [(operation, size) for operation in state.waiting[-1:]]
                self._proceed(state, ballot)

    def _proceed(self, state: KeyState, ballot: int) -> None:
        if ballots.node_of(ballot) in self._context.up:
            state.stop_locating()
            self._forwarder.forward(state, ballot)
        else:
            state.set_timer(self._context.now)

    def tick(self) -> None:
        """Ask elsewhere if a replica is unresponsive, and forget obsolete requests."""
        if self._large or self._in_flight:
            self._advance_large()
        for number, lookup in list(self._sent.items()):
            waiting = [state for state in lookup.states if state.phase is Phase.LOCATING]
            if not waiting or self._detector.is_unresponsive(lookup.replica, False):
                del self._sent[number]
                for state in waiting:
                    state.stop_locating()
                    self._retry(state)


def _size(state: KeyState) -> int:
    return _KEY_BYTES + len(state.key)
