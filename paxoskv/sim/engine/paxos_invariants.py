"""Invariants of Paxos mode whose violation would reach a client only after several further faults."""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from paxoskv.core.cluster.quorum import is_majority, majority
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos.ballot import ballot_of, show_ballot, show_version
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Message, Proposals, SyncPage
from paxoskv.paxos.records import Record
from paxoskv.paxos.register import is_tombstone
from paxoskv.sim.engine.checkpoint_races import copies_or_deletes
from paxoskv.sim.engine.disk import Disk
from paxoskv.sim.replay_check import ReplayCheck

_SAMPLED_CHANGES: Final = 64


class RecoveryCheck:
    """Chooses the moments at which `ReplayCheck` compares one node with its disk.

    A comparison is slow, so it samples the changes of the database and cache. It follows each of them while records are
    being deleted or copied, or the journal has such an entry. Only then can a replay find a record that is not simply a
    later state of the one that the entry changed. It does the same while the disk has a blank.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._seen = (0, 0)
        self._changes = 0
        self._watched_until = -1
        """The journal position after the last deletion or copy, until a check has seen it trimmed."""

    def record_commit(self, journal: Iterable[Message]) -> None:
        """Note a row that has become durable."""
        if any(map(copies_or_deletes, journal)):
            self._watched_until = self._disk.boundary()

    def check(self, engine: PaxosEngine, uncommitted: Iterable[Iterable[Message]]) -> None:
        """Compare if it is due. The engine must know of every commit, as it does after an iteration."""
        disk = self._disk
        state = (disk.database_writes, engine.records.evictions if disk.has_uncommitted_rows else 0)
        if state == self._seen:
            return
        self._seen = state
        self._changes += 1
        is_watched = self._watched_until >= 0 or any(copies_or_deletes(entry) for row in uncommitted for entry in row)
        if is_watched or not self._changes % _SAMPLED_CHANGES or disk.blank_keys():
            self.compare(engine)
            if self._watched_until <= disk.trimmed:
                self._watched_until = -1

    def compare(self, engine: PaxosEngine) -> None:
        """Compare now. After a crash, the unreadable rows may stay so or be readable again."""
        disk = self._disk
        for records in (disk.records, disk.records | disk.unreadable) if disk.unreadable else (disk.records,):
            ReplayCheck(engine, records, disk.replay(), engine.acceptor.store.durable, disk.damaged).run()


class SyncInvariant:
    """Checks (M5): a replica finishes a page only when each vote that it held at the start is chosen or superseded.

    A replica may keep a vote that its sources' pages lack, if the ballot was prepared during the move. Any higher
    ballot then needs a majority of the new replicas too, so that vote cannot hide one. A joining replica has such votes
    from before its page was read, and one that stays has them if it reuses a page that it built for another node.
    """

    def __init__(self) -> None:
        self._votes: dict[bytes, dict[int, dict[int, int]]] = defaultdict(lambda: defaultdict(dict))
        """By key, ballot and node: the highest version that the node has journaled, a superset of its votes."""
        self._prepared_in: dict[tuple[bytes, int], int] = {}
        """By key and ballot: the earliest epoch in which a node has journaled its Prepare."""
        self._pages: dict[int, tuple[int, bytes]] = {}
        """By node: the epoch and start of the last page that it began."""
        self._held: dict[int, dict[bytes, int]] = defaultdict(dict)
        """By node and key: its vote when it began the key's page."""

    def record_start(self, node: int) -> None:
        """Forget the pages of the node's previous incarnation."""
        self._pages.pop(node, None)
        self._held.pop(node, None)

    def record_commit(self, node: int, journal: Iterable[Message]) -> None:
        """Note a row whose votes may be durable."""
        for entry in journal:
            if isinstance(entry, Proposals):
                self._record_votes(node, entry.accept_keys, entry.accept_versions)
                for prepare in zip(entry.prepare_keys, entry.prepare_ballots, strict=True):
                    self._prepared_in[prepare] = min(self._prepared_in.get(prepare, entry.epoch), entry.epoch)
            elif isinstance(entry, SyncPage):
                self._record_votes(node, entry.keys, entry.versions)

    def _record_votes(self, node: int, keys: Iterable[bytes], versions: Iterable[int]) -> None:
        for key, version in zip(keys, versions, strict=True):
            by_node = self._votes[key][ballot_of(version)]
            by_node[node] = max(by_node.get(node, 0), version)

    def check(self, engine: PaxosEngine, journal: Sequence[Message]) -> None:
        """Check the page that an iteration has finished, and note the votes if it has begun one."""
        node, epoch = engine.node, engine.context.epoch
        start, is_requested = engine.sync.position
        held = self._held[node]
        if held and self._pages[node][0] != epoch:
            held.clear()
        for key in [key for key in held if start is None or key < start]:
            self._check_vote(engine, key, held.pop(key))
        if start is not None and is_requested and self._pages.get(node) != (epoch, start):
            self._pages[node] = (epoch, start)
            # The votes of this iteration may have been cast after the node read its own page.
            recent = {key for entry in journal if isinstance(entry, Proposals) for key in entry.accept_keys}
            for key, record in engine.records.resident.items():
                # The sources may have no record of a partly collected tombstone. A blank's bound is no vote.
                if key >= start and key not in recent and record.register and not is_tombstone(record.register):
                    held[key] = record.accepted

    def _check_vote(self, engine: PaxosEngine, key: bytes, vote: int) -> None:
        group = engine.context.placement.replicas(key)
        is_new_ballot = self._prepared_in.get((key, ballot_of(vote))) == engine.context.epoch
        if group.is_joint and engine.node in group.new and not is_new_ballot:
            assert any(
                is_majority(group.old, {node for node, version in by_node.items() if version >= vote})
                for by_node in self._votes[key].values()
            ), f"(M5) node {engine.node} has synced {key!r} without disputing its vote {show_version(vote)}"


