"""The follower role: accept entries and snapshots, and forward client requests (dissertation, chapters 3, 5 and 6).

Log matching (L3): entries are accepted only after the consistency check. The follower acknowledges and commits only the
prefix that it has verified against the current leader's log.
"""

from collections import deque
from typing import Final

from paxoskv.raft import records
from paxoskv.raft.context import Context
from paxoskv.raft.election import Election
from paxoskv.raft.journal import Journal
from paxoskv.raft.loads import Loads
from paxoskv.raft.log import Log
from paxoskv.raft.machine import Base, StateMachine
from paxoskv.raft.messages import (
    Append,
    Appended,
    Chunk,
    Expected,
    Install,
    ReadIndex,
    ReadRequest,
    Rejected,
    Stored,
)
from paxoskv.raft.origin import BEHIND, HANGING, LEADERLESS, REMOVED, Origin

_NEVER: Final = float("-inf")


class Lag:
    """Measures the apply lag in seconds. Entries vary too much in size to be a useful unit.

    A follower replies to a write when it applies it, so writes forwarded while it lags time out with an unknown
    outcome. One index is sampled at a time, from when it is known to be committed until it is applied.
    """

    def __init__(self, lag_s: float) -> None:
        self._lag_s = lag_s
        self._timed = 0
        self._timed_since = _NEVER
        self._in_time_at = _NEVER
        """Time at which a sample last finished within `lag_s`."""
        self.is_late = False
        """Whether a sample has exceeded `lag_s` since then."""

    def observe(self, committed: int, applied: int, now: float) -> None:
        """Update the sample with the leader's commit index and the local applied index."""
        is_overdue = now - self._timed_since > self._lag_s
        if applied < self._timed:
            self.is_late = self.is_late or is_overdue
            return
        if applied >= committed or not is_overdue:
            self._in_time_at, self.is_late = now, False
        self._timed, self._timed_since = committed, now

    def keeps_up(self, now: float) -> bool:
        """Whether a recent sample finished in time. This and `is_late` are both false until the first sample."""
        return now - self._in_time_at <= self._lag_s

    def leader_changed(self) -> None:
        """Discard the current sample, so that time without a leader does not count as lag."""
        self._timed, self._timed_since, self.is_late = 0, _NEVER, False


