"""The per-key protocol, written plainly. Read this before the rest of the engine.

This module is the specification. It replicates one key, sends one message at a time, and is never run by a server. The
engine simulator checks the engine's votes, proposals and answers against the `Acceptor` and the rules below
(`paxoskv.sim.engine.refinement`). Labels such as A1 and B3 refer to the rules and counterexamples in
docs/internals/protocol.md. docs/how-it-works.md walks through this module with diagrams, and has the proof.

Theory of operation
-------------------

Single-decree Paxos chooses one value, once. A store needs a value that changes, and the usual answer is a log of Paxos
instances. Here there is no log. As in CASPaxos, the replicas agree on the key's whole state, its *register*. A proposer
learns the latest register, computes the next one, and asks the replicas to accept that in its place.

    proposer                                    each acceptor
       | -- Prepare(ballot) --------------------> |   phase 1: promise to refuse lower ballots,
       | <--------------------------- its vote -- |   and report the last vote
       |    with a quorum of promises, own the key and start from the highest vote
       | -- Accept((ballot, step 1), register) -> |   phase 2: vote, unless a higher ballot is promised
       | <--------------------------- its vote -- |
       |    with a quorum of votes, the step is chosen: answer the client
       | -- Accept((ballot, step 2), register) -> |   later writes skip phase 1

A *version* is a ballot and a step within it. Each proposal is computed from one *parent*: the step before it or, for
step 1, the highest vote that phase 1 found. So proposals form a tree, and versions increase along every branch. A
version is *chosen* once a quorum has voted for it or for a later step of its ballot. Branches arise when proposers
compete, and the protocol's job is to let only one of them grow.

Messages may be lost, duplicated, delayed and reordered, and nodes may crash and restart. Nodes do not lie, and an
acceptor's state is durable before it replies (D1). A quorum is a majority, so any two quorums share an acceptor. No
argument below mentions time: timeouts and backoff matter only for progress.

Why it is safe
--------------

This is the outline. The full argument is under "Why it is safe" in docs/how-it-works.md.

A version names one proposal (A3), an acceptor's vote never goes back, and a parent is below its child (A2). A quorum
that promises a ballot overlaps every quorum that chooses a lower version, and refuses that version afterwards (A1). So
if version v is ever chosen, every proposal with a higher version descends from v. The chosen versions and their
ancestors therefore form one *chain*, which is the key's history. A proposal that reached only a minority joins the
chain if a later owner builds on it, and otherwise never does. So a write that times out has an unknown outcome.

A retried write takes effect once. It has an *origin*, the node that received it, and a number that increases per
origin. A register's *lineage* holds the number of each origin's last write, and `apply` skips a write that it covers.
The lineage also holds the version that applied the write, which tells the origin which attempt's result is the true one
(B5). The origin may say so only once its own step is chosen, as a branch that it finds in a promise may still lose
(B3). A write that changes nothing, such as a failed compare-and-swap, takes a step like any other. Otherwise its retry
could succeed after it had failed (B2).

Operations are linearizable in the order of the chain, because each returns only when its version, or a descendant, is
chosen. A reader that finds an undecided vote must therefore *write it back* first. An owner cannot answer a read from
memory: it would not know that a higher ballot had replaced it.

Taking a key over in one round
------------------------------

With three replicas, a proposer's own acceptor and any one other are a quorum. The proposer can therefore run its own
half of phase 1 first, guess that the other half will find nothing newer, and send the Accept with the Prepare (P1):

    proposer, with its own acceptor             each other acceptor
       |    promise the ballot, and build on the own vote, the *base* (P2)
       | -- TakeOver(proposal, base) -----------> |   promise, and vote unless its vote is above the base (P3)
       | <--------------------------- its vote -- |
       |    one such vote completes phase 1: only now may the proposer vote too (P4)

The base is then the highest vote in a quorum of promises, so the argument above applies unchanged. After a refusal, the
proposer falls back to two phases. Waiting for its own promise to reach the disk would cost most of what the take-over
saves. So it reserves ballots on disk in advance, and after a crash behaves as if it had promised them all (P5).

What the engine adds
--------------------

The engine adds batching, storage, forwarding, tombstone collection and moves; `paxoskv.paxos` maps them to modules. One
addition matters on a first put. The lineage covers only a node's retries: a client that resends through another node is
recognised by a *result table* in the register (docs/internals/retryable-writes.md).
"""

