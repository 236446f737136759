"""The leaderless engine in the simulator."""

import copy
import random
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from paxoskv.core import features
from paxoskv.core.blanks import is_blank
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Effects, Engine
from paxoskv.core.slots import key_slot
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import describe
from paxoskv.paxos.context import Timing
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import GcRequest, Proposals
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.register import decode, is_tombstone
from paxoskv.sim.engine.configuration import Configuration
from paxoskv.sim.engine.disk import Disk
from paxoskv.sim.engine.mode import VALUE_BYTES_MAX, Mode
from paxoskv.sim.engine.paxos_invariants import JoinInvariants, RecoveryCheck, SyncedPromises, SyncInvariant
from paxoskv.sim.engine.refinement.check import Refinement
from paxoskv.sim.engine.whole_forms import WholeForms
from paxoskv.sim.replay_check import as_loaded
from paxoskv.wire import paxos

# With fewer, the other replicas are no quorum.
_REPLICAS_MIN: Final = 3


def mode() -> Mode:
    """Build the Paxos mode for one simulation run."""
    refinement = Refinement()
    watch = _Watch(refinement)
    return Mode(
        paxos.CODEC,
        watch.build,
        watch,
        _state,
        _content,
        watch.progress,
        _guard,
        _is_older,
        None,
        describe.message,
        _describe_state,
        quiet=True,
        specification=refinement,
        refuses=_refuses,
        may_lose=watch.may_lose,
        on_damage=watch.rewind_damaged,
    )


def _build(
    node: int,
    disk: Disk,
    first_map: ClusterMap,
    rng: random.Random,
    configuration: Configuration,
) -> PaxosEngine:
    engine = PaxosEngine(
        node,
        disk.incarnation,
        first_map,
        rng,
        cache_bytes=configuration.cache_bytes,
        timing=Timing(
            forget_s=configuration.sweep_pace,
            checkpoint_s=10 * configuration.sweep_pace,
            owner_s=configuration.owner_s,
            map_status_s=0.03,
            sync_grace_s=configuration.sync_grace_s,
        ),
        value_bytes_max=VALUE_BYTES_MAX,
        capacity=configuration.capacity,
        stored=len(disk.records),
        sweeps=configuration.sweeps,
        sweep_pace=configuration.sweep_pace,
    )
    if configuration.new_rng(f"features of {node} {disk.incarnation}").random() < configuration.take_over:
        engine.use_features(features.ALL)
    return engine


