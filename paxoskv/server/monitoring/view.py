"""What an observer knows about a cluster. Every health report is computed from this, so that all of them agree.

The command line builds a view from the nodes' status reports (`survey`), and a node builds one from its peers'
heartbeats (`own_view`). `health.judge` turns a view into a verdict and `findings`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, field

from paxoskv.server.monitoring.domains import Place
from paxoskv.wire import peer_refusal
from paxoskv.wire.peer_refusal import Refusal
from paxoskv.wire.vitals import Condition

# States of a member.
READY: Final = "ready"
JOINING: Final = "joining"
REFUSED: Final = "refused"
DOWN: Final = "down"
PARTITIONED: Final = "partitioned"
LOGIN_FAILED: Final = "login failed"
TLS_FAILED: Final = "TLS error"
REJECTED: Final = "rejected"
UNCHECKED: Final = (LOGIN_FAILED, TLS_FAILED, REJECTED)
"""Something answers at the member's address, but did not give its status. The member may well be working."""

CLOCK_OFFSET_S_MAX: Final = 2.0
# A disk that is only behind with checkpoints catches up by itself.
DISK_PROBLEMS: Final = {"full": "disk full", "hangs": "disk hangs"}
# A node notices a full disk only when a write fails. Less than this is too little for a checkpoint.
_FULL_BELOW_BYTES: Final = 4 << 20
_NAMED_MAX: Final = 8


def is_wrong_clock(offset_s: float) -> bool:
    """Whether a clock this far from the cluster time needs the operator's attention."""
    return abs(offset_s) > CLOCK_OFFSET_S_MAX


def name_nodes(nodes: Iterable[int]) -> str:
    """Return "node 1", "nodes 1 and 2", "nodes 1, 2 and 3" and so on."""
    names = [str(node) for node in sorted(nodes)]
    if len(names) > _NAMED_MAX:
        names[_NAMED_MAX - 1 :] = [f"{len(names) - _NAMED_MAX + 1} others"]
    return f"node {names[0]}" if len(names) == 1 else f"nodes {', '.join(names[:-1])} and {names[-1]}"


def blames_peer(cause: Refusal, own: int) -> bool:
    """Whether node `own` has failed to connect through the fault of the process at the other end.

    That process may claim another id than the member's, as when a replacement has lost its disk. Any new member is
    refused for a moment, until it has the cluster map.
    """
    return cause.node not in (0, own) and cause.kind != peer_refusal.NOT_ADMITTED


class Report(Struct, frozen=True):
    """What is known about one member."""

    node: int
    address: str | None
    state: str
    reason: str = ""
    """The error behind the state, if there is one."""
    condition: Condition | None = None
    """None if the member has not been heard."""
    unreachable: dict[int, str] = field(default_factory=dict)
    """The members to which it reports no live link, each with the reason if that is known."""
    clock_offset_s: float | None = None
    is_time_unknown: bool = False
    """It has not known the cluster time for longer than it takes to get new readings."""
    is_voting_joiner: bool = False
    """The move that adds it is unfinished. Its vote can complete a quorum, but it adds no fault tolerance yet."""
    is_indirect: bool = False
    """It did not answer the command, but other members reach it. All else in the report comes from them."""
    refusal: str = ""
    """The kind of `wire.peer_refusal` for which a peer refuses it. Other peers may still accept it."""
    disagrees_with: tuple[int, ...] = ()
    """The members that it cannot reach because the two have different settings, or belong to different clusters."""

    @property
    def is_running(self) -> bool:
        """Whether the member is known to run and to belong to the cluster."""
        return self.state in (READY, JOINING, PARTITIONED)

    @property
    def problem(self) -> str | None:
        """Why the member counts as failed, or None."""
        return self.disk_problem if self.state == READY else self.state

    @property
    def disk_problem(self) -> str | None:
        """Why the member's disk keeps it from voting, or None."""
        return DISK_PROBLEMS.get(self.condition.disk) if self.condition else None

    @property
    def is_out_of_space(self) -> bool:
        """Whether the member's disk is full, even if no write has failed yet."""
        if self.condition is None:
            return False
        free = self.condition.disk_available_bytes
        return self.condition.disk == "full" or (free is not None and free < _FULL_BELOW_BYTES)

    @property
    def clock_problem(self) -> str | None:
        """What is wrong with the member's clock, or None."""
        if self.is_time_unknown:
            return "time unknown"
        if self.clock_offset_s is None or not is_wrong_clock(self.clock_offset_s):
            return None
        return f"clock {abs(self.clock_offset_s):,.1f} s {'ahead' if self.clock_offset_s > 0 else 'behind'}"


