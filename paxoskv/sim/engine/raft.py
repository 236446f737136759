"""Adapts the Raft engine to the simulator."""

import random
from typing import Any

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Engine
from paxoskv.core.limits import Flow
from paxoskv.raft import describe, records
from paxoskv.raft.context import Timing
from paxoskv.raft.engine import RaftEngine
from paxoskv.sim.engine.configuration import Configuration
from paxoskv.sim.engine.disk import Disk
from paxoskv.sim.engine.mode import VALUE_BYTES_MAX, Mode
from paxoskv.sim.engine.raft_invariants import Properties
from paxoskv.wire import raft


def mode() -> Mode:
    """Create the mode for one simulation run."""
    properties = Properties()
    return Mode(
        raft.CODEC,
        _build,
        properties,
        _state,
        _state,
        _progress,
        _guard,
        _is_older,
        _leads,
        describe.message,
        _describe_state,
        quiet=False,
        describe_node=_describe_node,
        on_damage=properties.record_damage,
    )


def _build(
    node: int,
    disk: Disk,
    first_map: ClusterMap,
    rng: random.Random,
    configuration: Configuration,
) -> RaftEngine:
    default = Timing()
    scale = configuration.election_s / default.election_s
    return RaftEngine(
        node,
        disk.incarnation,
        first_map,
        rng,
        timing=Timing(
            heartbeat_s=default.heartbeat_s * scale,
            election_s=configuration.election_s,
            resend_s=default.resend_s * scale,
            resend_large_s=default.resend_large_s * scale,
            transit_s_max=default.transit_s_max * scale,
            disk_timeout_s=default.disk_timeout_s * scale,
            lag_s=default.lag_s * scale,
            # Short enough for tombstones to be purged within a run.
            purge_s=configuration.election_s,
            # At 0, moves finish with a bare majority, which must be safe too.
            handover_s=configuration.sync_grace_s,
            clock_drift=default.clock_drift,
        ),
        flow=Flow(
            append_bytes=configuration.append_bytes,
            window_messages=configuration.window_messages,
            chunk_bytes=configuration.append_bytes,
        ),
        cache_bytes=configuration.cache_bytes,
        value_bytes_max=VALUE_BYTES_MAX,
        capacity=configuration.capacity,
        lease_reads=configuration.lease_reads,
        log_bytes=configuration.log_bytes,
        stored=len(disk.records),
        sweeps=configuration.sweeps,
        sweep_pace=configuration.sweep_pace,
    )


def _state(engine: Engine[Any], stored: bytes | None, key: bytes) -> object:
    assert isinstance(engine, RaftEngine)
    record = engine.records.resident.get(key)
    if record is not None:
        found: tuple[object, ...] = (record.value, record.version, record.expires_at, record.guarded)
    else:
        found = (None, 0, 0, None) if stored is None else records.parse(stored)
    if found[0] is None and found[3] is None:
        # Nodes purge independently, so treat a tombstone as a missing record.
        found = (None, 0, 0, None)
    # Converged nodes must also agree on the term, log position and sessions.
    machine = engine.machine
    return found, engine.election.term, engine.log.last_index, machine.applied, tuple(sorted(machine.sessions.items()))


def _progress(engine: Engine[Any], stored: bytes | None, key: bytes) -> int:
    assert isinstance(engine, RaftEngine)
    return engine.log.last_index


def _guard(engine: Engine[Any], stored: bytes | None, key: bytes) -> bytes:
    assert isinstance(engine, RaftEngine)
    record = engine.records.resident.get(key)
    guarded = record.guarded if record is not None else None if stored is None else records.parse(stored)[3]
    return b"" if guarded is None else guarded.guard


def _is_older(engine: Engine[Any], key: bytes, stored: bytes) -> bool:
    assert isinstance(engine, RaftEngine)
    record = engine.records.resident.get(key)
    return record is not None and record.version < records.parse(stored)[1]


def _leads(engine: Engine[Any]) -> bool:
    assert isinstance(engine, RaftEngine)
    return engine.leader is not None


def _describe_state(engine: Engine[Any], key: bytes) -> dict[str, Any]:
    assert isinstance(engine, RaftEngine)
    return describe.record(engine, key)


def _describe_node(engine: Engine[Any]) -> dict[str, Any]:
    assert isinstance(engine, RaftEngine)
    return describe.node(engine)
