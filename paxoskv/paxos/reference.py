"""The per-key protocol, written plainly. Read this before the rest of the engine.

This module is the reference. It replicates one key, sends one message at a time, and is never run by a server. The
engine simulator checks the engine's votes, proposals and answers against the `Acceptor` and the rules below
(`paxoskv.sim.engine.refinement`). Labels such as A1 and B3 refer to the rules and counterexamples in
docs/internals/protocol.md. docs/how-it-works.md walks through this module with diagrams, and has the proof.

Part 1 is a complete protocol, which keeps a record of the key forever. Part 2 lets the replicas forget a deleted key.
It has its own introduction, and the table of all floors.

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

The engine adds batching, storage, forwarding, expiry and moves; `paxoskv.paxos` maps them to modules. One addition
matters on a first put. The lineage covers only a node's retries: a client that resends through another node is
recognised by a *result table* in the register (docs/internals/retryable-writes.md). Part 2 has an outline of it.

An Accept may also omit a large value and name an earlier version that has it, which is sound because a version names
one proposal (A3). The acceptor rebuilds the whole register before it applies any rule below (U1 to U3).
"""

from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

NodeId = int


# Part 1: replicating a key.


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


class Floors(NamedTuple):
    """Upper bounds on the versions and timestamps of forgotten tombstones. Only part 2 uses them."""

    version: Version = Version(Ballot(0, 0), 0)
    time: int = 0


class Register(NamedTuple):
    """The replicated state. Part 1 never looks inside `value`, and only passes the last two fields on."""

    value: Any
    lineage: Mapping[NodeId, Applied]
    timestamps: frozenset[int] = frozenset()
    horizon: Floors = Floors()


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
    lineage = {**register.lineage, write.origin: Applied(write.number, version)}
    return register._replace(value=value, lineage=lineage), result


def covers(later: Register, earlier: Register) -> bool:
    """Whether `later` covers every write that `earlier` does. A descendant always does, but so may a sibling."""
    return all(has_applied(later, origin, applied.number) for origin, applied in earlier.lineage.items())


type Exchange[T] = Generator[Request, Mapping[NodeId, Reply], T]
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


# Part 2: forgetting a deleted key.
#
# A delete writes a *tombstone*, a register whose value is None. Keeping every tombstone would let the disks fill up
# with deleted keys, so the replicas *collect* it: each drops its whole record of the key. That record did four jobs,
# and something smaller has to do each of them.
#
#   Its vote outranked older votes.        `collect` waits until no replica has an older vote, or can cast one.
#   Its promise refused old requests.      The acceptor's *floor* refuses them. One floor serves all of its keys.
#   Its register recognised retries.       The key's next register has a *horizon*, which marks what it has missed.
#   Its vote refused an outdated base.     The floor refuses such a take-over (P6).
#
# The arguments are in the docstrings below. Each counterexample is a test in tests/paxos/test_reference_floors.py.
#
# The five kinds of floor
# -----------------------
#
# Each applies to all keys. A floor that is too high costs a retry or an unknown outcome, but never safety.
#
#   Kind           | Kept by     | Raised by                      | What it refuses                       | Durable
#   ---------------+-------------+--------------------------------+---------------------------------------+-------------
#   floor          | an acceptor | dropping a tombstone, to its   | versions up to it, for a key without  | yes, with
#   (a version)    |             | version; a sync                | a record; take-overs (P6)             | the drop
#   ---------------+-------------+--------------------------------+---------------------------------------+-------------
#   time floor     | an acceptor | dropping a tombstone, to its   | take-overs without a base (P6); later | yes, with
#   (a timestamp)  |             | highest timestamp; a sync      | registers refuse writes up to it (R10)| the drop
#   ---------------+-------------+--------------------------------+---------------------------------------+-------------
#   promise floor  | an acceptor | a restart, to the node's       | promises and votes below it, for      | yes, as the
#   (a ballot)     |             | reservation (P5); a sync       | every key; but not collection         | reservation
#   ---------------+-------------+--------------------------------+---------------------------------------+-------------
#   known floors   | a proposer  | hearing of any acceptor's      | nothing: new ballots start above      | no
#   (one of each)  |             | floors of the kinds above      | them, and they become new horizons    |
#   ---------------+-------------+--------------------------------+---------------------------------------+-------------
#   version floor  | the cluster | restoring a backup (M11)       | nothing: all ownership ends, and new  | yes, in the
#   (a version)    | map         |                                | ballots start above it                | map
#
# A *sync* copies keys to a new replica in a move. This module has neither moves nor the version floor.