class _Watch:
    """Runs the refinement and invariant checks, and checks A3 across nodes: a version never carries two registers.

    A take-over counts only once a vote for it is durable, since peers refuse one that reuses a version.
    """

    def __init__(self, refinement: Refinement) -> None:
        self._refinement = refinement
        self._whole = WholeForms()
        self._has_short_accepts = False
        """Whether the run's values are large enough for the short form."""
        self._disks: dict[int, Disk] = {}
        self._registers: dict[tuple[bytes, int], bytes] = {}
        self._tombstones: dict[bytes, set[int]] = defaultdict(set)
        """By key: the versions that a collector has told the replicas to drop."""
        self._collecting: set[tuple[bytes, int]] = set()
        """The keys and versions of the tombstones that a collector has asked the replicas to confirm."""
        self._queued: dict[int, list[tuple[int, Sequence[Any]]]] = defaultdict(list)
        """Uncommitted rows by node: (sequence number, messages)."""
        self._joins = JoinInvariants()
        self._syncs = SyncInvariant()
        self._promises = SyncedPromises(
            lambda engine, key: _record(engine, self._disks[engine.node].records.get(key), key)
        )
        self._recoveries: dict[int, RecoveryCheck] = {}
        self._earlier_rounds: dict[tuple[bytes, bytes, int], set[tuple[int, int]]] = {}
        """By key, row and epoch: the nodes' rounds that were open when all replicas were first seen to have it."""

    def build(
        self, node: int, disk: Disk, first_map: ClusterMap, rng: random.Random, configuration: Configuration
    ) -> PaxosEngine:
        """Build an engine, and remember its disk."""
        self._has_short_accepts = configuration.short_accepts
        if node not in self._recoveries:
            self._disks[node] = disk
            self._recoveries[node] = RecoveryCheck(disk)
            self._refinement.ever_blank[node] = disk.ever_blank
        return _build(node, disk, first_map, rng, configuration)

    def started(self, node: int, engine: Engine[Any]) -> None:
        assert isinstance(engine, PaxosEngine)
        recovered = partial(_recovered, engine, self._disks[node])
        self._refinement.started(
            node, engine.cluster_map, recovered, engine.acceptor.promise_floor, self._disks[node].damaged
        )
        self._check_blanks(node, engine)
        self._syncs.record_start(node)
        for _, journal in self._queued.pop(node, []):
            self._syncs.record_commit(node, journal)  # A checkpoint may have saved these votes.
        if self._has_short_accepts:
            self._recoveries[node].compare(engine)  # For the votes that this replay has skipped.

    def check_iteration(self, node: int, engine: Engine[Any], effects: Effects[Any]) -> None:
        assert isinstance(engine, PaxosEngine)
        later = engine.durability.entries
        if self._has_short_accepts:
            effects = copy.copy(effects)
            effects.journal, later = self._whole.of_entries(effects.journal), self._whole.of_entries(later)
            effects.sends = {peer: self._whole.of_messages(sent) for peer, sent in effects.sends.items()}
        self._refinement.check_iteration(node, effects, engine.acceptor.store.sequence, later)
        self.rewind_damaged(node, engine)
        self._check_blanks(node, engine)
        self._joins.check(engine, effects.journal)
        self._recoveries[node].check(engine, [effects.journal, *[journal for _, journal in self._queued[node]]])
        if engine.context.epoch:
            self._syncs.check(engine, effects.journal)
            self._promises.check(engine, self._disks[node].damaged)
        for messages in effects.sends.values():
            self._see(messages)

    def _check_blanks(self, node: int, engine: PaxosEngine) -> None:
        """Check the bound of each blank in memory, which only a damaged row may have caused."""
        disk = self._disks[node]
        for key in sorted(disk.ever_blank):
            record = engine.records.resident.get(key)
            if record is not None and record.is_blank:
                assert disk.has_blank(key), f"(H2) node {node} has a blank for the intact row of {key!r}"
                self._refinement.check_bound(node, key, record.promised)

    def journaled(self, node: int, sequence: int, journal: Sequence[Any]) -> None:
        self._queued[node].append((sequence, self._whole.of_entries(journal) if self._has_short_accepts else journal))

    def committed(self, node: int, sequence: int) -> None:
        self._refinement.committed(node, sequence)
        queued = self._queued[node]
        while queued and queued[0][0] <= sequence:
            journal = queued.pop(0)[1]
            self._see(journal)
            self._syncs.record_commit(node, journal)
            self._promises.record_commit(journal)
            self._recoveries[node].record_commit(journal)

    def may_lose(self, node: int, engines: Mapping[int, Engine[Any]], newest: ClusterMap, key: bytes) -> bool:
        """Whether no quorum depends on the node's row alone. simulation.md gives the reason for each condition."""
        blob, replicas = self._disks[node].records[key], newest.range_of(key_slot(key))
        row = Record.from_blob(key, blob)
        if min(len(replicas.old), len(replicas.new)) < _REPLICAS_MIN:
            return False
        # The others' promises cannot stand in for this one: a lower vote that they had cast before still counts.
        vote = max(row.accepted, row.promised << ballots.STEP_BITS)
        if not all(other == node or self._refinement.holds(other, key, vote) for other in replicas.nodes):
            return False
        # A replay also skips the journal's short votes that build on the row (U3).
        if self._has_short_accepts and not self._refinement.is_shared(node, key, replicas.nodes):
            return False
        rounds = {(other, each) for other, engine in engines.items() for each in _open_rounds(engine, key)}
        if rounds & self._earlier_rounds.setdefault((key, blob, newest.epoch), rounds):
            return False
        if (key, row.accepted) in self._collecting:
            return False
        own = engines.get(node)
        if not isinstance(own, PaxosEngine):
            return True
        if row.register and is_tombstone(row.register) and key in own.records.resident:
            return False  # The node could still confirm it from memory.
        return key not in own.records.loading  # The reference could not tell which contents that load returns.

    def rewind_damaged(self, node: int, engine: Engine[Any] | None) -> None:
        """Make the reference forget what a damaged row has lost, once the node has no copy in memory."""
        disk = self._disks[node]
        if disk.damaged and isinstance(engine, PaxosEngine):
            for key in disk.damaged.unwritten():
                if key not in engine.records.resident:
                    self._refinement.rewind(node, key, partial(_recovered, engine, disk))

    def progress(self, engine: Engine[Any], stored: bytes | None, key: bytes) -> int:
        """Return the version of a replica's vote, or of the last tombstone of the key that its floor covers."""
        assert isinstance(engine, PaxosEngine)
        return _record(engine, stored, key).accepted or max(
            [version for version in self._tombstones[key] if version <= engine.acceptor.floor], default=0
        )

    def _see(self, messages: Iterable[Any]) -> None:
        for message in messages:
            if type(message) is Proposals:
                for key, version, encoded in zip(
                    message.accept_keys, message.accept_versions, message.accept_registers, strict=True
                ):
                    known = self._registers.setdefault((key, version), encoded)
                    assert known == encoded, f"(A3) version {version} of {key!r} carries two registers"
            elif type(message) is GcRequest and message.drop:
                for key, version in zip(message.keys, message.versions, strict=True):
                    self._tombstones[key].add(version)
            elif type(message) is GcRequest:
                self._collecting.update(zip(message.keys, message.versions, strict=True))