class SyncedPromises:
    """Checks (M5, P5): a replica that has synced refuses ballots below those that got a vote in an earlier epoch.

    A quorum had promised such a ballot, so one of the sources must pass the promise on, if only as a floor.
    """

    def __init__(self, record_of: Callable[[PaxosEngine, bytes], Record]) -> None:
        self._record_of = record_of
        self._ballots: dict[tuple[bytes, int], int] = defaultdict(int)
        """By key and epoch: the highest ballot of any durable vote."""
        self._checked: set[tuple[int, int]] = set()
        """Nodes, each with the epoch of a sync."""

    def record_commit(self, journal: Iterable[Message]) -> None:
        """Note a row that has become durable."""
        for entry in journal:
            if isinstance(entry, Proposals):
                for key, version in zip(entry.accept_keys, entry.accept_versions, strict=True):
                    self._ballots[key, entry.epoch] = max(self._ballots[key, entry.epoch], ballot_of(version))

    def check(self, engine: PaxosEngine, damaged: Container[bytes]) -> None:
        """Check the node's promises if it has just finished a sync, except on its `damaged` keys."""
        node, epoch, acceptor = engine.node, engine.context.epoch, engine.acceptor
        if engine.cluster_map.move is None or (node, epoch) in self._checked or not engine.move_progress().synced:
            return
        self._checked.add((node, epoch))
        floor = max(acceptor.promise_floor, ballot_of(acceptor.floor))
        for (key, voted_in), ballot in self._ballots.items():
            group = engine.context.placement.replicas(key)
            # The old replicas alone promise the ballot of a map that aborts a move (M13).
            if voted_in < epoch and group.is_joint and node in group.new and key != MAP_KEY and key not in damaged:
                assert max(floor, self._record_of(engine, key).promised) >= ballot, (
                    f"(M5) node {node} has synced {key!r} without the promise of ballot {show_ballot(ballot)}"
                )


class JoinInvariants:
    """Checks each register that a new replica copies against the journal entries of all nodes (M5).

    An illegal vote shows in a client history only if two reads reach two particular quorums before the key is written
    again. Random schedules almost never arrange that, so each copy is checked when it is made.
    """

    def __init__(self) -> None:
        self._recipients: dict[tuple[bytes, int], set[int]] = defaultdict(set)
        """By key and version: the nodes that have journaled it, a superset of those that accepted it."""

    def check(self, engine: PaxosEngine, journal: Sequence[Message]) -> None:
        """Check the journal entries of one engine iteration."""
        for message in journal:
            if isinstance(message, SyncPage):
                for key, version in zip(message.keys, message.versions, strict=True):
                    if version and message.epoch == engine.context.epoch:
                        self._check_copy(engine, key, version)
                    self._recipients[key, version].add(engine.node)
            elif isinstance(message, Proposals):
                for key, version in zip(message.accept_keys, message.accept_versions, strict=True):
                    self._recipients[key, version].add(engine.node)

    def _check_copy(self, engine: PaxosEngine, key: bytes, version: int) -> None:
        recipients = self._recipients[key, version]
        assert len(recipients) >= majority(engine.context.placement.replicas(key).old), (
            f"(M5) node {engine.node} copies version {version} of {key!r}, which no quorum has accepted"
        )
