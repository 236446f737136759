"""Canonical Raft states, used to deduplicate states in the exhaustive search.

Times are relative to now. Times older than every timeout are equivalent, as are all durable journal sequence numbers.
The property checker's history is part of the state; otherwise the search would miss violations that depend on how an
engine state was reached.
"""

import pickle
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgpack

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.records.cache import RecordCache
from paxoskv.raft import messages
from paxoskv.raft.applier import Applier
from paxoskv.raft.checkpoint import Checkpointer
from paxoskv.raft.election import CANDIDATE, PRE_CANDIDATE, Election
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.follower import Follower
from paxoskv.raft.journal import Journal
from paxoskv.raft.leader import Leader, Round
from paxoskv.raft.log import Log
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.origin import Origin, Pending, Request
from paxoskv.raft.progress import Progress
from paxoskv.raft.records import Record, Records
from paxoskv.raft.recovery import Recovery
from paxoskv.raft.snapshot import Sender
from paxoskv.sim.engine.raft_invariants import Properties
from paxoskv.sim.explore.canonical import Naming, Walk, attribute_names, digest, history
from paxoskv.sim.explore.world import FIRST
from paxoskv.wire import peer, raft

if TYPE_CHECKING:
    from paxoskv.sim.explore.raft_world import RaftWorld

# The election timeout is the longest, so all older times are equivalent.
_PAST_S: Final = 4.0

# Messages that a node in a later term ignores.
_TERM_BOUND: Final = (
    messages.Appended,
    messages.Rejected,
    messages.Vote,
    messages.Campaign,
    messages.Expected,
    messages.ReadIndex,
    messages.Stored,
)

# Fields that cannot affect the search: references between components, counters, and effects, which are empty between
# iterations. The search has no memory pressure, scans, checkpoints, snapshots or disconnections. A follower's `sent_at`
# is at least a heartbeat old whenever it is read, because time advances first.
_IGNORED: Final[dict[type, str]] = {
    Applier: "_context _journal _loads _log _machine _origin counters",
    Checkpointer: "_base_index _context _election _journal _log _machine _purge may_trim",
    Election: "_context _log _on_change _pre_candidate_since counters",
    Follower: "_context _election _journal _lag _loads _log _machine _origin counters",
    Journal: "_backlog _backlog_bytes _context _row_bytes _sampled_at _stuck_since full_s",
    Leader: "_built _context _log _machine _origin counters",
    Log: "bytes truncations unapplied_bytes",
    Origin: "_context _load _machine _pending_bytes _probes _resend_timer counters earliest on_scan",
    Pending: "is_delivered transit",
    Progress: "sent_at",
    RaftEngine: (
        "_counters _effects _handlers _past _ticked_at cleanup conflicts context loads membership node pages purge "
        "scanner"
    ),
    Record: "used",
    RecordCache: "_clock _flushing _runs _unordered bytes dirty evictions loads order sizes stored writing",
    Records: "bytes",
    Recovery: "_context _election _follower _log _machine _membership _purge recovered_index",
    Request: "sent_at",
    Round: "sent_at",
    Sender: "_context _resend_timer transit",
    StateMachine: "_origin _scratch absent_at applied_operations bytes_left rebased_at",
}
_TIMES: Final = frozenset(
    (
        "_campaign_sent_at",
        "_checked_at",
        "_lease_until",
        "_timeout_at",
        "_transfer_since",
        "heard_at",
    )
)
_SEQUENCES: Final = frozenset(("durable_sequence", "_journaled", "sequence"))
# Fields that hold node ids, except that `RaftEngine.leader` is an object.
_NODE: Final = frozenset(("vote", "leader", "target"))
_NODES: Final = frozenset(("_voters", "_notify"))
_BY_NODE: Final = frozenset(("_incarnations", "followers", "sessions", "_sessions"))
# Lists of tuples that start with a node id.
_NODE_TUPLES: Final = frozenset(("_held", "_early", "_requests", "requests"))


class _Walk(Walk):
    """Converts a Raft engine to its canonical form."""

    def __init__(self, engine: RaftEngine, now: float, names: Naming) -> None:
        super().__init__(names)
        self._durable = engine.journal.durable_sequence
        self._now = now

    def of(self, value: Any) -> Any:
        kind = type(value)
        if kind is float:
            return self._time(value)
        if kind is Entry or kind is OperationBatch:
            return value.encoded
        return super().of(value)

    def attributes(self, kind: type, value: Any) -> Iterable[Any]:
        if kind is Election and value.role not in (PRE_CANDIDATE, CANDIDATE):
            # The votes are irrelevant once the election is over.
            return [self._field(name, getattr(value, name)) for name in _fields(kind, value) if name != "_voters"]
        return [self._field(name, getattr(value, name)) for name in _fields(kind, value)]

    def mapping(self, value: dict[Any, Any]) -> Any:
        return tuple([(key, self.of(item)) for key, item in sorted(value.items())])

    def _field(self, name: str, value: Any) -> Any:
        if name in _TIMES:
            return self._time(value)
        if name in _SEQUENCES:
            return self._relative_sequence(value)
        if name == "_appended":
            return tuple([(self._relative_sequence(sequence), index) for sequence, index in value])
        if name == "_stored":
            return tuple(
                [
                    (self._relative_sequence(sequence), self.names[peer], self.of(answer))
                    for sequence, peer, answer in value
                ]
            )
        if name in _NODE and type(value) is int:
            return self.names[value]
        if name in _NODES:
            return self.nodes(value)
        if name in _BY_NODE:
            return self.by_node(value)
        if name in _NODE_TUPLES and type(value) is not dict:
            return tuple([(self.names[node], *map(self.of, rest)) for node, *rest in value])
        return self.of(value)

    def _time(self, at: float) -> float:
        return max(at - self._now, -_PAST_S)

    def _relative_sequence(self, sequence: int) -> int:
        """Distance from the last durable sequence number, or 0 if already durable."""
        return max(0, sequence - self._durable)


