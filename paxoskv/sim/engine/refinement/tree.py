"""One key's tree of proposals. Each must have a parent that the reference allows, and the chosen ones form a chain."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.core.result_table import ResultTable, starting_at
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES, timestamp_of
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import reference
from paxoskv.paxos.reference import NO_VOTE, Ballot, Floors, Register, Version, Vote
from paxoskv.sim.engine.refinement.exposure import Exposures
from paxoskv.sim.engine.refinement.steps import Search
from paxoskv.sim.engine.refinement.terms import RefinementError, Value, show, to_register, to_version


class Promise(NamedTuple):
    """What an acceptor reports in phase 1."""

    vote: Vote
    floor: Version
    time_floor: int


class Offer(NamedTuple):
    """A take-over that has been sent. It becomes a proposal when a peer votes for it."""

    encoded: bytes
    promise: Promise
    """The sender's. Its vote is the base."""
    floors: Floors
    """What the request says that a register without a base starts from."""


@dataclass(eq=False)
class Proposal:
    """A node of the tree. An Accept does not name its parent, so all parents that the reference allows are kept."""

    vote: Vote
    encoded: bytes
    parents: list[Proposal] = field(default_factory=list)
    searches: list[Search] = field(default_factory=list)
    is_chosen: bool = False

    def ancestry(self, oldest: Version = NO_VOTE.version) -> Iterator[Proposal]:
        """Yield this proposal and its ancestors down to version `oldest`, newest first."""
        waiting = {self.vote.version: self}
        while waiting and (version := max(waiting)) >= oldest:
            proposal = waiting.pop(version)
            yield proposal
            for parent in proposal.parents:
                waiting[parent.vote.version] = parent


