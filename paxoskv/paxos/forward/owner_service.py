"""A replica's side of an owner lookup (see `owners`)."""

from typing import Final

from paxoskv.paxos.admission.large_values import small_bytes
from paxoskv.paxos.admission.pending_loads import PendingLoads
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.recent_lookups import RecentLookups
from paxoskv.paxos.messages import FindOwners, Owners
from paxoskv.paxos.propose.batch import FastPrepares
from paxoskv.paxos.propose.key_state import Phase
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import is_tombstone

_TIMEOUT_S: Final = 1.0
_WAITING_MAX: Final = 256


class OwnerService(Component):
    """Acquires the requested keys if necessary, and reports their ballots."""

    def __init__(self, context: Context, records: Records, pending_loads: PendingLoads, proposer: Proposer) -> None:
        self._context = context
        self._records = records
        self._pending_loads = pending_loads
        self._proposer = proposer
        self.recent = RecentLookups(context)
        self.requests: list[tuple[int, FindOwners]] = []
        """Requests to answer once the proposer has usable ballots for their keys."""

    def on_find_owners(self, sender: int, request: FindOwners) -> None:
        """Start an identity write on each idle key. The forwarded write usually arrives in time to share its Accept."""
        context, proposer = self._context, self._proposer
        if not self._pending_loads.has(sender, request, request.keys):
            return
        self.requests.append((sender, request))
        self.recent.add(request.keys)
        for key in request.keys:
            record = self._records.resident[key]
            if len(record.register) > small_bytes(context):
                continue  # The sender runs phase 1 itself, once its window has room.
            if not record.owned and record.fast_write is None and key not in proposer.states:
                proposer.write_identity(key, record, context.now + _TIMEOUT_S, True)

    def flush(self) -> None:
        """Send the replies that are ready."""
        requests, self.requests = self.requests, []
        for sender, request in requests:
            if any(map(self._awaits_floor, request.keys)):
                self.requests.append((sender, request))
            else:
                found = tuple([self._ballot(key) for key in request.keys])
                sizes = tuple([self._size(key) for key in request.keys])
                self._context.send(sender, Owners(request.number, found, sizes))
        del self.requests[:-_WAITING_MAX]

    def _awaits_floor(self, key: bytes) -> bool:
        """Whether an absent key's ballot may prove to be below a floor. A write sent to it would get no result (B6).

        This includes a tombstone, which the other replicas may have dropped already, and a blank, which may hide one.
        """
        state, record = self._proposer.states.get(key), self._records.resident.get(key)
        if state is not None:
            is_preparing = state.phase in (Phase.PREPARING, Phase.BACKING_OFF)
        else:
            is_preparing = record is not None and isinstance(record.fast_batch, FastPrepares)
        return is_preparing and (record is None or not record.register or is_tombstone(record.register))

    def _ballot(self, key: bytes) -> int:
        state, record = self._proposer.states.get(key), self._records.resident.get(key)
        promised = 0 if record is None else record.promised
        if state is not None and state.phase in (Phase.PREPARING, Phase.OWNING):
            return max(state.ballot, promised)
        if state is not None and state.phase is Phase.FORWARDING:
            return max(state.forward_ballot, promised)
        if record is not None and not record.owned and record.fast_write is None and is_tombstone(record.register):
            return 0  # Its collection may be confirmed already, which has ended that ballot's ownership.
        return promised

    def _size(self, key: bytes) -> int:
        record = self._records.resident.get(key)
        return 0 if record is None else len(record.register)

    def peer_restarted(self, peer: int) -> None:
        """Drop the requests of the peer's previous incarnation (B9)."""
        self.requests = [request for request in self.requests if request[0] != peer]
