"""Checks Raft's safety properties (dissertation, figure 3.2) after every simulation step.

The paper's five properties and two more are checked:
- Election safety (L1): each term has at most one leader.
- Leader append-only (L2): a leader never removes its entries.
- Log matching (L3): logs that share an index and term are identical up to that index.
- Leader completeness (L4): all later leaders have every committed entry.
- State machine safety (L5): no two nodes apply different entries at one index.
- Durability (L6): everything a node acknowledges is durable and survives a restart.
- Pre-vote (L7): every election follows a successful pre-vote (9.6) or a leadership transfer.

Checks are incremental: an entry is examined when it is journaled, committed and applied. Logs are reconstructed from
journal rows, independently of the engine under test.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any

from paxoskv.core import operations
from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.core.engine import Effects, Engine
from paxoskv.raft.election import LEADER
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.messages import Append, Appended, Chunk, HardState, Install, Message, Vote, VoteRequest
from paxoskv.raft.records import Guarded


class View:
    """A log's entry terms, current term and vote, reconstructed from journal rows."""

    def __init__(self) -> None:
        self.base = 0
        self.term = 0
        self.vote = 0
        self._terms = [0]
        """Entry terms, starting at the base."""

    def copy(self) -> View:
        """Return an independent copy."""
        view = View()
        view.base, view.term, view.vote, view._terms = self.base, self.term, self.vote, self._terms.copy()
        return view

    @property
    def last(self) -> int:
        """Index of the last entry."""
        return self.base + len(self._terms) - 1

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if the index is compacted or past the end."""
        offset = index - self.base
        return self._terms[offset] if 0 <= offset < len(self._terms) else None

    def holds(self, index: int, term: int) -> bool:
        """Whether the entry is in the log or covered by the base."""
        return index < self.base or self.term_at(index) == term

    def take(self, message: Message) -> None:
        """Apply the next journal message."""
        if isinstance(message, HardState):
            assert (message.term, message.vote) >= (self.term, self.vote), "terms never decrease, votes never change"
            self.term, self.vote = message.term, message.vote
        elif isinstance(message, Append):
            terms = self._terms
            for index, entry in enumerate(message.entries, message.previous_index + 1):
                offset = index - self.base
                if offset > 0 and (offset >= len(terms) or terms[offset] != entry.term):
                    assert offset <= len(terms), f"entry {index} is journaled after a gap"
                    del terms[offset:]
                    terms.append(entry.term)
        elif isinstance(message, Install):
            self.rebase(message.base.index, message.base.term)

    def rebase(self, index: int, term: int) -> None:
        """Move the base to a snapshot's index and term."""
        if index > self.base:
            follows = self.term_at(index) == term
            self._terms = self._terms[index - self.base :] if follows else [term]
            self.base = index

    def append(self, term: int) -> None:
        """Append an entry of `term`."""
        self._terms.append(term)


class _Node:
    """The checker's model of one node."""

    def __init__(self) -> None:
        self.disk = View()
        """The durable log."""
        self.log = View()
        """The full log, including entries that are not yet durable."""
        self.queued: deque[tuple[int, Sequence[Message]]] = deque()
        self.led: tuple[int, int, int] | None = None
        """(term, last index, truncations), while it leads."""
        self.committed = 0
        """Highest commit index checked for this incarnation."""
        self.applied = 0