def _open_rounds(engine: Engine[Any], key: bytes) -> Iterator[int]:
    """Yield a number for each of a node's sync pages, proposals, scans and reads that may concern a key."""
    assert isinstance(engine, PaxosEngine)
    start, is_requested = engine.sync.position
    if is_requested and start is not None and start <= key:
        yield -engine.sync.pages
    yield from [
        number for number, each in engine.proposer.rounds.batches.items() if key in each.keys + each.prepare_keys
    ]
    yield from engine.scanner._scans
    yield from [number for number, batch in engine.reader._batches.items() if key in batch.keys]


def _record(engine: Engine[Any], stored: bytes | None, key: bytes) -> Record:
    assert isinstance(engine, PaxosEngine)
    record = engine.records.resident.get(key)
    return Records(0).admit(key, as_loaded(stored)) if record is None else record


def _recovered(engine: Engine[Any], disk: Disk, key: bytes) -> tuple[int, int, bytes]:
    """Return the state that a node goes on from, which may be a confirmed tombstone instead of an older row (I4)."""
    assert isinstance(engine, PaxosEngine)
    record = engine.records.resident.get(key) or engine.records.decode(key, as_loaded(disk.records.get(key)))
    return record.promised, record.accepted, record.register


def _state(engine: Engine[Any], stored: bytes | None, key: bytes) -> tuple[int, bytes]:
    record = _record(engine, stored, key)
    return record.accepted, record.register


def _refuses(engine: Engine[Any], stored: bytes | None, key: bytes, states: list[tuple[int, bytes]]) -> bool:
    record, newest = _record(engine, stored, key), max(states)[0]
    return record.accepted < newest and record.promised > ballots.ballot_of(newest)


def _content(engine: Engine[Any], stored: bytes | None, key: bytes) -> object:
    version, register = _state(engine, stored, key)
    if ballots.is_bound(version):
        return "a blank"
    return (version, register) if register and not is_tombstone(register) else None


def _guard(engine: Engine[Any], stored: bytes | None, key: bytes) -> bytes:
    return decode(_record(engine, stored, key).register).guard


def _is_older(engine: Engine[Any], key: bytes, stored: bytes) -> bool:
    assert isinstance(engine, PaxosEngine)
    if is_blank(stored):
        return False
    record = engine.records.resident.get(key)
    saved = Records(0).admit(key, stored)
    if record is None or ballots.ballot_of(engine.acceptor.floor) >= saved.promised:
        # A dropped tombstone stays in storage until the next checkpoint.
        return False
    if record.is_void and engine.context.epoch:
        return False  # So does a purged record.
    return (record.promised, record.accepted) < (saved.promised, saved.accepted)


def _describe_state(engine: Engine[Any], key: bytes) -> dict[str, Any]:
    assert isinstance(engine, PaxosEngine)
    return describe.held(engine, key)