_FIELDS: Final[dict[type, list[str]]] = {}


def _fields(kind: type, value: Any) -> list[str]:
    fields = _FIELDS.get(kind)
    if fields is None:
        fields = _FIELDS[kind] = attribute_names(kind, value, _IGNORED)
    return fields


def find_form(world: RaftWorld, number: int, names: Naming | None = None) -> bytes:
    """Return the digest of a node's engine under `names`, by default the identity permutation."""
    node = world.nodes[number]
    if names is None:
        names = world.namings[0]
    form = node.form.get((world.now, names))
    if form is None:
        engine = node.peek()
        move = (engine.cluster_map.epoch, engine.membership._proposal is None)
        form = node.form[world.now, names] = digest((_Walk(engine, world.now, names).of(engine), move))
    assert type(form) is bytes
    return form


def prune(world: RaftWorld) -> None:
    """Drop frames that would be ignored because of a stale incarnation or term."""
    kept = []
    for source, target, frame in world.frames:
        incarnation, recipient, term = _envelope(frame)
        node = world.nodes[target]
        if recipient != node.incarnation or node.seen.get(source, 0) > incarnation:
            continue
        if term is not None and term < node.peek().election.term:
            continue
        kept.append((source, target, frame))
    world.frames = kept


@lru_cache(maxsize=100_000)
def _envelope(frame: bytes) -> tuple[int, int, int | None]:
    """Return the sender's and recipient's incarnations, and the last term in which the frame matters, if any."""
    header, encoded = _opened(frame)
    decoded = [raft.CODEC.decode(message) for message in encoded]
    bounded = all(isinstance(message, _TERM_BOUND) for message in decoded)
    return (
        header.incarnation,
        header.recipient_incarnation,
        max(message.term for message in decoded) if bounded else None,
    )


def _opened(frame: bytes) -> tuple[peer.Header, Sequence[bytes]]:
    return peer.open_frame(frame)


@lru_cache(maxsize=100_000)
def _frame_content(frame: bytes) -> tuple[object, ...]:
    """Return a frame's content without sender and recipient. Messages name only origins, which are never permuted."""
    header, encoded = _opened(frame)
    return header.incarnation, header.recipient_incarnation, *encoded


def identity(world: RaftWorld) -> bytes:
    """Return a digest shared by all states that are equivalent up to a permutation of node ids."""
    return min([_digest_under(world, names) for names in world.namings])


def _digest_under(world: RaftWorld, names: Naming) -> bytes:
    """Return the state's digest under one permutation."""
    nodes = []
    for number in sorted(world.nodes, key=names.__getitem__):
        node = world.nodes[number]
        nodes.append(
            (
                node.incarnation,
                tuple(sorted([(names[other], incarnation) for other, incarnation in node.seen.items()])),
                _recovered(node.rows, names) if world.crashes else b"",
                tuple([_recovered((row,), names) for _, row in node.queued]),
                find_form(world, number, names),
            )
        )
    frames = sorted([(names[source], names[target], _frame_content(frame)) for source, target, frame in world.frames])
    rest = (world.losses, world.duplicates, world.crashes, world.ticks, world.timeouts, sorted(world.next.items()))
    return digest(
        (rest, world.operators(), history(world.events), nodes, frames, _checker_history(world.past(), names))
    )


@lru_cache(maxsize=10_000)
def _checker_history(past: bytes, names: Naming) -> Any:
    """Return the part of the checker's history that can affect future checks.

    Journal contents and a leader's log length are omitted, because engine and disk state imply them.
    """
    properties: Properties = pickle.loads(past)
    nodes = []
    for number, node in properties._nodes.items():
        disk = node.disk
        led = None if node.led is None else node.led[0]
        disk_state = (disk.base, disk.term, names[disk.vote], disk._terms)
        nodes.append((names[number], *disk_state, led, node.committed, node.applied))
    trials = properties._pre_votes.items()
    return (
        sorted(nodes),
        [
            (term, sorted([(names[voter], names[vote]) for voter, vote in votes.items()]))
            for term, votes in sorted(properties._votes.items())
        ],
        sorted(
            [
                (names[candidate], term, sorted([names[voter] for voter in voters]))
                for (candidate, term), voters in trials
            ]
        ),
        sorted([(term, names[leader]) for term, leader in properties._leaders.items()]),
        [(place, entry[:2]) for place, entry in sorted(properties._entries.items())],
        sorted(properties._chosen.items()),
        sorted(properties._committed_in.items()),
        sorted(properties._states.items()),
    )


@lru_cache(maxsize=100_000)
def _recovered(rows: tuple[bytes, ...], names: Naming) -> bytes:
    """Return the digest of an engine recovered from these rows."""
    engine = RaftEngine(1, 1, ClusterMap.of((1,)), FIRST, stored=0)
    for row in rows:
        engine.recover([raft.CODEC.decode(encoded) for encoded in msgpack.unpackb(row, use_list=False)])
    return digest(_Walk(engine, 0.0, names).of(engine))