class View(Struct, frozen=True):
    """A cluster at one moment."""

    reports: Sequence[Report]
    """One for each member. Empty if no node has said who the members are."""
    observers: Collection[int]
    """The members whose links may prove a quorum: all that report them, or the one through which a node serves."""
    replica_sets: Sequence[Sequence[int]]
    now_s: float
    """Seconds since the Unix epoch."""
    is_moving: bool = False
    lacks_leader: bool = False
    """In Raft mode, whether no observer knows a leader."""
    unchecked: Sequence[tuple[str, str]] = ()
    """The state and error of each endpoint that gave no status and cannot be matched with a member."""
    places: Mapping[int, Place] = field(default_factory=dict)
    """Where the members run, as far as that is known."""
    last_node_id: int = 0
    """The highest node id that the cluster is known to have used."""
    staged_replica_sets: Sequence[Sequence[int]] = ()
    """The replica sets that a staged move adds to `replica_sets` by itself, as soon as its new nodes can vote."""
    added: Collection[int] = ()
    """The members that the move in progress adds. They need a moment to start and to connect."""

    def lagging(self) -> set[int]:
        """Return the working members that may lack acknowledged writes, by their own report or that of a peer."""
        named = {node for each in self.reports if each.condition for node in each.condition.lagging_followers}
        named |= {each.node for each in self.reports if each.condition and each.condition.lacks_keys}
        return {each.node for each in self.reports if each.node in named and each.problem is None}

    def differing(self) -> set[int]:
        """Return the members that may hold wrong contents, by any node's comparison of checksums."""
        named = {node for each in self.reports if each.condition for node in each.condition.differing}
        return {each.node for each in self.reports if each.node in named}

    def with_lasting_blanks(self) -> set[int]:
        """Return the members that cannot get a quorum to repair some of their blank keys."""
        return {each.node for each in self.reports if each.condition and each.condition.lasting_blanks}

    def without_data(self) -> set[int]:
        """Return the members that are known to run without their latest data directory."""
        kinds = (peer_refusal.DIFFERENT_DISK, peer_refusal.LOST_VOTES)
        return {each.node for each in self.reports if each.refusal in kinds}

    def lag_keys(self, node: int) -> int | None:
        """Estimate the keys that a lagging Paxos replica has yet to compare or receive. None if nobody knows."""
        return _largest_for(node, [each.condition.lag_keys for each in self.reports if each.condition])

    def lag_entries(self, node: int) -> int | None:
        """Return the log entries that a lagging Raft follower has not confirmed. None if nobody knows."""
        return _largest_for(node, [each.condition.lag_entries for each in self.reports if each.condition])

    def unreliable(self) -> set[int]:
        """Return the members that may vote now, but that the cluster cannot fall back on.

        One whose certificate has expired keeps its links, but can neither open new ones nor accept clients. Of one
        that is known only from others' links, not even the state of its disk is known.
        """
        unheard = {each.node for each in self.reports if each.is_indirect and each.condition is None}
        full = {each.node for each in self.reports if each.is_out_of_space}
        return self.expired() | unheard | full | self.lagging() | self.differing()

    def expired(self) -> set[int]:
        """Return the members whose certificates have expired."""
        ends = {each.node: each.condition.certificate_expires_at for each in self.reports if each.condition}
        return {node for node, end in ends.items() if end is not None and end <= self.now_s}

    def unable_to_return(self) -> set[int]:
        """Return the working members whose peers would refuse their certificate files after a restart."""
        working = [each for each in self.reports if each.problem is None]
        return {each.node for each in working if each.condition and each.condition.certificate_rejected}

    def lost_without_file(self) -> set[int]:
        """Return the members that their hosts may not start again with the present cluster.toml."""
        conditions = {each.node: each.condition for each in self.reports if each.condition}
        return {node for node, each in conditions.items() if each.file_problem and each.needs_file}

    def mtu_black_holes(self) -> set[tuple[int, int]]:
        """Return each pair of running members that has a link, on which either loses its large packets."""
        running = {each.node: each.condition for each in self.reports if each.is_running}
        return {
            (min(node, other), max(node, other))
            for node, condition in running.items()
            for other in (condition.mtu_black_holes if condition else ())
            if other in running and other != node
        }.difference(self.broken_links())

    def broken_links(self) -> dict[tuple[int, int], str]:
        """Return each pair of running members of which either does not reach the other, with the reason."""
        running = {each.node for each in self.reports if each.is_running}
        broken: dict[tuple[int, int], str] = {}
        for each in self.reports:
            for other, reason in each.unreachable.items():
                if each.node in running and other in running:
                    pair = min(each.node, other), max(each.node, other)
                    broken[pair] = broken.get(pair) or reason
        return broken


def _largest_for(node: int, estimates: list[tuple[tuple[int, int], ...]]) -> int | None:
    # Several nodes may have queued the same keys, so their figures cannot be added.
    return max([count for pairs in estimates for other, count in pairs if other == node], default=None)
