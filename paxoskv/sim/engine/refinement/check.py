"""Observes the engines of one run through their requests, messages, journals and answers. It changes nothing."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.engine import Effects
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.ballot import is_bound
from paxoskv.paxos.messages import (
    Accepted,
    Forwards,
    GcReply,
    GcRequest,
    MapState,
    Message,
    Promised,
    Proposals,
    Reads,
    SyncPage,
    TakeOver,
    Versions,
)
from paxoskv.sim.engine.refinement.acceptors import Acceptors, Recovered
from paxoskv.sim.engine.refinement.terms import RefinementError, show, to_ballot, to_version
from paxoskv.sim.engine.refinement.tree import Proposal, Tree


class Refinement:
    """Records the first violation instead of raising it, so that the run can go on to show its effect on clients."""

    def __init__(self) -> None:
        self.violation = ""
        self.counts: Counter[str] = Counter()
        """How often each check, extension and exemption has applied."""
        self.ever_blank: dict[int, Container[bytes]] = {}
        """By node: the keys whose row has been unreadable. Only for those may it report a bound."""
        self._placements: dict[int, Placement] = {}
        self._trees: dict[bytes, Tree] = {}
        self._acceptors: dict[int, Acceptors] = {}
        self._prepares: dict[tuple[int, int, int], Proposals] = {}
        """Requests by sender, recipient and number, like the next three."""
        self._accepts: dict[tuple[int, int, int], Proposals] = {}
        """A retransmission replaces its original. It omits the keys whose votes the sender no longer counts."""
        self._reads: dict[tuple[int, int, int], Reads] = {}
        self._collections: dict[tuple[int, int, int], GcRequest] = {}
        self._applied: Counter[int] = Counter()
        """By node: how many entries of its next journal row the reference has seen already."""
        self._heads: dict[Operation, Proposal | None] = {}
        """For each unanswered operation, the highest chosen proposal when it was submitted."""

    def submitted(self, node: int, operation: Operation) -> None:
        """Note an operation on one key, from a client or the transaction layer."""
        tree = self._tree_of(operation.key)
        self._heads[operation] = tree.head
        if operation.kind != operations.GET:
            tree.exposures.submit(node, operation)

    def started(
        self,
        node: int,
        cluster_map: ClusterMap,
        recovered: Recovered,
        promise_floor: int,
        damaged: Container[bytes] = (),
    ) -> None:
        """Check the state that a node has recovered. It may have lost promises and votes on `damaged` keys."""
        if node not in self._acceptors:
            self._learn(cluster_map)
            self._acceptors[node] = Acceptors(node, cluster_map.epoch, self._tree_of, self.counts)
        self._applied[node] = 0
        self._run(self._acceptors[node].restart, self._trees.values(), recovered, to_ballot(promise_floor), damaged)

    def holds(self, node: int, key: bytes, accepted: int) -> bool:
        """Whether a node durably has this vote or a later one."""
        return node in self._acceptors and self._acceptors[node].holds(key, to_version(accepted))

    def is_shared(self, node: int, key: bytes, replicas: Iterable[int]) -> bool:
        """Whether all these replicas durably have a node's latest durable vote, or a later one."""
        version = self._acceptors[node].durable_version(key)
        return all([each in self._acceptors and self._acceptors[each].holds(key, version) for each in replicas])

    def rewind(self, node: int, key: bytes, stored: Recovered) -> None:
        """Continue from a node's damaged row."""
        self._run(self._acceptors[node].rewind, key, stored)

    def check_bound(self, node: int, key: bytes, bound: int) -> None:
        """Check a blank that a node has in memory."""
        self._run(self._acceptors[node].check_bound, key, to_ballot(bound))

    def committed(self, node: int, sequence: int) -> None:
        """Count the promises and votes that have become durable."""
        self._run(self._acceptors[node].commit, sequence)

    def check_iteration(self, node: int, effects: Effects[Message], next_row: int, later: Sequence[Message]) -> None:
        """Check everything that one iteration of a node does. `later` has the entries that wait for `next_row`."""
        journal = (effects.journal or later)[self._applied[node] :]
        self._applied[node] = len(later)
        if effects.sends or journal or effects.answers:
            self._run(self._check_effects, node, effects, effects.sequence or next_row, journal)

    def _run(self, check: Callable[..., None], *arguments: Any) -> None:
        if not self.violation:
            try:
                check(*arguments)
            except RefinementError as error:
                self.violation = str(error)

    def _tree_of(self, key: bytes) -> Tree:
        tree = self._trees.get(key)
        if tree is None:
            tree = self._trees[key] = Tree(key, self._placements, self.counts)
        return tree

    def _learn(self, cluster_map: ClusterMap) -> None:
        if cluster_map.epoch not in self._placements:
            self._placements[cluster_map.epoch] = Placement(cluster_map)

    def _check_effects(self, node: int, effects: Effects[Message], sequence: int, journal: Sequence[Message]) -> None:
        sent: list[Proposals] = []
        take_overs: list[TakeOver] = []
        confirmations: list[tuple[GcRequest, GcReply]] = []
        for peer, messages in effects.sends.items():
            for message in messages:
                if type(message) is Proposals:
                    self._accepts[node, peer, message.number] = message
                    if message.prepare_keys:
                        self._prepares[node, peer, message.number] = message
                    if message not in sent:
                        sent.append(message)
                elif type(message) is TakeOver:
                    self._accepts[node, peer, message.number] = message
                    take_overs.append(message)
                elif isinstance(message, Reads):
                    self._reads[node, peer, message.number] = message
                elif type(message) is Forwards:
                    self._check_forwards(node, message)
                elif type(message) is GcRequest:
                    self._collections[node, peer, message.number] = message
                elif type(message) is GcReply:
                    confirmations.append((self._collections[peer, node, message.number], message))
                elif type(message) is SyncPage:
                    self._acceptors[node].check_page(message)
                elif type(message) is Accepted:
                    self._check_accepted(node, self._accepts[peer, node, message.number], message)
                elif type(message) is Promised and message.accepted:  # An empty one only reports floors (P6).
                    self._check_promised(node, self._prepares[peer, node, message.number], message)
                elif isinstance(message, Versions) and message.versions:
                    self._check_versions(node, self._reads[peer, node, message.number], message)
        journaled: list[Proposals] = []
        for entry in journal:
            if type(entry) is Proposals:
                journaled.append(entry)
            elif type(entry) is GcRequest:
                self._check_drop(node, entry)
            elif type(entry) is MapState and entry.epoch not in self._placements:
                self._learn(ClusterMap.decode(entry.map))
        acceptors = self._acceptors[node]
        if sent or journaled:
            self._add_proposals(node, sent + journaled)
            for request in sent:
                self._check_sent(node, request)
        acceptors.apply(sequence, journal)
        for operation, result in effects.answers:
            self._check_answer(node, operation, result)
        # An iteration can end a pin, confirm a tombstone and begin another pin. Only that order is allowed.
        for asked, reply in confirmations:
            self._check_confirmations(node, asked, reply)
        for take_over in take_overs:
            acceptors.offer(take_over)

    def _check_forwards(self, node: int, message: Forwards) -> None:
        """The owner applies B6 to the ballot that a write carries, so that must not exceed the true one."""
        for item in message.items:
            tree = self._tree_of(item.key)
            for write in item.operations:
                self.counts["forwarded writes checked"] += 1
                if to_ballot(write.exposed) > tree.exposures.record_forward(node, write.number, to_ballot(item.ballot)):
                    raise tree.error(
                        f"(P7) node {node} forwards a write with a higher ballot than it was first sent at"
                    )

    def _check_confirmations(self, node: int, request: GcRequest, reply: GcReply) -> None:
        if request.drop:
            return
        for index, (key, version) in enumerate(zip(request.keys, map(to_version, request.versions), strict=True)):
            if index not in reply.exceptions:
                tree = self._tree_of(key)
                if not self._acceptors[node].can_confirm(key, version):
                    raise tree.error(f"node {node} confirms the tombstone {show(version)}, unlike the reference")
                self.counts["confirmations checked"] += 1
                tree.confirmations[version, request.epoch].add(node)

    def _check_drop(self, node: int, entry: GcRequest) -> None:
        """Every replica must have confirmed. The home's confirmation is no message, so its durable state stands in."""
        placement = self._placements[entry.epoch]
        for key, version in zip(entry.keys, map(to_version, entry.versions), strict=True):
            tree, home = self._tree_of(key), placement.home(key)
            confirmed = tree.confirmations[version, entry.epoch]
            for replica in placement.replicas(key).nodes:
                if not (self._acceptors[home].has_held(key, version) if replica == home else replica in confirmed):
                    raise tree.error(f"node {node} drops {show(version)} without the confirmation of node {replica}")

    def _add_proposals(self, node: int, requests: list[Proposals]) -> None:
        new: dict[tuple[int, bytes], tuple[int, bytes]] = {}
        for request in requests:
            for key in request.prepare_keys:
                self._tree_of(key)
            for key, packed, encoded in zip(
                request.accept_keys, request.accept_versions, request.accept_registers, strict=True
            ):
                if self._tree_of(key).is_new_proposal(node, request.epoch, to_version(packed)):
                    new[packed, key] = (request.epoch, encoded)
        for (packed, key), (epoch, encoded) in sorted(new.items()):
            self._trees[key].propose(node, epoch, packed, encoded)

    def _check_sent(self, node: int, request: Proposals) -> None:
        for key, packed, encoded in zip(
            request.accept_keys, request.accept_versions, request.accept_registers, strict=True
        ):
            tree = self._trees[key]
            version = to_version(packed)
            if tree.unconfirmed(version, encoded) is not None:
                raise tree.error(f"(P4) node {node} sends {show(version)} as an Accept before a peer has voted for it")
            tree.vote_for(packed, encoded)

    def _check_promised(self, node: int, request: Proposals, reply: Promised) -> None:
        refused = {refusal.key for refusal in reply.exceptions}
        prepares = zip(request.prepare_keys[reply.start :], request.prepare_ballots[reply.start :], strict=True)
        for (key, ballot), packed, encoded in zip(prepares, reply.accepted, reply.registers, strict=False):
            if key not in refused:
                tree = self._trees[key]
                promise = tree.promises[to_ballot(ballot), request.epoch].get(node)
                if (
                    promise is None
                    or promise.vote.version != to_version(packed)
                    or promise.floor > to_version(reply.floor)
                ):
                    raise tree.error(f"node {node} sends a promise that the reference has not durably made")
                if encoded:
                    tree.vote_for(packed, encoded)

    def _check_accepted(self, node: int, request: Proposals, reply: Accepted) -> None:
        refused = {refusal.key for refusal in reply.exceptions}
        for key, packed in zip(request.accept_keys, request.accept_versions, strict=True):
            if key not in refused:
                self._check_revealed(node, key, packed)

    def _check_versions(self, node: int, request: Reads, reply: Versions) -> None:
        for key, packed in zip(request.keys, reply.versions, strict=True):
            if is_bound(packed) and key in self.ever_blank.get(node, ()):
                self.counts["bounds reported"] += 1
            elif packed:
                self._check_revealed(node, key, packed)

    def _check_revealed(self, node: int, key: bytes, packed: int) -> None:
        tree, version = self._tree_of(key), to_version(packed)
        if not tree.has_voted(node, version):
            raise tree.error(f"node {node} reports a vote for {show(version)} that the reference has not durably cast")

    def _check_answer(self, node: int, operation: Operation, result: Result) -> None:
        if operation not in self._heads:
            return  # A scan.
        oldest = self._heads.pop(operation)
        self._trees[operation.key].exposures.unpin(node, operation)
        if result.status < operations.ERROR_STATUS_MIN:
            self.counts["answers checked"] += 1
            if operation.kind == operations.GET:
                self._trees[operation.key].check_read(oldest, result)
            else:
                self._trees[operation.key].check_write(operation, result)