from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

T = TypeVar("T")

NodeId = int


class Ballot(NamedTuple):
    """One node's attempt to own the key. Ballots and versions compare as tuples."""

    round: int
    node: NodeId


class Version(NamedTuple):
    """The name of a proposal. A ballot's first proposal is step 1."""

    ballot: Ballot
    step: int


class Applied(NamedTuple):
    """A lineage entry: the number of an origin's last write, and the version that applied it."""

    number: int
    version: Version


class Register(NamedTuple):
    """The replicated state. The protocol never looks inside `value`."""

    value: Any
    lineage: Mapping[NodeId, Applied]


class Vote(NamedTuple):
    """A proposal, or an acceptor's vote for it."""

    version: Version
    register: Register


Change = Callable[[Any, Version], tuple[Any, Any]]
"""What a write does. It maps the current value and the write's version to the new value and the client's result."""


class Write(NamedTuple):
    """A change with an identity, which all of its attempts share."""

    origin: NodeId
    number: int
    change: Change


NO_BALLOT: Final = Ballot(0, 0)
NO_VOTE: Final = Vote(Version(NO_BALLOT, 0), Register(None, {}))
"""The root of the tree. Every acceptor starts with this vote, so it is chosen from the beginning."""
TAKE_OVER_REPLICAS_MAX: Final = 3
"""The most replicas among which any two are a quorum (P1)."""
RESERVED_ROUNDS: Final = 16


# Messages. An acceptor answers each request with its vote, or with a refusal.


@dataclass(frozen=True)
class Prepare:
    """Phase 1: asks for a promise."""

    ballot: Ballot


@dataclass(frozen=True)
class Accept:
    """Phase 2: asks for a vote."""

    proposal: Vote


@dataclass(frozen=True)
class TakeOver:
    """Both phases: asks for a promise and, unless the acceptor has voted above `base`, for a vote."""

    proposal: Vote
    base: Version


@dataclass(frozen=True)
class Read:
    """Asks for the current vote, and changes nothing."""


@dataclass(frozen=True)
class Refusal:
    """Names the ballot that the proposer has to exceed."""

    promised: Ballot


Request = Prepare | Accept | TakeOver | Read
Reply = Vote | Refusal


@dataclass
class Acceptor:
    """One replica of the key. No field ever decreases, even in a crash."""

    promised: Ballot = NO_BALLOT
    vote: Vote = NO_VOTE
    reserved: Ballot = NO_BALLOT
    """Promises to this node's own take-overs need not be durable if they are below this ballot, which is."""

    def recover(self) -> None:
        """Make up for the promises that a crash may have lost (P5). Call this after loading the fields from disk."""
        self.promised = max(self.promised, self.reserved)

    def receive(self, request: Request) -> Reply:
        """Handle one request. The reply may be sent only when the acceptor's state is durable (D1)."""
        if isinstance(request, Prepare):
            return self.prepare(request.ballot)
        if isinstance(request, Accept):
            return self.accept(request.proposal)
        if isinstance(request, TakeOver):
            return self.take_over(request.proposal, request.base)
        return self.vote

    def prepare(self, ballot: Ballot) -> Reply:
        """Promise to refuse all lower ballots, and report the last vote."""
        # An equal ballot is refused too: a restarted proposer could use it for other registers (A3).
        if ballot <= self.promised:
            return Refusal(self.promised)
        self.promised = ballot
        return self.vote

    def accept(self, proposal: Vote) -> Reply:
        """Vote for the proposal, unless that would break a promise."""
        if includes(self.vote.version, proposal.version):
            return self.vote  # A duplicate, or a step that a later one has overtaken.
        if proposal.version.ballot < self.promised:
            return Refusal(self.promised)
        # The Prepare may never have arrived here. Voting implies the promise (A2).
        self.promised = proposal.version.ballot
        self.vote = proposal
        return self.vote

    def take_over(self, proposal: Vote, base: Version) -> Reply:
        """Promise and vote at once, if phase 1 would have let the sender build on `base` (P3)."""
        if self.vote == proposal:
            return self.vote  # A duplicate. An equal version is not enough: a restarted sender may have reused it.
        # The sender's own acceptor refuses too, because it has promised this very ballot.
        if proposal.version.ballot <= self.promised or self.vote.version > base:
            return Refusal(self.promised)
        return self.accept(proposal)


