"""A reference acceptor for each key of one node, fed with the requests in the node's journal.

The engine journals every step that it grants and no other (D3), so these acceptors must grant each one too. A step that
it refuses or ignores counts as a lost message. The reference has one key and no disk, and never copies a vote. So moves
and restarts are extensions, each with its own condition here.

A blank is no extension. The reference keeps the promise and the vote that the blank hides, so it must grant whatever
the blank grants, and only its true vote may count in a quorum.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable
from functools import partial

from paxoskv.core.result_table import ResultTable
from paxoskv.core.slots import key_slot
from paxoskv.paxos.ballot import is_bound
from paxoskv.paxos.messages import GcRequest, MapState, Message, Proposals, Purged, Reserved, SyncPage, TakeOver
from paxoskv.paxos.reference import (
    NO_BALLOT,
    NO_FLOORS,
    NO_VOTE,
    Ballot,
    CollectingAcceptor,
    Floors,
    Refusal,
    Version,
    Vote,
    highest_floors,
    includes,
)
from paxoskv.sim.engine.refinement.terms import RefinementError, Value, show, to_ballot, to_register, to_version
from paxoskv.sim.engine.refinement.tree import Offer, Promise, Tree

Recovered = Callable[[bytes], tuple[int, int, bytes]]
"""Returns a key's promise, accepted version and register on a node that has just restarted."""


