"""Checks that a replay of a Paxos node's disk would repeat what the node did. Both simulators use it.

A wrong replay reaches a client only after a crash at the right moment, and a read from the right quorum. So the check
waits for neither. It recovers a second engine from the disk as it is now, and compares that with the running one.
"""

import random
from collections.abc import Container, Iterable, Mapping, Sequence

import msgpack

from paxoskv.core.blanks import is_blank
from paxoskv.paxos.ballot import ballot_of, is_bound, show_ballot, show_version
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import GcRequest, Message, Purged, Shortened
from paxoskv.paxos.records import Record, Records, with_bound
from paxoskv.paxos.recovery import FLOOR_KEY
from paxoskv.paxos.register import EMPTY
from paxoskv.wire import paxos


def as_loaded(row: bytes | None) -> bytes | None:
    """Return a row in the form that can be decoded. A blank gets the lowest bound that a load could give it."""
    return with_bound(row, 0) if row is not None and is_blank(row) else row


class ReplayCheck:
    """One comparison of a running engine with its disk.

    `rows` are the journal's committed rows, the last of which has the sequence number `committed`. The engine may not
    have heard of that commit yet. Nothing is required of the keys in `damaged`. A blank in `records` excuses nothing.
    """

    def __init__(
        self,
        live: PaxosEngine,
        records: Mapping[bytes, bytes],
        rows: Iterable[bytes],
        committed: int,
        damaged: Container[bytes] = (),
    ) -> None:
        self._live = live
        self._records = records
        self._journal = [paxos.CODEC.decode(entry) for row in rows for entry in msgpack.unpackb(row, use_list=False)]
        self._deleted_at = {
            key: position
            for position, entry in enumerate(self._journal)
            if isinstance(entry, GcRequest | Purged)
            for key in entry.keys
        }
        """By key: the position in the journal of its last drop or purge."""
        self._dropped = {
            tombstone
            for entry in self._journal
            if isinstance(entry, GcRequest)
            for tombstone in zip(entry.keys, entry.versions, strict=True)
        }
        """The keys and versions of the journal's drops."""
        self._committed = committed
        self._damaged = damaged
        self._crash = f"a crash of node {live.node} would"
        # A replay takes its map from the disk, and the acceptor's rules do not depend on it.
        self._recovered = PaxosEngine(live.node, 1, live.cluster_map, random.Random(0), stored=len(records))

    def run(self) -> None:
        """Raise AssertionError if a crash now would lose, or invent, a vote or a promise."""
        self._replay()
        live, recovered = self._live.acceptor, self._recovered.acceptor
        assert recovered.floor >= live.store.floor_at(self._committed), f"(C1) {self._crash} lower its floor"
        limit = self._live.proposer.take_overs.limit
        assert recovered.promise_floor >= limit, f"(P5) {self._crash} lose its reservation"
        # A key that neither engine has in memory is the same row for both.
        for key in sorted({*live.records.resident, *recovered.records.resident} - {FLOOR_KEY}):
            if key not in self._damaged:
                self._compare(self._record(self._live, key), self._record(self._recovered, key))

    def _replay(self) -> None:
        self._recover(())
        start = 0
        for position, entry in enumerate(self._journal):
            if isinstance(entry, Shortened):
                self._recover(self._journal[start:position])
                start = position
                self._check_skipped_votes(entry, position)
        self._recover(self._journal[start:])

    def _recover(self, entries: Sequence[Message]) -> None:
        while missing := self._recovered.recover(entries):
            self._recovered.loaded({key: self._records.get(key) for key in missing}, 0.0)

    def _check_skipped_votes(self, entry: Shortened, position: int) -> None:
        """Check rule U3's argument for the entry that the replay has reached: a skipped vote must have no effect.

        Its record has that vote or a later one, or else the journal goes on to delete the key. The record is then void,
        or in whatever state a checkpoint has saved since the deletion. A blank skips every vote (H8).
        """
        request = entry.request
        for key, version, base in zip(request.accept_keys, request.accept_versions, entry.bases, strict=True):
            record = self._record(self._recovered, key)
            found = record.accepted
            if base and found != base and key not in self._damaged and not record.is_blank:
                assert found >= version or self._deleted_at.get(key, -1) > position, (
                    f"(U3) {self._crash} skip its vote {show_version(version)} on {key!r} at {show_version(found)}"
                )

    def _record(self, engine: PaxosEngine, key: bytes) -> Record:
        return engine.records.resident.get(key) or Records(0).decode(key, as_loaded(self._records.get(key)))

    def _compare(self, before: Record, after: Record) -> None:
        """Require the node's durable state. A checkpoint may also have saved a later vote, but no later deletion."""
        key, crash, votes = before.key, self._crash, self._votes_since_commit(before)
        if (key, votes[-1][0]) in self._dropped and after.promised > ballot_of(votes[-1][0]):
            # A node may accept a tombstone again after it has dropped it. Replaying the drop removes that copy too, if
            # a higher promise has been saved. The drop and that Prepare alone would have left the same state.
            votes.append((0, EMPTY))
        durable = votes[-1][0]
        if after.is_blank:
            self._check_blank(before, after, durable)
            return
        if is_bound(durable) and (after.accepted, after.register) not in votes:
            # The row is readable again, or the replay has purged the blank and then repeated what the blank hides.
            assert after.accepted < durable, (
                f"(H2) {crash} give it a vote {show_version(after.accepted)} on {key!r} above its blank"
            )
            return
        assert after.accepted >= durable, f"(D1) {crash} lose its vote {show_version(durable)} on {key!r}"
        assert (after.accepted, after.register) in votes, (
            f"(D3) {crash} give it a vote {show_version(after.accepted)} on {key!r} that it does not have"
        )
        if self._is_promise_committed(before):
            assert after.promised >= before.promised, f"(A1) {crash} lose its promise on {key!r}"
            assert after.promised == before.promised, (
                f"(D3) {crash} give it a promise {show_ballot(after.promised)} on {key!r} that it does not have"
            )

    def _check_blank(self, before: Record, after: Record, durable: int) -> None:
        """Require a replay to leave a blank only for a blank row, with a bound above the durable state (H2, H8)."""
        key, crash = before.key, self._crash
        assert is_blank(self._records.get(key, b"")), f"(H2) {crash} give it a blank for the intact row of {key!r}"
        if is_bound(durable):
            return  # Neither engine knows what the blank hides.
        assert after.accepted > durable, f"(H8) {crash} give it a blank below its vote on {key!r}"
        if self._is_promise_committed(before):
            assert after.promised >= before.promised, f"(H8) {crash} give it a blank below its promise on {key!r}"

    def _is_promise_committed(self, record: Record) -> bool:
        """Whether the journal is known to have the record's promise.

        A record that was loaded again has no sequence number, although its promise may still wait for a commit. That
        shows only if replaying a purge erases the stored record. The reply to the Prepare still waits for that commit.
        """
        has_uncommitted_rows = self._live.acceptor.store.sequence - 1 > self._committed or self._live.durability.waiting
        if not record.sequence and has_uncommitted_rows and record.key in self._deleted_at:
            return False
        return record.sequence <= self._committed

    def _votes_since_commit(self, record: Record) -> list[tuple[int, bytes]]:
        """Return the record's versions and registers, from the current one back to the durable one."""
        votes = [(record.accepted, record.register)]
        sequence, older = record.sequence, record.prior
        while sequence > self._committed and older is not None:
            sequence, accepted, register, older = older
            votes.append((accepted, register))
        return votes