NO_FLOORS: Final = Floors()
UNKNOWN: Final = object()
"""The result of a write that may have taken effect in an earlier attempt, or in another copy."""


def highest_floors(*floors: Floors) -> Floors:
    """Return the lowest floors that cover all of these."""
    return Floors(max(each.version for each in floors), max(each.time for each in floors))


def absent(floors: Floors) -> Vote:
    """Return the root of the tree, as reported by an acceptor that may have dropped tombstones up to these floors."""
    return Vote(NO_VOTE.version, Register(None, {}, horizon=floors))


@dataclass(frozen=True)
class Confirm:
    """Asks whether the acceptor is past everything that is older than this tombstone."""

    version: Version


@dataclass(frozen=True)
class Drop:
    """Tells the acceptor to replace a tombstone with floors: its version, and its highest timestamp."""

    tombstone: Floors


def collect(tombstone: Vote, replicas: Collection[NodeId]) -> Generator[Confirm | Drop, Collection[NodeId]]:
    """Have the replicas drop a tombstone. Like an `Exchange`, but resumed with the nodes that have agreed.

    A replica that confirms has no older vote, and will never cast one. Once all have, phase 1 can find only the
    tombstone, something later, or no vote at all, which stands for the same absent key.

    Counterexample: a majority confirms and drops. The third replica missed the delete, so its vote is now the highest,
    and the deleted value returns.
    """
    version, register = tombstone
    assert register.value is None
    confirmed = yield Confirm(version)
    if all(node in confirmed for node in replicas):
        yield Drop(Floors(version, max({register.horizon.time, *register.timestamps})))