class Properties:
    """Checks a cluster of Raft engines. Implements `sim.engine.mode.Watch`."""

    def __init__(self) -> None:
        self._nodes: dict[int, _Node] = {}
        self._votes: dict[int, dict[int, int]] = {}
        """Durable votes, by term and voter."""
        self._pre_votes: dict[tuple[int, int], set[int]] = {}
        """Nodes that granted a pre-vote, by (candidate, term)."""
        self._leaders: dict[int, int] = {}
        """Leader of each term."""
        self._entries: dict[tuple[int, int], tuple[bytes, int, frozenset[bytes]]] = {}
        """(encoding, previous term, keys) of every entry ever journaled, by (index, term)."""
        self._chosen: dict[int, int] = {}
        """Term of each committed entry, by index."""
        self._committed_in: dict[int, int] = {}
        """Term in which each index was first seen to be committed."""
        self._voters: dict[tuple[int, int], ReplicaSet] = {}
        """Voters of every configuration ever journaled, by (index, term)."""
        self._states: dict[tuple[bytes, int], tuple[bytes | None, Guarded | None]] = {}
        """Values and guards by (key, version)."""
        self._damaged: set[int] = set()
        """The nodes whose records may be wrong: the damaged one, and any that one of these has sent a snapshot."""

    def record_damage(self, node: int, engine: Engine[Any] | None) -> None:
        """Stop comparing a node's records. Its log is still checked."""
        self._damaged.add(node)

    def started(self, node: int, engine: Engine[Any]) -> None:
        assert isinstance(engine, RaftEngine)
        known = self._nodes.setdefault(node, _Node())
        disk = known.disk
        election, log = engine.election, engine.log
        found = (election.term, election.vote)
        assert found >= (disk.term, disk.vote), f"(L6) node {node} has forgotten term or vote: {found}"
        known.queued.clear()
        known.led = None
        known.committed = known.applied = max(log.base_index - 1, disk.base - 1, 0)
        for index in range(max(log.base_index, disk.base), disk.last + 1):
            assert log.term_at(index) == disk.term_at(index), f"(L6) node {node} has forgotten entry {index}"
        # A checkpoint also stores the term, vote and log tail, and may become durable before the journal row.
        disk.term, disk.vote = found
        if log.base_index > disk.last:
            disk.rebase(log.base_index, log.base_term)
        for index in range(disk.last + 1, log.last_index + 1):
            term = log.term_at(index)
            assert term is not None
            disk.append(term)
        known.log = disk.copy()
        self._check_committed(node, known, engine)

    def journaled(self, node: int, sequence: int, journal: Sequence[Message]) -> None:
        self._nodes[node].queued.append((sequence, journal))

    def committed(self, node: int, sequence: int) -> None:
        known = self._nodes[node]
        while known.queued and known.queued[0][0] <= sequence:
            for message in known.queued.popleft()[1]:
                known.disk.take(message)
                if isinstance(message, HardState) and message.vote:
                    voted = self._votes.setdefault(message.term, {}).setdefault(node, message.vote)
                    assert voted == message.vote, f"node {node} votes twice in term {message.term}"

    def check_iteration(self, node: int, engine: Engine[Any], effects: Effects[Message]) -> None:
        assert isinstance(engine, RaftEngine)
        known = self._nodes[node]
        for message in effects.journal:
            known.log.take(message)
            if isinstance(message, Append):
                self._check_matching(message)
        log = engine.log
        assert known.log.last == log.last_index, f"node {node} has a log that differs from its journal"
        assert known.log.term_at(log.last_index) == log.last_term, (
            f"node {node} has a log that differs from its journal"
        )
        self._check_leader(node, known, engine)
        self._check_committed(node, known, engine)
        self._check_claims(node, known, engine, effects)

    def _check_matching(self, message: Append) -> None:
        previous = message.previous_term
        for index, entry in enumerate(message.entries, message.previous_index + 1):
            known = self._entries.get((index, entry.term))
            if known is None:
                keys = frozenset(key for batch in entry.batches for key in batch.keys)
                self._entries[index, entry.term] = (entry.encoded, previous, keys)
                if entry.configuration is not None:
                    self._voters[index, entry.term] = entry.configuration.voters
            else:
                same = known[:2] == (entry.encoded, previous)
                assert same, f"(L3) entry {index} of term {entry.term} differs between nodes"
            previous = entry.term

    def _check_leader(self, node: int, known: _Node, engine: RaftEngine) -> None:
        election, log = engine.election, engine.log
        if election.role != LEADER:
            known.led = None
            return
        term = election.term
        first = self._leaders.setdefault(term, node)
        assert first == node, f"(L1) nodes {first} and {node} both lead in term {term}"
        if known.led is None or known.led[0] != term:
            votes = [voter for voter, vote in self._votes.get(term, {}).items() if vote == node]
            assert is_quorum(engine.context.voters, votes), (
                f"(L6) node {node} leads in term {term} with {len(votes)} durable votes"
            )
            for index, chosen in self._chosen.items():
                # Delayed votes can elect a leader of an old term, which need not have entries committed since.
                assert term <= self._committed_in[index] or known.log.holds(index, chosen), (
                    f"(L4) node {node} leads in term {term} without the committed entry {index}"
                )
        else:
            kept = log.last_index >= known.led[1] and log.truncations == known.led[2]
            assert kept, f"(L2) node {node} truncated its log while leader"
        known.led = (term, log.last_index, log.truncations)

    def _check_committed(self, node: int, known: _Node, engine: RaftEngine) -> None:
        log, machine = engine.log, engine.machine
        assert log.committed <= log.last_index, f"node {node} has a commit index past the end of its log"
        for index in range(max(known.committed + 1, known.log.base), log.committed + 1):
            term = known.log.term_at(index)
            assert term is not None
            chosen = self._chosen.setdefault(index, term)
            self._committed_in.setdefault(index, engine.election.term)
            assert chosen == term, f"(L5) node {node} commits entry {index} of term {term}, not {chosen}"
        known.committed = max(known.committed, log.committed)
        if machine.applied <= known.applied:
            return
        assert machine.applied <= log.committed, f"node {node} applies an uncommitted entry"
        resident = engine.records.resident
        for index in range(max(known.applied + 1, known.log.base + 1), machine.applied + 1):
            for key in self._entries[index, self._chosen[index]][2]:
                record = resident.get(key)
                if record is not None and record.version and node not in self._damaged:
                    state = (record.value, record.guarded)
                    first = self._states.setdefault((key, record.version), state)
                    assert first == state, f"(L5) version {record.version} of {key!r} differs between nodes"
        known.applied = machine.applied

    def _check_claims(self, node: int, known: _Node, engine: RaftEngine, effects: Effects[Message]) -> None:
        disk = known.disk
        for target, sent in effects.sends.items():
            for message in sent:
                if isinstance(message, Appended):
                    held = known.log.term_at(message.match)
                    stored = held is None or disk.holds(message.match, held)
                    assert stored, f"(L6) node {node} acknowledges entry {message.match}, which is not on its disk"
                elif isinstance(message, Chunk | Install) and node in self._damaged:
                    self._damaged.add(target)
                elif isinstance(message, VoteRequest) and not (message.is_pre_vote or message.by_transfer):
                    asked = {node, *self._pre_votes.get((node, message.term), ())}
                    assert is_quorum(engine.context.voters, asked), (
                        f"(L7) node {node} skipped the pre-vote for term {message.term}"
                    )
                elif isinstance(message, Vote) and message.granted and message.is_pre_vote:
                    self._pre_votes.setdefault((target, message.term), set()).add(node)
                elif isinstance(message, Vote) and message.granted:
                    given = (disk.term, disk.vote)
                    assert given == (message.term, target), f"(L6) node {node} gives a vote that is not on its disk"
        for operation, result in effects.answers:
            index = engine.machine.index_of(result.version)
            if result.status < operations.ERROR_STATUS_MIN and index:
                term = self._chosen[index]
                holders = [number for number, other in self._nodes.items() if other.disk.holds(index, term)]
                assert any([is_quorum(voters, holders) for voters in self._voters_from(index, engine)]), (
                    f"(L6) {operation} is answered with only {len(holders)} durable copies"
                )

    def _voters_from(self, index: int, engine: RaftEngine) -> list[ReplicaSet]:
        """Return the voters that may have committed an entry: those in effect at its index, and all later ones."""
        start = max([at for at, term in self._voters if at <= index and self._chosen.get(at) == term], default=0)
        return [voters for (at, _), voters in self._voters.items() if at >= start] or [engine.context.voters]
