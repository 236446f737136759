"""Seeded bugs for the Raft engine; see `harness.mutants`. Section numbers refer to the dissertation."""

from harness.mutants import SCANS_OF_BOTH, Mutant

_CHECKPOINTER = "paxoskv.raft.checkpoint:Checkpointer."
_ELECTION = "paxoskv.raft.election:Election."
_ENGINE = "paxoskv.raft.engine:RaftEngine."
_FOLLOWER = "paxoskv.raft.follower:Follower."
_LEADER = "paxoskv.raft.leader:Leader."
_LOG = "paxoskv.raft.log:Log."
_MACHINE = "paxoskv.raft.machine:StateMachine."
_ORIGIN = "paxoskv.raft.origin:Origin."
_PURGE = "paxoskv.raft.purge:Purge."
_SENDER = "paxoskv.raft.snapshot:Sender."

RAFT = (
    # Who may vote.
    Mutant(
        "a joining node votes",
        "4.1",
        _ELECTION + "on_vote_request",
        "if self.joining:",
        "if False:",
    ),
    Mutant(
        "a joining node votes as soon as it runs",
        "4.1",
        _ENGINE + "caught_up",
        "0 < election.term == log.term_at(log.committed)",
        "True or 0 < election.term",
    ),
    # Votes and terms.
    Mutant(
        "vote not persisted",
        "3.8",
        _ELECTION + "take_state",
        "return HardState(self.term, self.vote)",
        "return HardState(self.term, 0)",
    ),
    Mutant(
        "term not persisted",
        "3.8",
        _ELECTION + "take_state",
        "return HardState(self.term, self.vote)",
        "return None",
    ),
    Mutant(
        "vote given before its commit",
        "3.8",
        _ELECTION + "on_vote_request",
        "if self.is_durable:",
        "if True:",
    ),
    Mutant(
        "own vote counted before its commit",
        "3.8",
        _ELECTION + "_campaign",
        "self._ask(self.term, is_pre_vote=False, by_transfer=by_transfer)",
        "self._ask(self.term, is_pre_vote=False, by_transfer=by_transfer)\n    self._count(self._context.node)",
    ),
    Mutant(
        "two votes in a term",
        "3.4",
        _ELECTION + "on_vote_request",
        "self.vote in (0, sender)",
        "True",
    ),
    Mutant(
        "votes of past terms counted",
        "3.4",
        _ELECTION + "on_vote",
        "message.granted and self.role == CANDIDATE and message.term == self.term",
        "message.granted and self.role == CANDIDATE",
    ),
    Mutant(
        "election restriction left out",
        "3.6.1",
        _ELECTION + "on_vote_request",
        "(message.last_term, message.last_index) >= (log.last_term, log.last_index)",
        "True",
    ),
    Mutant(
        "the longer log wins, whatever its terms",
        "3.6.1",
        _ELECTION + "on_vote_request",
        "(message.last_term, message.last_index) >= (log.last_term, log.last_index)",
        "message.last_index >= log.last_index",
    ),
    Mutant(
        "pre-vote ignored",
        "9.6",
        _ELECTION + "_start_pre_vote",
        "if self._context.voters.nodes == (self._context.node,):",
        "if True:",
    ),
    Mutant(
        "a deposed leader goes on",
        "3.3",
        _ELECTION + "on_vote_request",
        "self.become_follower(message.term, 0)",
        "self.term, self.vote, self._changed = message.term, 0, True",
    ),
    # Replication and commitment.
    Mutant(
        "entry acknowledged before its commit",
        "10.2.1",
        _FOLLOWER + "end_iteration",
        "min(self._journal.durable_index, self._verified)",
        "self._verified",
    ),
    Mutant(
        "leader counts itself before its commit",
        "10.2.1",
        _ENGINE + "take_effects",
        "leader.durable = self.journal.durable_index",
        "leader.durable = self.log.last_index",
    ),
    Mutant(
        "answered before a majority has the entry",
        "3.5",
        _LEADER + "_majority_match",
        "matches[majority(voters) - 1]",
        "matches[0]",
    ),
    Mutant(
        "truncation of a committed entry",
        "3.5",
        _LOG + "merge",
        "    return 0\n",
        "    if entries:\n        del self._entries[previous_index + len(entries) - self.base_index :]\n    return 0\n",
    ),
    Mutant(
        "the entry before is not compared",
        "3.5",
        _LOG + "fits",
        "return self.term_at(previous_index) == previous_term",
        "return previous_index <= self.last_index",
    ),
    Mutant(
        "commits what was not verified",
        "3.5",
        _FOLLOWER + "_commit",
        "min(committed, self._verified)",
        "min(committed, self._log.last_index)",
    ),
    Mutant(
        "acknowledges in a later term what an earlier leader sent",
        "3.5",
        _FOLLOWER + "leader_changed",
        "self._verified = self._leader_committed",
        "self._leader_committed",
    ),
    Mutant(
        "conflicting entries stay",
        "3.5",
        _LOG + "merge",
        "if term == entry.term:",
        "if term is not None:",
    ),
    # At most once.
    Mutant(
        "forwarded twice, applied twice",
        "6.3",
        _LEADER + "on_forward",
        "if batch.number == number:",
        "if batch.number < number:\n            self._incoming.append(batch)\n        if batch.number == number:",
    ),
    Mutant(
        "a gap in the batches",
        "6.3",
        _LEADER + "on_forward",
        "if batch.number == number:",
        "if batch.number >= number > 0:",
    ),
    Mutant(
        "snapshot that loses the dedup table",
        "5.2, 6.3",
        _MACHINE + "base",
        "tuple(sessions)",
        "()",
    ),
    Mutant(
        "definite failure reported for a sent batch",
        "6.3",
        _ORIGIN + "leader_changed",
        "self._next = self._pending[0].batch.number if self._pending else self._number + 1",
        "self._next = self._pending[0].batch.number if self._pending else self._number + 1\n"
        "    for pending in self._pending:\n"
        "        for operation in pending.operations:\n"
        "            self._context.answer(operation, _UNAVAILABLE)",
    ),
    # Reads.
    Mutant(
        "stale leader answers reads",
        "6.4",
        _LEADER + "_is_confirmed",
        "return is_quorum(self._context.voters, heard)",
        "return True",
    ),
    Mutant(
        "reads before the term's first entry is committed",
        "6.4",
        _LEADER + "read",
        "if committed < self.first:",
        "if False:",
    ),
    Mutant(
        "reads before the index is applied",
        "6.4",
        _ORIGIN + "on_read_index",
        "self._ready.append((index, request.operations))",
        "self._ready.append((min(index, self._machine.applied), request.operations))",
    ),
    # Recovery, checkpoints, snapshots.
    Mutant(
        "journal replay that skips the last frame",
        "3.8",
        "paxoskv.sim.engine.replica:Replica.start",
        "for row in [(), *rows]:",
        "for row in [(), *rows[:-1]]:",
    ),
    Mutant(
        "entries applied again to newer records",
        "5",
        "paxoskv.raft.machine:StateMachine._evaluate",
        "if answer is None and record.version >= version:",
        "if False:",
    ),
    Mutant(
        "the base is later than the records",
        "L12",
        _CHECKPOINTER + "next_slice",
        "blobs = [(BASE_KEY, self._base_blob)]",
        "fields, base = msgpack.unpackb(self._base_blob), self._machine.base()\n"
        "        fields[:3] = base.index, base.term, base.sessions\n"
        "        fields[5] = [entry.encoded for entry in self._log.after(base.index, sys.maxsize)]\n"
        "        blobs = [(BASE_KEY, msgpack.packb(fields))]",
    ),
    Mutant(
        "a chunk overwrites newer records",
        "L12",
        _FOLLOWER + "on_chunk",
        "    # A delayed chunk",
        "    for key, blob in zip(message.keys, message.records):\n"
        "        if (record := self._machine.records.resident.get(key)) is not None:\n"
        "            record.value, record.version, *_ = records.parse(blob)\n"
        "    # A delayed chunk",
    ),
    Mutant(
        "a checkpoint forgets the entries after it",
        "5",
        _CHECKPOINTER + "begin",
        "self._election.term, self._election.vote, tail",
        "self._election.term, self._election.vote, []",
    ),
    Mutant(
        "a checkpoint forgets the vote",
        "5",
        _CHECKPOINTER + "begin",
        "self._election.term, self._election.vote, tail",
        "0, 0, tail",
    ),
    Mutant(
        "snapshot omits dirty records",
        "5",
        _SENDER + "_next_chunk",
        "if self._unsaved:",
        "if False:",
    ),
    # Tombstones.
    Mutant(
        "tombstones go without regard to the others",
        "L13",
        _PURGE + "tick",
        "min([self.base, *self._bases.values()])",
        "self.base",
    ),
    # Liveness.
    Mutant(
        "a vote that waits for its commit is never sent",
        "liveness",
        _ELECTION + "committed",
        "self._context.send(peer, vote)",
        "pass",
    ),
    Mutant(
        "reads that were on their way to a lost leader are forgotten",
        "liveness",
        _ORIGIN + "leader_changed",
        "self._reads += request.operations",
        "pass",
    ),
    Mutant(
        "a scan does not ask who leads",
        "6.4",
        _ENGINE + "scan",
        "self.submit([operation], now)",
        "self.context.advance(now)\n    self.context.in_flight += 1\n    self.scanner.take(operation)",
    ),
    *SCANS_OF_BOTH,
    Mutant(
        "an old answer of storage takes the place of what a snapshot has brought",
        "L12",
        "paxoskv.raft.loads:Loads.overtake",
        "self._overtaken.add(key)",
        "pass",
    ),
)