@dataclass
class CollectingAcceptor(Acceptor):
    """An acceptor that can drop its record, which is `promised` and `vote`. It then answers from its floors.

    It drops only a tombstone with no later promise. The floor is at least that tombstone's version, so it refuses all
    that the record would have refused, and A1 to A3 still hold in effect.

    Counterexample: there is no floor. A delayed Accept of the deleted value is granted, and the value returns.
    """

    floors: Floors = NO_FLOORS
    """The floor and the time floor. The node's other keys raise them too."""
    promise_floor: Ballot = NO_BALLOT
    is_busy: bool = False
    """This node has sent a write in a take-over, and is still working on it (P7)."""

    def recover(self) -> None:
        """Make up for lost promises (P5). As part of the record, they would block the collection of every older key."""
        self.promise_floor, self.is_busy = self.reserved, False

    def report(self) -> Vote:
        """Return the vote or, if there is none, the floors."""
        return absent(self.floors) if self.vote == NO_VOTE else self.vote

    def is_below_floors(self, version: Version) -> bool:
        """Whether a promise that was lost in a crash, or dropped with the record, may rule the version out."""
        return version.ballot < self.promise_floor or (self.promised == NO_BALLOT and version <= self.floors.version)

    def may_have_dropped_unseen(self, base: Version, horizon: Floors) -> bool:
        """Whether this acceptor may have dropped a tombstone that the sender of a take-over has not seen (P6).

        P3 compares the base with the vote, which may be gone. The sender's promise does not prevent that: if a crash
        has lost it, the sender confirms any tombstone below its floor. So while the request is in flight, the key can
        be written, deleted and collected. Every tombstone that this acceptor has confirmed is at most its vote, which
        P3 checks, or else at most its floor.

        With a base, a floor up to the base shows that P3 would have held for the dropped vote too. The floors that the
        sender knew are no substitute: other keys raise them, and the proposal has the base's horizon, not theirs.
        Without a base, the proposal starts from an absent key, and may follow any tombstone that its horizon covers.

        Counterexamples: a node sends a take-over and crashes. Its client resends the write through another node, and
        then deletes the key. After the collection the take-over arrives, and applies the write a second time. With a
        base the floor prevents that, and without one the time floor. If a take-over without a base ignores the floor,
        its horizon is too low, and another node's retry applies a collected write again.
        """
        if self.vote != NO_VOTE:
            return False
        if base != NO_VOTE.version:
            return self.floors.version > base
        return self.floors.version > horizon.version or self.floors.time > horizon.time

    def receive(self, request: Request) -> Reply:
        """Handle one request, and report the floors in place of a missing vote."""
        reply = super().receive(request)
        return self.report() if reply == NO_VOTE else reply

    def prepare(self, ballot: Ballot) -> Reply:
        """Promise, unless a floor forbids it."""
        return self._refuse() if self.is_below_floors(Version(ballot, 0)) else super().prepare(ballot)

    def accept(self, proposal: Vote) -> Reply:
        """Vote, unless a floor forbids it."""
        return self._refuse() if self.is_below_floors(proposal.version) else super().accept(proposal)

    def take_over(self, proposal: Vote, base: Version) -> Reply:
        """Promise and vote, unless P6 forbids it."""
        if self.may_have_dropped_unseen(base, proposal.register.horizon):
            return self._refuse()
        return super().take_over(proposal, base)

    def confirm(self, version: Version) -> bool:
        """Whether this acceptor holds the tombstone, or has no record and a floor that covers it."""
        return self._can_drop(version) or (self.promised == NO_BALLOT and version <= self.floors.version)

    def drop(self, tombstone: Floors) -> bool:
        """Replace the record with floors, unless it has changed since the confirmation. Returns whether it did."""
        if not self._can_drop(tombstone.version):
            return False
        self.promised, self.vote, self.floors = NO_BALLOT, NO_VOTE, highest_floors(self.floors, tombstone)
        return True

    def _can_drop(self, version: Version) -> bool:
        return self.vote.version == version and self.promised == version.ballot and not self.is_busy

    def _refuse(self) -> Refusal:
        return Refusal(max(self.promised, self.promise_floor, self.floors.version.ballot))