class Follower:
    """Follower state, kept across terms."""

    def __init__(
        self,
        context: Context,
        log: Log,
        machine: StateMachine,
        election: Election,
        journal: Journal,
        loads: Loads,
        origin: Origin,
    ) -> None:
        self._context = context
        self._log = log
        self._machine = machine
        self._election = election
        self._journal = journal
        self._loads = loads
        self._origin = origin
        self._verified = 0
        """Highest index known to match the current leader's log."""
        self._leader_committed = 0
        self._lag = Lag(context.timing.lag_s)
        self._round = 0
        """The leader's last read round."""
        self._answer_at_once = False
        self._answered = 0
        """Match index in the last Appended sent."""
        self._stored: deque[tuple[int, int, Stored]] = deque()
        """(journal sequence, peer, reply) for snapshot replies waiting for the disk."""
        self._newest_snapshot = (0, 0)
        """(term, number) of the newest snapshot from which a chunk has arrived."""
        self.may_copy = True
        """Whether this node follows a leader while it is joining. False on a new founder."""
        self.copied_keys = 0
        """Records received in snapshots."""
        self.counters = dict.fromkeys(
            ("ignored_while_disk_hangs", "ignored_while_behind", "chunks_taken", "snapshots_taken"), 0
        )

    @property
    def verified(self) -> int:
        """Highest index known to match the current leader's log."""
        return self._verified

    @property
    def _ignores_leader(self) -> bool:
        """An acknowledgement is a vote: it commits an entry, perhaps of a term that a lost disk has ended (N8)."""
        return self._election.joining and not self.may_copy

    def leader_changed(self) -> None:
        """Discard all knowledge of the previous leader's log."""
        self._verified = self._leader_committed = self._round = self._answered = 0
        self._answer_at_once = False
        self._stored.clear()
        self._lag.leader_changed()

    def peer_restarted(self, peer: int) -> None:
        """Discard unsent replies to the peer's previous incarnation."""
        self._stored = deque([stored for stored in self._stored if stored[1] != peer])

    # Entries.

    def on_append(self, sender: int, message: Append) -> None:
        """Handle AppendEntries (figure 3.1)."""
        if self._ignores_leader:
            return
        log = self._log
        previous = message.previous_index
        if message.term < self._election.term:
            # The rejection tells the stale leader about the newer term.
            self._reject(sender, previous, log.base_index)
            return
        self._election.record_contact(sender)
        if message.round > self._round or not message.entries:
            self._round = max(self._round, message.round)
            self._answer_at_once = True
        self._leader_committed = max(self._leader_committed, message.committed)
        if not log.fits(previous, message.previous_term, message.entries):
            self._answer_at_once = False  # The rejection serves as the reply.
            fallback = log.last_with_term_up_to(previous, message.previous_term)
            self._reject(sender, previous, max(fallback, log.base_index))
            return
        if message.entries:
            if not self._journal.takes_entries(open_term=message.previous_term < message.term):
                self.counters["ignored_while_disk_hangs"] += 1
                return
            if log.is_behind(self._machine.applied, self._context.capacity.unapplied_bytes):
                self.counters["ignored_while_behind"] += 1
                return
            first = log.merge(previous, message.entries)
            if first:
                self._journal.append(message, first)
                self._loads.prefetch(message.entries)
        self._verified = max(self._verified, previous + len(message.entries), log.base_index)
        self._commit(message.committed)

    def _reject(self, sender: int, previous_index: int, fallback: int) -> None:
        term = self._log.term_at(fallback)
        assert term is not None
        self._context.send(
            sender,
            Rejected(self._election.term, previous_index, fallback, term, self._machine.applied, self._round),
        )

    def _commit(self, committed: int) -> None:
        self._log.committed = max(self._log.committed, min(committed, self._verified))

    # Snapshots.

    def on_chunk(self, sender: int, message: Chunk) -> None:
        """Store a snapshot chunk, and acknowledge it once it is durable."""
        if message.term < self._election.term or self._ignores_leader:
            return
        self._election.record_contact(sender)
        # A delayed chunk of an older snapshot could overwrite newer records.
        snapshot = (message.term, message.snapshot)
        if snapshot < self._newest_snapshot:
            return
        self._newest_snapshot = snapshot
        machine = self._machine
        cached = machine.records
        # A chunk older than the applied state, even by part of an entry, could roll records back.
        if (
            message.index < machine.applied + machine.is_mid_entry
            or self._journal.is_backlogged
            or cached.bytes > 2 * cached.cache_bytes
        ):
            return
        self.take_records(message)
        self._journal.store(message)
        self.counters["chunks_taken"] += 1
        self.copied_keys += len(message.keys)
        answer = Stored(message.term, message.snapshot, message.number)
        self._stored.append((self._journal.sequence, sender, answer))

    def take_records(self, message: Chunk) -> None:
        """Merge a chunk's records into the cache, keeping the newer version of each."""
        machine = self._machine
        for key, blob in zip(message.keys, message.records, strict=True):
            value, version, expires_at, guarded = records.parse(blob)
            machine.records.put(key, value, version, expires_at, guarded)
            self._loads.overtake(key)
            if expires_at:
                machine.expiry_seen = True

    def on_install(self, sender: int, message: Install) -> None:
        """Complete a snapshot whose chunks have all been stored."""
        if message.term < self._election.term or self._ignores_leader:
            return
        self._election.record_contact(sender)
        machine = self._machine
        if machine.applied < message.since:
            # This node restarted and has not yet reapplied the log up to the snapshot's starting index.
            self._reject(sender, message.base.index, self._log.base_index)
            return
        if message.base.index > machine.applied:
            self.install(message.base)
            self._journal.install(message, self._log.last_index)
            self.counters["snapshots_taken"] += 1
            self._context.note("snapshot taken", peer=sender, since=message.since, index=message.base.index)
            self._origin.skipped(machine.sessions)
        answer = Stored(message.term, message.snapshot, message.number)
        # Even for a duplicate Install, the original may not be durable yet.
        awaited = self._journal.awaited
        if awaited:
            self._stored.append((awaited, sender, answer))
        else:
            self._context.send(sender, answer)
        self._verified = max(self._verified, self._log.base_index)

    def install(self, base: Base) -> None:
        """Advance the log and state machine to `base`, which the records already reflect."""
        if not self._log.rebase(base.index, base.term, base.configuration):
            # The log was discarded, so only its applied prefix still counts as durable.
            self._journal.rewind(self._machine.applied)
        self._machine.rebase(base)
        self._context.report_lost_changes()

    def committed(self, sequence: int) -> None:
        """Acknowledge the snapshot messages in journal rows up to `sequence`, which are now durable."""
        stored = self._stored
        while stored and stored[0][0] <= sequence:
            _, peer, answer = stored.popleft()
            self._context.send(peer, answer)

    # Replies to forwarded requests.

    def on_expected(self, sender: int, message: Expected) -> None:
        """Handle the leader's report of a gap in the batches, or that it has stepped down."""
        if message.term != self._election.term or sender != self._election.leader:
            return
        if message.number:
            self._origin.on_expected(message.number)
        else:
            self._election.leader_lost()

    def on_read_index(self, sender: int, message: ReadIndex) -> None:
        """Handle a read index, or the leader's report that it has stepped down."""
        if message.term != self._election.term or sender != self._election.leader:
            return
        if message.index < 0:
            self._election.leader_lost()
        else:
            self._commit(message.index)
            self._origin.on_read_index(message.number, message.index)

    def _request_read(self, number: int) -> None:
        self._context.send(self._election.leader, ReadRequest(self._election.term, number))

    # End of an iteration.

    def end_iteration(self) -> None:
        """Forward client requests to the leader and acknowledge durable entries."""
        context = self._context
        election = self._election
        leader = election.leader
        if not context.is_member:
            self._origin.refuse(REMOVED)
        if not leader or leader not in context.up:
            if election.is_isolated:
                self._origin.refuse(LEADERLESS)
            return
        origin = self._origin
        self._lag.observe(self._leader_committed, self._machine.applied, context.now)
        if origin.is_idle:
            pass
        elif self._leader_committed > self._log.last_index and self._journal.hangs:
            # Without acknowledgements the leader's send window fills, so the entries that clients wait for would never
            # arrive.
            origin.refuse(HANGING)
        elif self._leader_committed > self._machine.applied + context.capacity.lag or self._lag.is_late:
            origin.refuse(HANGING if self._journal.hangs else BEHIND)
        else:
            origin.request(self._request_read)
            if self._verified and self._lag.keeps_up(context.now):
                origin.forward(leader, election.term)
        match = min(self._journal.durable_index, self._verified)
        if (self._answer_at_once or match > self._answered) and election.is_durable:
            self._answer_at_once = False
            self._answered = match
            context.send(leader, Appended(election.term, match, self._round))