# The rules that a proposer follows.


def is_quorum(nodes: Collection[NodeId], replicas: Collection[NodeId]) -> bool:
    """Whether the nodes include a majority of the replicas."""
    return 2 * len([node for node in replicas if node in nodes]) > len(replicas)


def includes(voted: Version, version: Version) -> bool:
    """Whether a vote for `voted` also counts for `version`.

    A later step of the same ballot does, so an owner may send steps without waiting. A higher ballot does not: it may
    be on another branch.
    """
    return voted.ballot == version.ballot and voted.step >= version.step


def is_chosen(version: Version, votes: Mapping[NodeId, Vote], replicas: Collection[NodeId]) -> bool:
    """Whether these votes prove that the version is chosen. They need not have been held at the same time."""
    return is_quorum([node for node, vote in votes.items() if includes(vote.version, version)], replicas)


def highest_vote(votes: Iterable[Vote]) -> Vote:
    """Return the vote to continue from. Among a quorum's votes, it descends from everything that is chosen."""
    return max(votes, key=lambda vote: vote.version)


def has_applied(register: Register, origin: NodeId, number: int) -> bool:
    """Whether the register's history has applied this write, or has passed it and so never will."""
    return origin in register.lineage and register.lineage[origin].number >= number


def apply(register: Register, write: Write, version: Version) -> tuple[Register, Any]:
    """Return the register after the write, and its result. A duplicate changes nothing, and has no result."""
    if has_applied(register, write.origin, write.number):
        return register, None
    value, result = write.change(register.value, version)
    return Register(value, {**register.lineage, write.origin: Applied(write.number, version)}), result


def covers(later: Register, earlier: Register) -> bool:
    """Whether `later` covers every write that `earlier` does. A descendant always does, but so may a sibling."""
    return all(has_applied(later, origin, applied.number) for origin, applied in earlier.lineage.items())


Exchange = Generator[Request, Mapping[NodeId, Reply], T]
"""An operation in progress. It yields a request for all replicas, and is resumed with the replies to that very request
(B9). The caller decides how long to wait for them: any subset is safe, including none."""


