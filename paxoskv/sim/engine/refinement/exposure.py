"""Where each write of one key was sent, as seen in its origin's messages and journal (B6, P7).

The engine notes the same ballot in `Operation.exposed`. The check does not trust that field, because a wrong value
there is exactly the fault that would let a write be applied twice.
"""

from collections import defaultdict

from paxoskv.core.operations import Operation
from paxoskv.paxos.reference import Ballot, Register


class Exposures:
    """The writes of one key, and the lowest ballot at which each may have been applied."""

    def __init__(self) -> None:
        self._submitted: dict[int, list[Operation]] = defaultdict(list)
        """The writes of clients and of the transaction layer, by origin."""
        self._lowest: dict[tuple[int, int], Ballot] = {}
        """By origin and the number that it has given the write."""
        self._pins: dict[int, tuple[Operation, int]] = {}
        """By origin: an unanswered write that it first sent in a take-over, and the epoch of that request."""

    def submit(self, origin: int, write: Operation) -> None:
        """Note a write that has reached its origin."""
        self._submitted[origin].append(write)

    def record_forward(self, origin: int, number: int, ballot: Ballot) -> Ballot:
        """Note a write that is forwarded to the owner of `ballot`. Returns the lowest ballot that it was sent to."""
        lowest = self._lowest[origin, number] = min(self._lowest.get((origin, number), ballot), ballot)
        return lowest

    def record_proposal(self, ballot: Ballot, register: Register) -> list[Operation]:
        """Note a register that the ballot's node proposes. Returns its own writes that are sent for the first time.

        An origin numbers its writes as it sends them, so its lineage entry covers all that this register can have.
        """
        origin = ballot.node
        last = register.lineage[origin].number if origin in register.lineage else 0
        new = [w for w in self._submitted[origin] if 0 < w.number <= last and (origin, w.number) not in self._lowest]
        self._lowest.update({(origin, write.number): ballot for write in new})
        return new

    def record_take_over(self, ballot: Ballot, register: Register, epoch: int) -> None:
        """Note a take-over. Its write pins the origin's record until it is answered, or the map changes."""
        for write in self.record_proposal(ballot, register):
            if write.number == register.lineage[ballot.node].number:
                self._pins[ballot.node] = (write, epoch)

    def unpin(self, origin: int, write: Operation | None = None) -> None:
        """End the pin of a write that has been answered, or with None that of an origin that has restarted."""
        if origin in self._pins and write in (None, self._pins[origin][0]):
            del self._pins[origin]

    def pinned(self, origin: int, epoch: int) -> Operation | None:
        """Return the write for whose sake the origin must confirm no tombstone in this epoch (P7)."""
        pin = self._pins.get(origin)
        return pin[0] if pin is not None and pin[1] == epoch else None

    def applicable(self, origin: int, horizon: Ballot, proposer: int, epoch: int) -> list[Operation]:
        """Return the origin's writes that a proposal with this horizon may apply.

        A write that was sent at or below the horizon may have been applied before a collection (B6). Only its origin
        can know better, and only while the write is pinned (P7).
        """
        pinned = self.pinned(origin, epoch) if origin == proposer else None
        return [
            write
            for write in self._submitted[origin]
            if self._lowest.get((origin, write.number), horizon) > horizon or write is pinned
        ]