class CollectingProposer(Proposer):
    """A proposer for a key whose tombstones are collected. A node that is not a replica has no `acceptor`.

    A register that starts from an absent key has an empty lineage, whatever the dropped tombstone had applied. Its
    horizon covers the floors of the quorum, which overlaps the quorum that chose that tombstone. So a write that is
    missing from the lineage was never applied, provided that it was first sent above the horizon. Otherwise nobody
    can tell (B6).

    Counterexample: there is no horizon. A write takes effect without its origin knowing, and the key is deleted and
    collected. The origin retries, and applies the write again.
    """

    acceptor: CollectingAcceptor | None
    known: Floors = NO_FLOORS
    """The highest floors that any acceptor has reported."""

    def write(self, change: Change, timestamp: int = 0) -> Exchange[Any]:
        """Apply the change at most once, and return its result or UNKNOWN.

        A take-over sends a write before its origin has heard of the others' floors. If one of them refuses it, the
        horizon of the retry is often above that first attempt, and B6 would make a first write's outcome unknown. But
        collection needs every replica, and this node confirms no tombstone that has the write while it is busy. The
        lineage is therefore complete for this write, and B6 need not apply to this node's own retries (P7). It does
        apply to a copy that the engine forwards to another node, because that copy can outlive this call.

        Counterexamples: the node confirms although it is busy, or P7 is applied to a write that did not keep it busy.
        Either way the lineage entry is collected, and the retry applies the write again.
        """
        self.last_number += 1
        write = Write(self.node, self.last_number, change)
        results: dict[Version, Any] = {}
        own = self.acceptor if self.tail is None and len(self.replicas) <= TAKE_OVER_REPLICAS_MAX else None
        first_sent: Ballot | None = None
        try:
            if own is not None:
                own.is_busy = True
                version, base = self._promise_locally(own)
                register, results[version] = apply_copy(base.register, write, version, timestamp)
                first_sent = version.ballot
                if (yield from self._take_over(own, Vote(version, register), base.version)):
                    return results[version]
            while True:
                version, parent = yield from self._next_step()
                if first_sent is None:
                    first_sent = version.ballot
                may_be_collected = own is None and first_sent <= parent.horizon.version.ballot  # (P7)
                if may_be_collected and not has_applied(parent, self.node, write.number):
                    return UNKNOWN  # (B6)
                register, results[version] = apply_copy(parent, write, version, timestamp)
                if (yield from self._propose(Vote(version, register))):
                    return results[register.lineage[self.node].version]
        finally:
            if own is not None:
                own.is_busy = False

    def _promise_locally(self, own: Acceptor) -> tuple[Version, Vote]:
        """Promise above all known floors. Without a base, they are the horizon."""
        assert isinstance(own, CollectingAcceptor)
        self._learn(own.floors)
        self.round = max(self.round, own.promise_floor.round)
        version, base = super()._promise_locally(own)
        return version, absent(self.known) if base == NO_VOTE else base

    def _ask(self, request: Request) -> Exchange[dict[NodeId, Vote]]:
        """Learn the floors of the acceptors that have no vote, and start an absent key from them."""
        votes = yield from super()._ask(request)
        without_vote = [node for node, vote in votes.items() if vote.version == NO_VOTE.version]
        self._learn(*[votes[node].register.horizon for node in without_vote])
        if without_vote and self._is_outdated(request, highest_vote(votes.values()).version):
            return {}
        return votes | dict.fromkeys(without_vote, absent(self.known))

    def _is_outdated(self, request: Request, highest: Version) -> bool:
        """Whether to discard replies, of which some have no vote, and go on with a higher ballot.

        A new ballot must be above its horizon, or all of its writes would be unknown. And a read must not return a vote
        below the floor, since a collected tombstone may have replaced it.

        Counterexample: a read writes such a vote back. The replicas that still hold the tombstone, a later step of the
        same ballot, count as votes for it. The read returns a value that was deleted before it began.
        """
        if isinstance(request, Prepare):
            return highest == NO_VOTE.version and request.ballot <= self.known.version.ballot
        return NO_VOTE.version < highest <= self.known.version

    def _learn(self, *floors: Floors) -> None:
        self.known = highest_floors(self.known, *floors)
        self.round = max(self.round, self.known.version.ballot.round)


def apply_copy(register: Register, write: Write, version: Version, timestamp: int) -> tuple[Register, Any]:
    """Like `apply`, for a write that a client may send through several nodes, unless `timestamp` is 0.

    This is the outline of the result table. All copies of a write have the same timestamp, and no other write has it. A
    copy changes nothing if the register has its timestamp (R3), or if a dropped tombstone may have had it (R10). The
    engine also stores results, so that a copy can be answered.

    Counterexample: there is no time floor. One copy is applied, and the key is deleted and collected. Another copy then
    arrives, which no lineage or version relates to the first, and is applied too.
    """
    if not timestamp:
        return apply(register, write, version)
    if timestamp in register.timestamps or timestamp <= register.horizon.time:
        write = write._replace(change=lambda value, _: (value, UNKNOWN))
    return apply(register._replace(timestamps=register.timestamps | {timestamp}), write, version)