class Proposer:
    """Runs one node's operations on the key, one at a time. An operation may be abandoned at any point.

    Nothing here is durable, except that `last_number` must be at least every number that the node used before it
    restarted. Otherwise new writes would look like duplicates (B13). `acceptor` is the node's own, without which it
    always runs two phases.
    """

    def __init__(
        self, node: NodeId, replicas: Collection[NodeId], last_number: int = 0, acceptor: Acceptor | None = None
    ) -> None:
        self.node = node
        self.replicas = replicas
        self.last_number = last_number
        self.acceptor = acceptor
        self.round = 0
        """The highest round that this proposer has used or been refused by."""
        self.tail: Vote | None = None
        """While it owns the key, the parent of its next proposal."""

    def write(self, change: Change) -> Exchange[Any]:
        """Apply the change exactly once, and return its result."""
        self.last_number += 1
        write = Write(self.node, self.last_number, change)
        results: dict[Version, Any] = {}
        if self.tail is None and self.acceptor is not None and len(self.replicas) <= TAKE_OVER_REPLICAS_MAX:
            version, base = self._promise_locally(self.acceptor)
            register, results[version] = apply(base.register, write, version)
            if (yield from self._take_over(self.acceptor, Vote(version, register), base.version)):
                return results[version]
        while True:
            version, parent = yield from self._next_step()
            register, results[version] = apply(parent, write, version)
            if (yield from self._propose(Vote(version, register))):
                # The lineage names the attempt that is in the chain, which may be an earlier one.
                return results[register.lineage[self.node].version]

    def read(self) -> Exchange[Any]:
        """Return the current value. Without a concurrent write, this takes one round trip and changes nothing."""
        votes = yield from self._ask(Read())
        if is_quorum(votes, self.replicas):
            latest = highest_vote(votes.values())
            if not is_chosen(latest.version, votes, self.replicas):
                votes = yield from self._ask(Accept(latest))
            if is_chosen(latest.version, votes, self.replicas):
                return latest.register.value
        # A higher promise can block the write-back forever. An identity write gets past it, but preempts the owner.
        while True:
            version, register = yield from self._next_step()
            if (yield from self._propose(Vote(version, register))):
                return register.value

    def _promise_locally(self, own: Acceptor) -> tuple[Version, Vote]:
        """Run the own acceptor's half of phase 1 (P2). Returns a new ballot's first version, and the base."""
        self.round = max(self.round, own.promised.round) + 1
        ballot = Ballot(self.round, self.node)
        if ballot >= own.reserved:
            own.reserved = Ballot(self.round + RESERVED_ROUNDS, 0)  # This waits for the disk, and the promise does not.
        own.prepare(ballot)
        return Version(ballot, 1), own.vote

    def _take_over(self, own: Acceptor, proposal: Vote, base: Version) -> Exchange[bool]:
        """Run the rest of phase 1 together with phase 2. Returns whether the proposal is known to be chosen."""
        votes = yield from self._ask(TakeOver(proposal, base))
        # Until another acceptor has voted, the base may be out of date, and a vote could replace a chosen value (P4).
        if is_quorum({self.node, *votes}, self.replicas) and isinstance(vote := own.accept(proposal), Vote):
            votes[self.node] = vote
        if is_chosen(proposal.version, votes, self.replicas):
            self.tail = proposal
        return self.tail is not None

    def _next_step(self) -> Exchange[tuple[Version, Register]]:
        """Return the next proposal's version and its parent's register. Runs phase 1 unless this node owns the key."""
        while self.tail is None:
            self.round += 1
            ballot = Ballot(self.round, self.node)
            promises = yield from self._ask(Prepare(ballot))
            if is_quorum(promises, self.replicas):
                self.tail = Vote(Version(ballot, 0), highest_vote(promises.values()).register)
        ballot, step = self.tail.version
        return Version(ballot, step + 1), self.tail.register

    def _propose(self, proposal: Vote) -> Exchange[bool]:
        """Run phase 2. Returns False, and gives up the ballot, if the proposal is not known to be chosen."""
        self.tail = proposal  # Before sending it, so that an abandoned operation's version is not used again (A3).
        votes = yield from self._ask(Accept(proposal))
        if is_chosen(proposal.version, votes, self.replicas):
            return True
        self.tail = None
        return False

    def _ask(self, request: Request) -> Exchange[dict[NodeId, Vote]]:
        """Send the request, and return the votes of the acceptors that granted it."""
        replies = yield request
        for reply in replies.values():
            if isinstance(reply, Refusal):
                self.round = max(self.round, reply.promised.round)
        return {node: reply for node, reply in replies.items() if isinstance(reply, Vote)}
