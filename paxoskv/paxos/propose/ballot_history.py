"""Ballot selection. A node must never finish phase 1 twice with the same ballot for one key (A3)."""

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.propose.key_state import KeyState
from paxoskv.paxos.records import Record


class BallotHistory:
    """Remembers used rounds that the local acceptor's records do not show."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._round_min = 0
        """The highest abandoned round that the local acceptor never promised."""

    def abandon(self, state: KeyState) -> None:
        """Record that the key's current ballot must not be used again."""
        round_ = ballots.round_of(state.ballot)
        state.note_ballot(state.ballot)
        if state.record is None or ballots.round_of(state.record.promised) < round_:
            self._round_min = max(self._round_min, round_)

    def last_round(self, record: Record | None) -> int:
        """Return the round that a new Prepare for this record must exceed."""
        ballot = 0 if record is None else record.promised
        if (record is None or not record.register) and ballot < self._context.floor_ballot:
            # An acceptor without a record, or with a blank, refuses every ballot up to its floor.
            ballot = self._context.floor_ballot
        round_ = max(ballot, self._context.promise_floor) >> ballots.NODE_BITS
        return max(round_, self._round_min, self._context.round_min)
