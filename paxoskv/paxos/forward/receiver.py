"""The owner's side of forwarding (protocol.md section 3).

A request for the current ballot joins the key's next Accept. Any other is rejected immediately, so that its sender need
not wait for a timeout.
"""

from collections.abc import Mapping
from typing import Protocol

from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.messages import ForwardItem, Forwards
from paxoskv.paxos.propose.evaluate import ForwardedRequest
from paxoskv.paxos.propose.key_state import KeyState, Phase
from paxoskv.paxos.records import Record, Records


class ReceiverHost(Protocol):
    """The part of the proposer that the receiver uses."""

    counters: dict[str, int]

    @property
    def states(self) -> Mapping[bytes, KeyState]:
        """The state of each active key."""

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Create the key's state."""

    def schedule(self, state: KeyState) -> None:
        """Process the key at the end of the iteration."""


class ForwardReceiver:
    """Queues or rejects operations that other nodes forward."""

    def __init__(self, context: Context, records: Records, outbox: ForwardOutbox, host: ReceiverHost) -> None:
        self._context = context
        self._records = records
        self._outbox = outbox
        self._host = host

    def on_forwards(self, sender: int, message: Forwards) -> None:
        """Queue the requests whose key is owned, or being prepared, at exactly their ballot."""
        states, resident = self._host.states, self._records.resident
        for item in message.items:
            state = states.get(item.key)
            if state is None and (record := resident.get(item.key)) is not None and self._context.is_local(item.key):
                is_owned = record.owned and ballots.ballot_of(record.accepted) == record.promised == item.ballot
                if (is_owned and self._context.serving) or record.fast_write is not None:
                    state = self._host.open(item.key, record)
            if state is None:
                self._refuse(sender, item.number, item.key, item.ballot)
            else:
                self._take(state, item.ballot, ForwardedRequest(sender, item.number, _operations_of(item)))

    def _take(self, state: KeyState, ballot: int, job: ForwardedRequest) -> None:
        """Queue one request, unless it is a duplicate or for another ballot."""
        if state.ballot != ballot or state.phase not in (Phase.PREPARING, Phase.OWNING):
            self._refuse(job.origin, job.number, state.key, max(ballot, state.ballot))
        elif not state.has_request(job.origin, job.number):
            self._host.counters["relays_taken"] += 1
            state.enqueue_forwarded(job)
            self._host.schedule(state)

    def _refuse(self, origin: int, number: int, key: bytes, ballot: int) -> None:
        """Reply NotHolder.

        The reply carries at least the request's ballot, because 0 means success and the local promise may have been
        lost in a crash.
        """
        self._host.counters["relays_refused"] += 1
        record = self._records.resident.get(key)
        self._outbox.answer(origin, number, max(ballot, record.promised if record else 0), ())

    def reject_pending(self, state: KeyState, promised: int) -> None:
        """Reject all requests of a lost ballot, passing on any tentative results."""
        for job in state.take_forwarded():
            self._outbox.answer(job.origin, job.number, promised, job.results)

    def peer_restarted(self, peer: int) -> None:
        """Drop the requests of the peer's previous incarnation."""
        for state in self._host.states.values():
            state.drop_requests_of(peer)


def _operations_of(item: ForwardItem) -> list[Operation]:
    operations = []
    for entry in item.operations:
        operation = Operation(
            entry.kind, item.key, entry.argument, entry.condition, expiry=entry.expiry, retry=entry.retry
        )
        operation.number = entry.number
        operation.exposed = entry.exposed
        operations.append(operation)
    return operations