class Tree:
    """Everything that was proposed, durably promised and durably accepted for one key, on any node."""

    def __init__(self, key: bytes, placements: Mapping[int, Placement], counts: Counter[str]) -> None:
        self.key = key
        self.proposals: dict[Version, Proposal] = {}
        self.head: Proposal | None = None
        """The highest chosen proposal."""
        self.exposures = Exposures()
        self.promises: dict[tuple[Ballot, int], dict[int, Promise]] = defaultdict(dict)
        """By ballot and epoch, then by node."""
        self.offers: dict[Version, Offer] = {}
        self.confirmations: dict[tuple[Version, int], set[int]] = defaultdict(set)
        """By tombstone and epoch: the replicas that have confirmed it to a peer."""
        self.collected: set[Version] = set()
        """The tombstones that any replica has dropped."""
        self.void_votes: set[tuple[int, Version]] = set()
        """Votes against a promise that a node's disk has lost. It may report them, but they choose nothing."""
        self._votes: dict[Ballot, dict[int, dict[int, Vote]]] = defaultdict(lambda: defaultdict(dict))
        """By ballot, epoch and node: the last step that the node held in that epoch."""
        self._tails: dict[Ballot, Proposal] = {}
        self._taken_over: set[Ballot] = set()
        self._placements = placements
        self._counts = counts

    def error(self, text: str) -> RefinementError:
        """Describe a violation on this key."""
        return RefinementError(f"key {self.key!r}: {text}")

    def vote_for(self, packed: int, encoded: bytes) -> Vote:
        """Return the proposal that a message or record contains."""
        version = to_version(packed)
        proposal = self.proposals.get(version)
        if proposal is None or proposal.encoded != encoded:
            raise self.error(f"(A3) {show(version)} carries a register that its owner did not propose under it")
        return proposal.vote

    # Proposals.

    def unconfirmed(self, version: Version, encoded: bytes) -> Offer | None:
        """Return the take-over that this is, unless some vote for it is durable, which completes its phase 1."""
        offer = self.offers.get(version)
        if offer is None or offer.encoded != encoded or any(self._votes[version.ballot].values()):
            return None
        return offer

    def is_alone(self, node: int, epoch: int) -> bool:
        """Whether the node is the key's only replica."""
        return self._placements[epoch].replicas(self.key).nodes == (node,)

    def is_overtaken(self, node: int, epoch: int, version: Version) -> bool:
        """Whether a later step of the ballot has reached the only replica's acceptor first.

        Such a node sends no Accepts, so its steps appear in the order of its journal, not of their proposal. If the
        later step lacks this one's writes, the check of their answers fails.
        """
        tail = self._tails.get(version.ballot)
        is_late = tail is not None and version < tail.vote.version
        return is_late and version.ballot.node == node and self.is_alone(node, epoch)

    def is_new_proposal(self, node: int, epoch: int, version: Version) -> bool:
        """Whether an Accept of this version adds a proposal. A take-over is added by the vote that confirms it."""
        first = Version(version.ballot, 1)
        if version.ballot in self._taken_over and version.ballot not in self._tails:
            self._drop_superseded_offer(first, epoch)
        if version in self.proposals or version in self.offers or self.is_overtaken(node, epoch, version):
            return False
        if version.ballot in self._taken_over and not any(self._votes[version.ballot].values()):
            raise self.error(f"(P4) node {node} proposes {show(version)} before a peer has voted for {show(first)}")
        return version.ballot in self._tails or not self.is_alone(node, epoch)

    def _drop_superseded_offer(self, version: Version, epoch: int) -> None:
        """Forget a take-over whose ballot the peers have promised in a later Prepare. None may grant it any more."""
        peers = self.promises[version.ballot, epoch].keys() - {version.ballot.node}
        if reference.is_quorum(peers, self._placements[epoch].replicas(self.key).old):
            self._taken_over.remove(version.ballot)
            self.offers.pop(version, None)

    def offer(self, version: Version, offer: Offer) -> None:
        """Record a take-over that is being sent."""
        self.offers[version] = offer
        if version.ballot not in self._tails:
            self._taken_over.add(version.ballot)

    def propose(
        self, node: int, epoch: int, packed: int, encoded: bytes, promises: Mapping[int, Promise] | None = None
    ) -> None:
        """Add a version that has appeared for the first time, in an Accept of `node`.

        `promises` are those of a take-over. Otherwise only the durable ones count.
        """
        vote = Vote(to_version(packed), to_register(encoded))
        ballot, step = vote.version
        tail = self._tails.get(ballot)
        first = 1 if tail is None else tail.vote.version.step + 1
        if ballot.node != node or step < first:
            raise self.error(f"(A3) node {node} proposes {show(vote.version)}, which is not its next step")
        horizon = to_version(vote.register.value.horizon).ballot
        if ballot <= horizon:
            raise self.error(f"(B6) the ballot of {show(vote.version)} is not above its horizon")
        self.exposures.record_proposal(ballot, vote.register)
        applicable = {each: self.exposures.applicable(each, horizon, node, epoch) for each in vote.register.lineage}
        proposal = Proposal(vote, encoded)
        promises = promises or self.promises[ballot, epoch]
        parents = self._first_parents(vote, epoch, promises) if tail is None else [(tail, tail.vote.register)]
        for parent, register in parents:
            if reference.covers(vote.register, register):
                proposal.searches.append(Search(register, first, vote, applicable))
                proposal.parents += [] if parent is None else [parent]
        if not proposal.searches:
            wanted = "the highest vote in a quorum of durable promises" if tail is None else "the step before it"
            raise self.error(f"proposal {show(vote.version)} does not descend from {wanted}")
        self._counts["proposals checked"] += 1
        if self.key == MAP_KEY:
            self._counts["exempt: proposals of the map"] += 1  # The engine writes it without a client's request.
        elif not any(True for search in proposal.searches for _ in search):
            self._excuse(proposal.searches, f"no sequence of submitted writes leads to {show(vote.version)}")
        self.proposals[vote.version] = self._tails[ballot] = proposal

    def _excuse(self, searches: Collection[Search], violation: str) -> None:
        """Raise the violation, unless one of the searches that found nothing was incomplete."""
        if not any(search.is_cut_short for search in searches):
            raise self.error(violation)
        self._counts["exempt: searches cut short"] += 1

    def _first_parents(
        self, vote: Vote, epoch: int, promises: Mapping[int, Promise]
    ) -> Iterator[tuple[Proposal | None, Register]]:
        """Yield each proposal and register from which the owner of a new ballot may start."""
        replica_sets = self._replica_sets(vote, epoch)

        def is_quorum(nodes: Collection[int]) -> bool:
            return all(reference.is_quorum(nodes, replicas) for replicas in replica_sets)

        for limit in sorted({promise.vote.version for promise in promises.values()} - {NO_VOTE.version}, reverse=True):
            votes = {node: promise.vote for node, promise in promises.items() if promise.vote.version <= limit}
            if is_quorum(votes):
                highest = reference.highest_vote(votes.values())
                yield self.proposals[highest.version], highest.register
        # Without any vote, the register starts empty, with a horizon and watermarks that cover the quorum's floors.
        value = vote.register.value
        horizon = to_version(value.horizon)
        empty = {node: each for node, each in promises.items() if each.vote is NO_VOTE and each.floor <= horizon}
        for time_floor in sorted({promise.time_floor for promise in empty.values()}):
            if is_quorum([node for node, promise in empty.items() if promise.time_floor <= time_floor]):
                if time_floor <= timestamp_of(ResultTable(value.table).evicted_resent):
                    # It takes the place of the last collected tombstone.
                    last = max([each for each in self.collected if each <= min(horizon, vote.version)], default=None)
                    start = Value(horizon=value.horizon, table=starting_at(time_floor))
                    yield None if last is None else self.proposals[last], Register(start, {})
                return

    def _replica_sets(self, vote: Vote, epoch: int) -> tuple[tuple[int, ...], ...]:
        """Return the sets in each of which the proposal needs a majority (M4)."""
        group = self._placements[epoch].replicas(self.key)
        if not group.is_joint:
            return (group.old,)
        data = vote.register.value.data
        if self.key == MAP_KEY and data and ClusterMap.decode(data).range_of(key_slot(MAP_KEY)).new == group.old:
            return (group.old,)  # The old replicas alone may abort a move (M13).
        return group.old, group.new

    # Votes.

    def has_voted(self, node: int, version: Version) -> bool:
        """Whether the node has ever durably held a vote that counts for the version."""
        for votes in self._votes[version.ballot].values():
            if node in votes and reference.includes(votes[node].version, version):
                return True
        return any(voter == node and reference.includes(cast, version) for voter, cast in self.void_votes)

    def is_held_by_old_replicas(self, version: Version, epoch: int) -> bool:
        """Whether the version is chosen among the replicas that a move copies from."""
        replicas = self._placements[epoch].replicas(self.key).old
        return reference.is_chosen(version, self._votes[version.ballot][epoch], replicas)

    def record_vote(self, node: int, epoch: int, vote: Vote) -> None:
        """Count a durable vote, and check any proposal that it makes chosen."""
        votes = self._votes[vote.version.ballot][epoch]
        if node in votes and votes[node].version >= vote.version:
            return
        votes[node] = vote
        for version in sorted({each.version for each in votes.values()}):
            proposal = self.proposals[version]
            if not proposal.is_chosen and all(
                reference.is_chosen(version, votes, replicas) for replicas in self._replica_sets(proposal.vote, epoch)
            ):
                self._choose(proposal)

    def _choose(self, proposal: Proposal) -> None:
        proposal.is_chosen = True
        self._counts["chosen values checked"] += 1
        lower, higher = self.head or proposal, proposal
        if lower.vote.version > higher.vote.version:
            lower, higher = higher, lower
        if lower not in higher.ancestry(lower.vote.version):
            raise self.error(f"{show(lower.vote.version)} and {show(higher.vote.version)} are chosen on two branches")
        self.head = higher

    # Answers.

    def check_write(self, write: Operation, result: Result) -> None:
        """Check that a step in the chain gave this result to the write, or to another copy of it."""

        def is_copy(other: Operation | None) -> bool:
            return other is write or bool(other and write.retry and other.retry[:ID_BYTES] == write.retry[:ID_BYTES])

        searches = []
        for proposal in self.head.ancestry() if self.head else ():
            for search in proposal.searches:
                if any(map(is_copy, search.writes)):
                    if any(is_copy(step.operation) and step.result == result for steps in search for step in steps):
                        return
                    searches.append(search)
        self._excuse(searches, f"{write} is answered with {result}, which no chosen step gave it")

    def check_read(self, oldest: Proposal | None, result: Result) -> None:
        """Check that the result is a state in the chain, no older than `oldest`, the head when the read began."""
        if oldest is None and result == Value().read_result:
            return
        chain = list(self.head.ancestry((oldest.vote if oldest else NO_VOTE).version)) if self.head else []
        if any(proposal.vote.register.value.read_result == result for proposal in chain):
            return
        # A read that shares an Accept with writes may see the state between two of them.
        searches = [search for proposal in chain if proposal is not oldest for search in proposal.searches]
        if not any(step.value.read_result == result for search in searches for steps in search for step in steps):
            self._excuse(searches, f"a read returns {result}, which is stale or not chosen")
