"""Startup recovery: restore the last checkpoint, then replay the journal on top of it."""

from collections.abc import Sequence

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.raft import entry as entries
from paxoskv.raft import messages
from paxoskv.raft.checkpoint import BASE_KEY
from paxoskv.raft.configuration import decode_configuration
from paxoskv.raft.context import Context
from paxoskv.raft.election import Election
from paxoskv.raft.follower import Follower
from paxoskv.raft.log import Log
from paxoskv.raft.machine import Base, StateMachine
from paxoskv.raft.membership import Membership
from paxoskv.raft.messages import Message
from paxoskv.raft.purge import Purge


class Recovery:
    """Rebuilds the log, term, vote and state machine from storage."""

    def __init__(
        self,
        context: Context,
        log: Log,
        machine: StateMachine,
        election: Election,
        follower: Follower,
        purge: Purge,
        membership: Membership,
        has_records: bool,
    ) -> None:
        self._context = context
        self._log = log
        self._machine = machine
        self._election = election
        self._follower = follower
        self._purge = purge
        self._membership = membership
        self._base_wanted = has_records
        """Whether the stored base has yet to be loaded."""
        self.recovered_index = 0
        """Commit index found in the journal at startup."""
        self._replayed = 0
        """Number of messages already replayed from the current journal row."""

    def replay_row(self, journal: Sequence[Message]) -> list[bytes]:
        """Replay one journal row. If keys are returned, load them and call again with the same row."""
        if self._base_wanted:
            return [BASE_KEY]
        while self._replayed < len(journal):
            message = journal[self._replayed]
            if isinstance(message, messages.Install) and message.base.index > self._machine.applied:
                # The snapshot holds only changes after `since`, up to which this node had applied the log. The message
                # that announced that commit index may never have been journaled.
                self._log.committed = max(self._log.committed, message.since)
                if missing := self._apply_recovered(message.since):
                    return missing
            self._replay(message)
            self._replayed += 1
        if missing := self._apply_recovered(0):
            return missing
        self._replayed = 0
        self.recovered_index = self._log.committed
        self._membership.refresh()
        return []

    def _apply_recovered(self, least: int) -> list[bytes]:
        """Apply committed entries. Returns the keys that must be loaded to continue.

        Past index `least`, stop once memory is full: checkpoints cannot free any until recovery ends.
        """
        machine, capacity = self._machine, self._context.capacity
        while machine.applied < self._log.committed:
            if machine.applied >= least and self._machine.records.exceeds(capacity.excess_bytes):
                break
            machine.bytes_left = capacity.backlog_bytes
            index = machine.applied + 1
            entry = self._log.at(index)
            before = machine.applied_operations
            if machine.apply(index, entry) is None:
                if machine.applied_operations > before:
                    # Evicting without progress could drop loaded records before they are used.
                    self._machine.records.evict()
                if machine.bytes_left < 0:
                    continue
                return machine.missing_keys(entry)
            self._log.applied(index)
        return []

    def _replay(self, message: Message) -> None:
        log = self._log
        if isinstance(message, messages.Append):
            # A row may predate the base and hold entries that later rows overwrite.
            if log.fits(message.previous_index, message.previous_term, message.entries):
                log.merge(message.previous_index, message.entries)
                verified = message.previous_index + len(message.entries)
                log.committed = max(log.committed, min(message.committed, verified))
        elif isinstance(message, messages.HardState):
            self._election.restore(message)
        elif isinstance(message, messages.ChosenMap):
            self._membership.restore(ClusterMap.decode(message.map))
        elif isinstance(message, messages.Chunk):
            # Skip chunks older than the base: they could resurrect a key whose tombstone has been purged.
            if message.index >= self._machine.applied + self._machine.is_mid_entry:
                self._follower.take_records(message)
        else:
            assert isinstance(message, messages.Install)
            if message.base.index > self._machine.applied:
                self._follower.install(message.base)

    def restore_base(self, blob: bytes | None) -> None:
        """Restore the last checkpoint's metadata. `blob` is None if there was no checkpoint."""
        assert self._base_wanted, "only recovery loads the engine's own record"
        self._base_wanted = False
        if blob is None:
            return
        index, term, sessions, voted_term, vote, tail, *extension = entries.unpack(blob)
        configuration = None
        retries = b""
        if extension:
            chosen, applied, retries = extension
            self._membership.restore(ClusterMap.decode(chosen))
            configuration = None if applied is None else decode_configuration(applied)
        self._purge.base = index
        self._follower.install(Base(index, term, sessions, configuration, retries))
        self._election.restore(messages.HardState(voted_term, vote))
        for encoded in tail:
            self._log.append(entries.decode_entry(encoded))
