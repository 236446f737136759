"""Recognizes messages that no peer could send if all disks were intact (L20).

A node that has lost a vote or a part of its log can lead, or elect another node, against Raft's safety properties. The
log and the state machine assert those properties, and a journaled violation would end its receiver at every restart.
So the engine drops such a message before it changes anything, even the term or the election timer. That is as safe as
losing it. A conflict does not show which disk is damaged, so it is only counted.
"""

from collections.abc import Sequence

from paxoskv.raft.election import Election
from paxoskv.raft.entry import Entry
from paxoskv.raft.follower import Follower
from paxoskv.raft.log import Log
from paxoskv.raft.machine import Base, Session, StateMachine, expected
from paxoskv.raft.messages import Append, Appended, Chunk, Install, Message, Rejected
from paxoskv.raft.origin import Origin


class Conflicts:
    """Compares peers' messages with this node's state. It has no state of its own."""

    def __init__(
        self, node: int, log: Log, machine: StateMachine, election: Election, follower: Follower, origin: Origin
    ) -> None:
        self._node = node
        self._log = log
        self._machine = machine
        self._election = election
        self._follower = follower
        self._origin = origin

    def is_conflicting(self, sender: int, message: Message) -> bool:
        """Whether the message and this node's state cannot both be right."""
        election = self._election
        if message.term < election.term:
            return False  # A deposed leader's log may differ, and the handlers take nothing from it.
        is_current = message.term == election.term
        leader = election.leader if is_current else 0
        # A leader has every entry that a follower has verified or applied (L2, L4).
        if isinstance(message, Appended):
            return leader == self._node and message.match > self._log.last_index
        if isinstance(message, Rejected):
            return leader == self._node and message.applied > self._log.last_index
        if not isinstance(message, (Append, Chunk, Install)):
            return False
        if leader and leader != sender:  # (L1)
            return True
        # The sender's log must match up to here: it has all committed entries (L4), and keeps what it has sent (L2).
        shared = max(self._log.committed, self._follower.verified if is_current else 0)
        if isinstance(message, Install):
            return message.base.term > message.term or self._base_conflicts(message.base, shared)
        return isinstance(message, Append) and self._append_conflicts(message, shared)

    def _term_conflicts(self, index: int, term: int, shared: int) -> bool:
        """Whether no log that matches this one up to `shared` can have `term` at `index` (L8, L9)."""
        log = self._log
        if index < log.base_index:
            return term > log.base_term
        if index > shared:
            return term < (log.term_at(shared) or 0)
        return term != log.term_at(index)

    def _append_conflicts(self, message: Append, shared: int) -> bool:
        log, index = self._log, message.previous_index
        if self._term_conflicts(index, message.previous_term, shared):
            return True
        if index > shared and log.term_at(index) != message.previous_term:
            return False  # An ordinary mismatch, which the follower rejects.
        for position, entry in enumerate(message.entries):
            index += 1
            if index <= shared and self._term_conflicts(index, entry.term, shared):
                return True
            if index <= log.base_index:
                continue
            if log.term_at(index) != entry.term:
                return self._batches_conflict(index - 1, message.entries[position:])
            if log.at(index).encoded != entry.encoded:  # (L3)
                return True
        return False

    def _batches_conflict(self, previous_index: int, entries: Sequence[Entry]) -> bool:
        """Whether new entries repeat or skip a batch, or have one in this node's name that it has not made (L10)."""
        sessions: dict[int, Session] = {}
        for entry in entries:
            for batch in entry.batches:
                origin = batch.origin
                if origin not in sessions and (session := self._session_at(previous_index, origin)) is not None:
                    sessions[origin] = session
                if batch.number != expected(sessions, origin, batch.incarnation):
                    return True
                if origin == self._node and not self._origin.may_have_sent(batch):
                    return True
                sessions[origin] = Session(batch.incarnation, batch.number)
        return False

    def _session_at(self, index: int, origin: int) -> Session | None:
        """Return the origin's last batch up to `index`, which is at or after the applied index.

        The search ends at that batch, so a growing log is searched only once for each origin.
        """
        for earlier in range(index, self._machine.applied, -1):
            for batch in reversed(self._log.at(earlier).batches):
                if batch.origin == origin:
                    return Session(batch.incarnation, batch.number)
        return self._machine.sessions.get(origin)

    def _base_conflicts(self, base: Base, shared: int) -> bool:
        log, machine = self._log, self._machine
        if self._term_conflicts(base.index, base.term, shared):
            return True
        if base.index <= machine.applied:
            return False  # It is not installed.
        sessions = {origin: Session(incarnation, number) for origin, incarnation, number in base.sessions}
        known = dict(machine.sessions)
        if log.term_at(base.index) == base.term:
            # The entries after the base stay, and continue this log's sessions (L10).
            for index in range(machine.applied + 1, base.index + 1):
                for batch in log.at(index).batches:
                    known[batch.origin] = Session(batch.incarnation, batch.number)
            return sessions != known
        if self._node in sessions and sessions[self._node] > self._origin.last_batch:
            return True
        return any([origin not in sessions or sessions[origin] < session for origin, session in known.items()])