class Acceptors:
    """One node's reference acceptors. Their promises and votes reach the trees only once they are durable (D1)."""

    def __init__(self, node: int, epoch: int, tree_of: Callable[[bytes], Tree], counts: Counter[str]) -> None:
        self._node = node
        self._tree_of = tree_of
        self._counts = counts
        self._acceptors: dict[bytes, CollectingAcceptor] = defaultdict(CollectingAcceptor)
        self._floors = NO_FLOORS
        self._uncommitted: deque[tuple[int, Callable[[], None]]] = deque()
        """Journal sequence numbers, each with an update of the durable state below."""
        self._sequence = 0
        self._durable: dict[bytes, tuple[Ballot, Vote]] = {}
        self._reached_in: dict[tuple[bytes, Ballot, Version], int] = {}
        """By state of an acceptor: the last journal row since the restart that has led to it."""
        self._hidden: dict[bytes, set[tuple[Ballot, Version]]] = defaultdict(set)
        """By key that was blank at its last restart: the uncommitted states that its unreadable row may hold."""
        self._committed = 0
        """The last committed row."""
        self._dropped: set[tuple[bytes, Version]] = set()
        """The tombstones whose drop this node has committed."""
        self._lost_promises: dict[bytes, Ballot] = {}
        """The highest promise that a damaged row has lost."""
        self._durable_floors = NO_FLOORS
        self._own_promises: dict[tuple[bytes, Ballot], Promise] = {}
        """The promises to this node's ballots since its last restart, durable or not."""
        self._promise_floor = self._floor_at_restart = NO_BALLOT
        self._reserved = NO_BALLOT
        """The durable reservation."""
        self._epoch = epoch
        self._stale_slots = 0

    def apply(self, sequence: int, journal: Iterable[Message]) -> None:
        """Apply one journal row."""
        self._sequence = sequence
        for entry in journal:
            if isinstance(entry, Proposals):
                self._vote(entry)
            elif isinstance(entry, GcRequest):
                self._collect(entry)
            elif isinstance(entry, SyncPage):
                self._adopt(entry)
            elif isinstance(entry, Purged):
                self._purge(entry)
            elif isinstance(entry, Reserved):
                self._reserve(to_ballot(entry.ballot))
            elif isinstance(entry, MapState):
                self._uncommitted.append((sequence, partial(self._install, entry)))

    def commit(self, sequence: int) -> None:
        """Make the rows up to `sequence` durable."""
        self._committed = max(self._committed, sequence)
        while self._uncommitted and self._uncommitted[0][0] <= sequence:
            self._uncommitted.popleft()[1]()

    def _acceptor_of(self, key: bytes) -> CollectingAcceptor:
        """Return the key's acceptor, with the floors that all of this node's keys share."""
        acceptor = self._acceptors[key]
        acceptor.floors, acceptor.promise_floor = self._floors, self._promise_floor
        return acceptor

    def _vote(self, request: Proposals) -> None:
        if request.epoch != self._epoch:
            raise RefinementError(f"(M2) node {self._node} votes in epoch {request.epoch} with map {self._epoch}")
        for key, packed in zip(request.prepare_keys, request.prepare_ballots, strict=True):
            ballot = to_ballot(packed)
            reply = self._acceptor_of(key).prepare(ballot)
            if isinstance(reply, Refusal):
                raise self._refused(key, f"a Prepare of {show(Version(ballot, 0))}")
            self._counts["promises checked"] += 1
            promise = Promise(reply, *self._floors)
            self._save(key, promise)
            if ballot.node == self._node:
                self._own_promises[key, ballot] = promise
        for key, packed, encoded in zip(
            request.accept_keys, request.accept_versions, request.accept_registers, strict=True
        ):
            acceptor, tree, version = self._acceptor_of(key), self._tree_of(key), to_version(packed)
            if acceptor.is_below_floors(version):
                if includes(acceptor.vote.version, version):
                    continue  # A duplicate breaks no promise.
                raise self._refused(key, f"an Accept of {show(version)}")
            before = acceptor.vote
            if (offer := tree.unconfirmed(version, encoded)) is not None:
                self._take_over(tree, packed, offer)
            else:
                if version not in tree.proposals and tree.is_alone(self._node, self._epoch):
                    if version < before.version and tree.is_overtaken(self._node, self._epoch, version):
                        self._counts["exempt: overtaken steps"] += 1
                        continue  # The acceptor keeps its later vote.
                    promises = {self._node: self._own_promise(tree, version.ballot)}
                    tree.propose(self._node, self._epoch, packed, encoded, promises)
                if isinstance(acceptor.accept(tree.vote_for(packed, encoded)), Refusal):
                    raise self._refused(key, f"an Accept of {show(version)}")
            if acceptor.vote is not before:
                self._counts["votes checked"] += 1
                self._save(key)

    def _refused(self, key: bytes, step: str) -> RefinementError:
        return self._tree_of(key).error(f"(D3) node {self._node} journals {step}, which the reference refuses")

    def offer(self, request: TakeOver) -> None:
        """Check a take-over that this node sends, which may be a retransmission."""
        columns = (request.accept_keys, request.accept_versions, request.accept_registers, request.bases)
        for key, packed, encoded, base in zip(*columns, strict=True):
            tree, version = self._tree_of(key), to_version(packed)
            promise = self._own_promise(tree, version.ballot)
            if promise.vote.version != to_version(base) or (base and not tree.has_voted(self._node, to_version(base))):
                raise tree.error(f"(P2) the base of {show(version)} is not the durable vote of node {self._node}")
            if version.ballot >= self._reserved:
                raise tree.error(f"(P5) node {self._node} sends {show(version)} without a durable reservation")
            tree.exposures.record_take_over(version.ballot, to_register(encoded), request.epoch)
            tree.offer(version, Offer(encoded, promise, Floors(to_version(request.floor), request.time_floor)))

    def check_page(self, page: SyncPage) -> None:
        """Check that a page which this node sends covers the promises that its restart may have lost."""
        if to_ballot(page.promise_floor) < self._floor_at_restart:
            raise RefinementError(f"(P5) node {self._node} sends a page without its promise floor")

    def _own_promise(self, tree: Tree, ballot: Ballot) -> Promise:
        if (tree.key, ballot) not in self._own_promises:
            raise tree.error(f"(P2) node {self._node} uses {show(Version(ballot, 1))} without promising it first")
        return self._own_promises[tree.key, ballot]

    def _take_over(self, tree: Tree, packed: int, offer: Offer) -> None:
        """Cast a vote that completes the phase 1 of a take-over. The engine journals only those that it grants."""
        acceptor, base = self._acceptor_of(tree.key), offer.promise.vote.version
        proposal = Vote(to_version(packed), to_register(offer.encoded)._replace(horizon=offer.floors))
        before, sender = acceptor.vote, proposal.version.ballot.node
        if self._node == sender:
            raise tree.error(f"(P4) node {sender} votes for {show(proposal.version)} before any peer has")
        if isinstance(acceptor.take_over(proposal, base), Refusal):
            rule = "P6" if acceptor.may_have_dropped_unseen(base, offer.floors) else "P3"
            raise tree.error(f"({rule}) node {self._node} grants {show(proposal.version)}, which the reference refuses")
        if proposal.version not in tree.proposals:
            self._counts["take-overs checked"] += 1
            promises = {sender: offer.promise, self._node: Promise(before, *self._floors)}
            tree.propose(sender, self._epoch, packed, offer.encoded, promises)

    def _reserve(self, ballot: Ballot) -> None:
        self._uncommitted.append((self._sequence, partial(self._store_reservation, ballot)))

    def _store_reservation(self, ballot: Ballot) -> None:
        self._reserved = max(self._reserved, ballot)

    def can_confirm(self, key: bytes, version: Version) -> bool:
        """Whether the reference would confirm the tombstone from this node's durable state."""
        promised, vote = self._durable.get(key, (NO_BALLOT, NO_VOTE))
        is_busy = self._tree_of(key).exposures.pinned(self._node, self._epoch) is not None
        return CollectingAcceptor(promised, vote, floors=self._durable_floors, is_busy=is_busy).confirm(version)

    def has_held(self, key: bytes, version: Version) -> bool:
        """Whether this node has durably had the tombstone, or a floor that covers it."""
        return self._tree_of(key).has_voted(self._node, version) or version <= self._durable_floors.version

    def _collect(self, request: GcRequest) -> None:
        """Replace tombstones with the floor and the time floor (R10)."""
        for key, version in zip(request.keys, map(to_version, request.versions), strict=True):
            tree, acceptor = self._tree_of(key), self._acceptor_of(key)
            value = acceptor.vote.register.value or Value()
            floors = Floors(version, ResultTable(value.table).highest_timestamp())
            if value.data is not None or not acceptor.drop(floors):
                raise tree.error(f"node {self._node} drops {show(version)}, but holds a value or a later promise")
            if value.guard:
                raise tree.error(f"(X1) node {self._node} drops {show(version)}, which has a guard")
            self._counts["tombstones collected"] += 1
            tree.collected.add(version)
            self._uncommitted.append((self._sequence, partial(self._dropped.add, (key, version))))
            self._save(key)
            self._raise_floors(acceptor.floors)

    def _adopt(self, page: SyncPage) -> None:
        """Extension: a move may copy any promise, and a vote that a majority of the old replicas holds (M5)."""
        for key, promised, packed, encoded in zip(page.keys, page.promised, page.versions, page.registers, strict=True):
            tree, acceptor = self._tree_of(key), self._acceptors[key]
            acceptor.promised = max(acceptor.promised, to_ballot(promised))
            if to_version(packed) > acceptor.vote.version:
                acceptor.vote = tree.vote_for(packed, encoded)
                if not tree.is_held_by_old_replicas(acceptor.vote.version, page.epoch):
                    raise tree.error(f"(M5) node {self._node} copies {show(acceptor.vote.version)} from a minority")
                self._counts["votes copied"] += 1
            self._save(key)
        self._raise_floors(Floors(to_version(page.floor), page.time_floor))
        self._promise_floor = max(self._promise_floor, to_ballot(page.promise_floor))
        self._reserve(to_ballot(page.promise_floor))

    def _purge(self, page: Purged) -> None:
        """Extension: a node may forget the keys of slots that its durable map says it has left (M8)."""
        for key in page.keys:
            if not self._is_stale(key):
                raise self._tree_of(key).error(f"(M8) node {self._node} purges a key that it still replicates")
            self._counts["records purged"] += 1
            self._acceptors.pop(key, None)
            self._save(key)

    def holds(self, key: bytes, version: Version) -> bool:
        """Whether this vote or a later one is durable."""
        return key in self._durable and self._durable[key][1].version >= version

    def durable_version(self, key: bytes) -> Version:
        """Return the version of the latest durable vote."""
        return (self._durable[key][1] if key in self._durable else NO_VOTE).version

    def check_bound(self, key: bytes, bound: Ballot) -> None:
        """Check that a blank's bound covers the durable promise and vote that it hides (H2, H8)."""
        promised, vote = self._durable.get(key, (NO_BALLOT, NO_VOTE))
        self._counts["bounds checked"] += 1
        if bound < promised or bound <= vote.version.ballot:
            raise self._tree_of(key).error(f"(H2) the bound of node {self._node} is below what its blank hides")

    def rewind(self, key: bytes, stored: Recovered) -> None:
        """Extension: an acceptor continues from a damaged row. What it has lost still counts in the key's tree."""
        ballot, packed, encoded = stored(key)
        promised, vote = to_ballot(ballot), self._tree_of(key).vote_for(packed, encoded) if packed else NO_VOTE
        self._acceptors[key] = CollectingAcceptor(promised, vote)
        self._record_loss(key)
        self._durable[key] = (promised, vote)

    def _record_loss(self, key: bytes) -> None:
        lost = self._durable.get(key, (NO_BALLOT, NO_VOTE))[0]
        self._lost_promises[key] = max(self._lost_promises.get(key, NO_BALLOT), lost)

    def restart(
        self, trees: Iterable[Tree], recovered: Recovered, promise_floor: Ballot, damaged: Container[bytes] = ()
    ) -> None:
        """Extension: a crash may lose any changes that were not committed. A checkpoint can have saved some of them.

        So each key must be in its durable state, or in one that an uncommitted row led to. A key whose row has been
        damaged may have any promise and any proposal. A key that is blank continues from its durable state.
        """
        if promise_floor < self._reserved:
            raise RefinementError(f"(P5) node {self._node} restarts with a promise floor below its reservation")
        self._promise_floor = self._floor_at_restart = promise_floor
        self._own_promises.clear()
        self._uncommitted.clear()
        self._floors = self._durable_floors
        for tree in trees:
            packed_ballot, packed, encoded = recovered(tree.key)
            durable = self._durable.get(tree.key, (NO_BALLOT, NO_VOTE))
            if is_bound(packed):
                self._hidden[tree.key].update(self._uncommitted_states(tree.key))
                promised, vote = durable
            else:
                promised, vote = to_ballot(packed_ballot), tree.vote_for(packed, encoded) if packed else NO_VOTE
            if (promised, vote.version) != (durable[0], durable[1].version):
                if tree.key in damaged:
                    self._record_loss(tree.key)
                elif vote is NO_VOTE and self._is_dropped_again(tree.key, promised):
                    self._counts["exempt: tombstones dropped again"] += 1
                elif promised < durable[0] or vote.version < durable[1].version:
                    raise tree.error(f"(A1) node {self._node} has lost a durable promise or vote in a restart")
                elif (promised, vote.version) not in self._recoverable_states(tree.key):
                    raise tree.error(f"(D3) node {self._node} restarts with a promise or vote that it did not have")
            if not is_bound(packed):
                self._hidden.pop(tree.key, None)
            tree.exposures.unpin(self._node)
            self._acceptors[tree.key] = CollectingAcceptor(promised, vote)
            self._store(tree.key, promised, vote, None)
            self._counts["uncommitted votes recovered"] += vote.version > durable[1].version
        self._reached_in.clear()
        self._committed = 0

    def _uncommitted_states(self, key: bytes) -> list[tuple[Ballot, Version]]:
        return [state[1:] for state, row in self._reached_in.items() if state[0] == key and row > self._committed]

    def _recoverable_states(self, key: bytes) -> list[tuple[Ballot, Version]]:
        """Return the states other than the durable one that a restart may find.

        A row that is readable again may have an uncommitted state of an earlier incarnation. The replay then adds the
        promises and votes that syncs have journaled for the blank.
        """
        promised, vote = self._durable.get(key, (NO_BALLOT, NO_VOTE))
        hidden = self._hidden.get(key, ())
        return self._uncommitted_states(key) + [(max(promised, each[0]), max(vote.version, each[1])) for each in hidden]

    def _is_dropped_again(self, key: bytes, promised: Ballot) -> bool:
        """Whether a replay may have left only this promise, by removing a tombstone that was accepted after its drop.

        With a promise above the tombstone's ballot, that is the state which the drop and a Prepare would have left.
        """
        durable, vote = self._durable.get(key, (NO_BALLOT, NO_VOTE))
        was_promised = promised == durable or self._reached_in.get((key, promised, vote.version), 0) > self._committed
        return (key, vote.version) in self._dropped and promised > vote.version.ballot and was_promised

    # Durable state.

    def _save(self, key: bytes, promise: Promise | None = None) -> None:
        acceptor = self._acceptors[key]
        self._reached_in[key, acceptor.promised, acceptor.vote.version] = self._sequence
        self._uncommitted.append((self._sequence, partial(self._store, key, acceptor.promised, acceptor.vote, promise)))

    def _store(self, key: bytes, promised: Ballot, vote: Vote, promise: Promise | None) -> None:
        self._durable[key] = (promised, vote)
        if promise is not None:
            self._tree_of(key).promises[promised, self._epoch][self._node] = promise
        elif vote is not NO_VOTE and not self._is_stale(key):
            if vote.version.ballot < self._lost_promises.get(key, NO_BALLOT):
                self._tree_of(key).void_votes.add((self._node, vote.version))
            else:
                self._tree_of(key).record_vote(self._node, self._epoch, vote)

    def _raise_floors(self, floors: Floors) -> None:
        self._floors = highest_floors(self._floors, floors)
        self._uncommitted.append((self._sequence, partial(self._store_floors, self._floors)))

    def _store_floors(self, floors: Floors) -> None:
        self._durable_floors = floors

    def _install(self, state: MapState) -> None:
        """Enter the map's epoch. The votes that the node keeps now count in that epoch's quorums."""
        is_new = state.epoch != self._epoch
        self._epoch, self._stale_slots = state.epoch, int.from_bytes(state.stale_slots, "little")
        if is_new:
            for key, (promised, vote) in self._durable.items():
                self._store(key, promised, vote, None)

    def _is_stale(self, key: bytes) -> bool:
        return bool(self._stale_slots and self._stale_slots >> key_slot(key) & 1)
