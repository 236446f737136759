"""Single-decree Paxos on the cluster id, independent of the engine.

There are no requests or replies. Every node publishes its durable `Vote` in heartbeats and derives its next vote from
those that it has seen, so lost, repeated and reordered heartbeats are harmless:

    Prepare    a node promises a ballot of its own
    Promise    a node that sees a higher promise copies it
    Accept     the ballot's owner sees a majority of promises, and accepts their latest value or else its candidate
    Accepted   a node that sees an acceptance at or above its promise copies it
    Chosen     a majority has accepted the same ballot

Safety needs three things from the caller. It publishes a vote only once that is durable. A joining node does not vote.
A node that enters later stores the chosen id before it finishes joining, and no move begins without an id. All votes
therefore come from one node list, and since later lists are no shorter, any two majorities intersect.
"""

from typing import Final, NamedTuple

from paxoskv.core.cluster.quorum import majority

_NODE_IDS: Final = 256


class Vote(NamedTuple):
    """One node's acceptor state. A ballot is `round * 256 + node`; 0 means none."""

    promised: int = 0
    accepted: int = 0
    value: str = ""


class IdAgreement:
    """One node's view of the agreement."""

    def __init__(self, node: int, cluster_size: int, vote: Vote, candidate: str) -> None:
        """`vote` comes from this node's disk. `candidate` is the random id that it proposes if it is free to."""
        self._node = node
        self._majority = majority(range(cluster_size))
        self._candidate = candidate
        self._votes = {node: vote}

    @property
    def vote(self) -> Vote:
        """This node's durable vote."""
        return self._votes[self._node]

    def record_vote(self, node: int, vote: Vote) -> None:
        """Record the durable vote of a peer or of this node."""
        self._votes[node] = vote

    def chosen(self) -> str:
        """Return the chosen id, or an empty string if the votes seen so far prove none."""
        ballots = [vote.accepted for vote in self._votes.values()]
        for vote in self._votes.values():
            if vote.accepted and ballots.count(vote.accepted) >= self._majority:
                return vote.value
        return ""

    def next_vote(self, timed_out: bool) -> Vote:
        """Return the vote to store next, which may be the current one. A timeout starts a higher ballot."""
        own, votes = self.vote, list(self._votes.values())
        ballot = max([vote.promised for vote in votes])
        if not ballot or (timed_out and len(votes) >= self._majority):
            return Vote((ballot // _NODE_IDS + 1) * _NODE_IDS + self._node, own.accepted, own.value)
        promises = [vote for vote in votes if vote.promised == ballot]
        latest = max(promises, key=lambda vote: vote.accepted)
        if latest.accepted == ballot:
            return latest
        if ballot % _NODE_IDS == self._node and len(promises) >= self._majority:
            return Vote(ballot, ballot, latest.value or self._candidate)
        return Vote(ballot, own.accepted, own.value)