# Several hundred simulation runs do not detect these. In tests/raft, a transcript catches the first, `test_reads`
# the second, and `test_purge` those about tombstones.
RAFT_RARE = (
    Mutant(
        "commit of an earlier term's entry by counting",
        "3.6.2, figure 3.7",
        _LEADER + "commit",
        "or log.term_at(index) != self.term",
        "",
    ),
    Mutant(
        "an answer to an earlier round confirms a read",
        "6.4",
        _LEADER + "_is_confirmed",
        "follower.round >= round_",
        "follower.round >= round_ - 1",
    ),
    Mutant(
        "snapshot installed before its start index is applied",
        "5",
        _FOLLOWER + "on_install",
        "if machine.applied < message.since:",
        "if False:",
    ),
    Mutant(
        "tombstones purged once all nodes have applied them",
        "L13",
        _PURGE + "announce_base",
        "Checkpointed(term, self.base)",
        "Checkpointed(term, self._machine.applied)",
    ),
    Mutant(
        "tombstones purged ahead of the local base",
        "L13",
        _PURGE + "tick",
        "min([self.base, *self._bases.values()])",
        "min([self._machine.applied, *self._bases.values()])",
    ),
    Mutant(
        "a base counts before it is stored",
        "L13",
        _CHECKPOINTER + "begin",
        "self._base_index = base.index",
        "self._purge.base = self._base_index = base.index",
    ),
    Mutant(
        "a stale storage page is trusted",
        "L13",
        _PURGE + "_purge",
        "records.resident.get(key)",
        "records.admit(key, (1 << 20).to_bytes(8, 'big') + bytes(1))",
    ),
    Mutant(
        "chunks older than the base are replayed",
        "L13",
        "paxoskv.raft.recovery:Recovery._replay",
        "if message.index >= self._machine.applied + self._machine.is_mid_entry:",
        "if True:",
    ),
)
