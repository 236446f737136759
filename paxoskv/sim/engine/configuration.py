"""Draws the configuration of a simulation run from a seed.

Each group of parameters has its own random generator, seeded with the run's seed and the group's name. Changing one
group therefore disturbs the rest of the run as little as possible.
"""

import math
import random
from dataclasses import replace
from typing import Any, Final

from paxoskv.core.limits import Capacity
from paxoskv.sim.engine.fault_schedule import (
    draw_coordinator_failures,
    draw_faults,
    draw_power_cuts,
    draw_take_over_failures,
)
from paxoskv.sim.engine.faults import MOVE, Fault
from paxoskv.sim.engine.parameters import Configuration, Wire
from paxoskv.sim.workload import DRAWN_MIXES

__all__ = [
    "Configuration",
    "add_arriving_slots",
    "add_blanks",
    "add_moves",
    "add_rare_paths",
    "add_retries",
    "add_take_overs",
    "add_transactions",
    "draw",
    "draw_swarm",
    "suits_blanks",
    "suits_damage",
    "suits_take_overs",
]

OPERATIONS_DEFAULT: Final = 300

# Cap on slow-disk latency: a cluster that makes no progress reveals no bugs.
_SLOW_S_MAX: Final = 0.3
# The Paxos limit is larger because that engine charges a per-key overhead on top of the value.
_LITTLE_BACKLOG_BYTES: Final = {"paxos": 8000, "raft": 1000}
_SWARM_SHARE: Final = 0.4
_STALLING_SHARE: Final = 0.5
_CROWDED_SHARE: Final = 0.4
_COLLECTING_SHARE: Final = 0.2
# A counter shows less than a list, and its unanswered increments make the search for an order a subset-sum problem.
_TRANSACTION_WORKLOADS: Final = ("append", "append", "append", "churn", "churn", "contended", "mixed", "register")
_SLOW_ROUNDS_SHARE: Final = 0.1
_CHECKING_SHARE: Final = 0.3
_TRIM_STALL_S_MAX: Final = 1.0
_SMALL_CACHE_BYTES: Final = 2000
_EXCESS_BLANKS_SHARE: Final = 0.2


def draw(
    seed: int,
    mode: str = "paxos",
    nodes: int | None = None,
    operations: int = OPERATIONS_DEFAULT,
    faults: bool = True,
) -> Configuration:
    """Generate the configuration for `seed`. `nodes`, if given, overrides the random cluster size."""
    rng = random.Random(f"{seed} configuration")
    drawn = rng.choice((3, 3, 3, 3, 3, 5, 5, 1, 2, 4))
    count = nodes or drawn
    calm = rng.random() < 0.3
    delay = rng.choice((0.00005, 0.0002, 0.001, 0.005))
    commit = rng.choice((0.00005, 0.0003, 0.002, 0.01))
    configuration = Configuration(
        seed=seed,
        mode=mode,
        nodes=count,
        operations=operations,
        clients=rng.choice((2, 3, 4, 6, 8, 12, 24)),
        keys=rng.choice((1, 1, 2, 2, 3, 5, 12)),
        workload=rng.choice(DRAWN_MIXES),
        reads=rng.choice((0.1, 0.2, 0.4, 0.7)),
        hot=rng.choice((0.0, 0.3, 0.8)),
        sticky=rng.choice((0.0, 0.5, 0.9, 1.0)),
        expiring=0.0,
        sweeps=False,
        sweep_pace=1.0,
        tombstones=Capacity().tombstones,
        think_s=rng.choice((0.0, 0.0005, 0.005)),
        timeout_s_min=rng.choice((0.02, 0.3)),
        timeout_s_max=rng.choice((0.5, 2.0)),
        wire=Wire(
            delay_s_min=delay * 0.5,
            delay_s_max=delay * rng.choice((1.1, 2, 10)),
            straggle=rng.choice((0.0, 0.0, 0.01, 0.05)),
            straggle_times=20.0,
            loss=0.0 if calm else rng.choice((0.0, 0.0, 0.01, 0.05)),
            duplicate=0.0 if calm else rng.choice((0.0, 0.02, 0.15)),
            in_order=calm or rng.random() < 0.4,
        ),
        commit_s_min=commit * 0.5,
        commit_s_max=commit * rng.choice((1.1, 2, 10)),
        slow_s_max=0.0,
        turn_s=rng.choice((0.0, 0.00005, 0.0005)),
        homes=False,
        **{
            "cache_bytes": rng.choice((1 << 28, 1 << 28, 1500, 4000)),
            "journal_bytes": rng.choice((1 << 25, 20_000, 2_000)),
            **_draw_capacity(seed, mode),
        },
        drift=rng.choice((0.0, 0.0001, 0.05)),
        election_s=0.0,
        log_bytes=0,
        append_bytes=0,
        window_messages=0,
        lease_reads=False,
        faults=(),
        moves=False,
    )
    if configuration.workload == "register":
        # In this workload only puts set an expiry and no operation preserves one, so each version's expiry is known.
        expiry = random.Random(f"{seed} expiry")
        expiring = expiry.choice((0.0, 0.3, 1.0))
        configuration = replace(configuration, expiring=expiring, sweeps=bool(expiring) and expiry.random() < 0.5)
    if mode == "raft":
        configuration = _draw_raft(seed, configuration)
    else:
        take_over = random.Random(f"{seed} take-over").choice((1.0, 1.0, 1.0, 0.7, 0.0))
        configuration = replace(configuration, take_over=take_over)
        # With more keys, more writes are uncontended or are the first of their key.
        homes_rng = random.Random(f"{seed} homes")
        if homes_rng.random() < 0.5:
            configuration = replace(configuration, homes=True, keys=homes_rng.choice((configuration.keys, 12, 40)))
            gc_rng = random.Random(f"{seed} forgetting")
            if gc_rng.random() < 0.2:
                configuration = _with_parking_slots(_draw_tombstone_gc(gc_rng, configuration))
    slow = random.Random(f"{seed} old answers")
    is_slow = slow.random() < 0.1
    if is_slow:
        configuration = _draw_slow_disks(slow, configuration)
    if faults:
        found = draw_faults(seed, configuration)
        if is_slow:
            found += draw_power_cuts(slow, configuration)
        configuration = replace(configuration, faults=found)
    return configuration


def draw_swarm(
    seed: int, mode: str = "paxos", nodes: int | None = None, operations: int = OPERATIONS_DEFAULT
) -> Configuration:
    """Generate a configuration in which features that are rare in `draw` often occur together.

    Each feature is enabled independently (Groce et al., 2012, "Swarm Testing").
    """
    rng = random.Random(f"{seed} swarm")
    configuration = draw(seed, mode, nodes, operations, faults=False)

    def perhaps(**traits: Any) -> Configuration:
        return replace(configuration, **traits) if rng.random() < _SWARM_SHARE else configuration

    if mode == "raft":
        configuration = perhaps(unapplied_bytes=100)
        configuration = perhaps(lag=3)
    else:
        if rng.random() < _SWARM_SHARE:
            configuration = _draw_tombstone_gc(rng, replace(configuration, homes=True))
        configuration = perhaps(crowd=rng.choice((0, 1, 2)))
        configuration = perhaps(parked_messages=1)
        configuration = perhaps(repairs=1)
    if rng.random() < _SWARM_SHARE:
        configuration = _draw_slow_disks(rng, configuration)
    configuration = perhaps(sweeps=True)
    configuration = perhaps(scanners=rng.choice((1, 2)))
    configuration = perhaps(in_flight=4)
    configuration = perhaps(backlog_bytes=_LITTLE_BACKLOG_BYTES[mode])
    configuration = perhaps(cache_bytes=rng.choice((1, 1500, 4000)), journal_bytes=rng.choice((100, 1000, 20_000)))
    configuration = _with_parking_slots(configuration)
    found = draw_faults(seed, configuration)
    if rng.random() < _SWARM_SHARE:
        found += draw_power_cuts(rng, configuration)
    configuration = perhaps(wire=replace(configuration.wire, trickles=True))
    configuration = perhaps(answer_bytes=1)
    return replace(configuration, faults=found)


def add_moves(configuration: Configuration, nodes: int | None = None, replicas: int = 0) -> Configuration:
    """Draw the faults again, with moves among them. `nodes` fixes the initial cluster size."""
    seed = configuration.seed
    rng = random.Random(f"{seed} moves")
    if configuration.mode == "paxos" and rng.random() < 0.25:
        configuration = _draw_tombstone_gc(rng, configuration)
    faults = list(draw_faults(seed, replace(configuration, nodes=7)))
    if rng.random() < 0.2:
        faults += draw_power_cuts(rng, replace(configuration, nodes=7))
    for _ in range(rng.choice((0, 2, 4, 8, 16))):
        operation = rng.randrange(max(1, configuration.operations))
        # Two operators sometimes act at once.
        for node in rng.sample(range(1, 8), rng.choice((1, 1, 2))):
            faults.append(Fault(MOVE, operation, 0.0, 0.0, node, node, amount=0.0))
    # Stretch most runs, so that several moves fit into them and keys stay idle across one.
    think_s = rng.choice((0.0, 0.5, 2.0)) * configuration.clients / configuration.operations / 2
    # A single replica collects tombstones without any round trip. If it also outran one, no remote write could finish.
    round_s = 2 * (configuration.wire.delay_s_max + configuration.commit_s_max)
    return replace(
        configuration,
        nodes=nodes or (rng.choice((1, 3, 4, 4, 5, 6, 7)) if replicas else configuration.nodes),
        replicas=replicas,
        moves=True,
        sweep_pace=max(configuration.sweep_pace, round_s, 0.01),
        sync_grace_s=rng.choice((0.0, 0.0, 0.1)),
        keys=min(rng.choice((configuration.keys, configuration.keys, 12)), 12),
        think_s=max(configuration.think_s, think_s),
        parked_messages=max(configuration.parked_messages, 8),
        faults=tuple(faults),
    )


def add_retries(configuration: Configuration) -> Configuration:
    """Make clients resend and hedge their writes, often with wrong clocks and tiny result tables."""
    rng = random.Random(f"{configuration.seed} retries")
    return replace(
        configuration,
        retryable=rng.choice((0.5, 1.0, 1.0)),
        clock_error_ms=rng.choice((0, 0, 5, 200, 10_000)),
        results=rng.choice((0, 1, 3, 8, 512, 512)),
        # Fast tombstone collection needs results that age quickly.
        results_ms=rng.choice((0, 5, 50) if configuration.tombstones == 1 else (5, 200, 5000, 5000)),
    )


def add_rare_paths(configuration: Configuration) -> Configuration:
    """Add tiny limits and scans with an end key, and in some runs let checkpoints and syncs overtake the journal."""
    rng = random.Random(f"{configuration.seed} rare paths")
    configuration = replace(configuration, tiny_limits=True, scan_ends=rng.choice((0.2, 0.8)))
    # The journal's delay matters most where records are deleted: by tombstone collection, and by the purge of a move.
    deletes_records = configuration.moves or configuration.tombstones == 1
    if rng.random() >= (_STALLING_SHARE if deletes_records else _STALLING_SHARE / 4):
        return configuration
    unit_s = configuration.commit_s_max + configuration.wire.delay_s_max + configuration.turn_s
    return replace(
        configuration,
        commit_stall_s=min(unit_s * rng.choice((10, 30, 100)), _SLOW_S_MAX),
        trim_stall_s=rng.choice((0.0, _SLOW_S_MAX, _TRIM_STALL_S_MAX)) if configuration.moves else 0.0,
        cache_bytes=rng.choice((1, 1, 1500, configuration.cache_bytes)),
        journal_bytes=rng.choice((1, 1, 1000)),
    )


def add_transactions(configuration: Configuration) -> Configuration:
    """Make a few clients mix transactions with all other operations on a few keys, and let coordinators fail."""
    rng = configuration.new_rng("transactions")
    if rng.random() >= _SLOW_ROUNDS_SHARE:
        # Waiters probe every 5 ms, so slow rounds cost many steps. These still outlast a probe's first timeout.
        wire = replace(configuration.wire, delay_s_max=min(configuration.wire.delay_s_max, 0.006))
        configuration = replace(configuration, wire=wire, commit_s_max=min(configuration.commit_s_max, 0.011))
    if configuration.mode == "paxos" and configuration.tombstones != 1 and rng.random() < _COLLECTING_SHARE:
        configuration = _draw_tombstone_gc(rng, configuration)
    is_collecting = configuration.tombstones == 1
    workload = configuration.workload if is_collecting else rng.choice(_TRANSACTION_WORKLOADS)
    round_s = configuration.round_s
    configuration = replace(
        configuration,
        transactions=rng.choice((0.3, 0.5, 0.8)),
        pipelines=rng.choice((0.0, 0.2, 0.5)),
        workload=workload,
        keys=rng.choice((2, 2, 3, 3, 4)),
        # The search for a serial order is exponential in the number of concurrent calls.
        clients=rng.choice((2, 3) if is_collecting else (3, 4, 5, 6)),
        expiring=0.0 if workload == "append" else rng.choice((0.0, 0.0, 0.3, 1.0)),
        sweeps=configuration.sweeps or rng.random() < 0.3,
        # Tombstone collection must not outrun a round trip, or no remote write could finish.
        sweep_pace=max(min(configuration.sweep_pace, 0.05), round_s),
        parked_messages=max(configuration.parked_messages, 8),
        # A transaction takes several rounds, and may wait for those of others.
        timeout_s_min=(round_s + 0.003) * rng.choice((2, 20, 20)),
        timeout_s_max=(round_s + 0.003) * 60,
        # Heartbeats would otherwise be most of a short run.
        election_s=configuration.election_s and max(configuration.election_s, 0.05),
    )
    if not is_collecting and configuration.new_rng("crowding").random() < _CROWDED_SHARE:
        configuration = replace(configuration, crowding=0.8, group_crashes=0.05, transactions=0.8, clients=6)
    if configuration.new_rng("checks").random() < _CHECKING_SHARE:
        configuration = replace(configuration, checks=0.8)
    return replace(configuration, faults=configuration.faults + draw_coordinator_failures(rng, configuration))


def suits_damage(configuration: Configuration) -> bool:
    """Whether a run has faults, must survive one damaged disk, and has a cache so small that rows are read back."""
    is_redundant = configuration.mode == "paxos" and configuration.nodes >= 3
    return is_redundant and bool(configuration.faults) and configuration.cache_bytes <= _SMALL_CACHE_BYTES


def suits_blanks(configuration: Configuration) -> bool:
    """Whether a run has faults but no stale rows, and has or may get enough nodes to repair a blank."""
    is_redundant = configuration.mode == "paxos" and (configuration.nodes >= 3 or configuration.moves)
    return is_redundant and bool(configuration.faults) and not configuration.damage


def add_blanks(configuration: Configuration) -> Configuration:
    """Make rows unreadable. Most of these runs have a cache so small that rows are read back."""
    rng = configuration.new_rng("has blanks")
    is_excessive = rng.random() < _EXCESS_BLANKS_SHARE
    return replace(
        configuration,
        # Without a limit, frequent damage would end all progress after the first few operations.
        blanks=rng.choice((0.03, 0.1) if is_excessive else (0.03, 0.1, 0.3)),
        excess_blanks=is_excessive,
        cache_bytes=rng.choice((1, 1500, configuration.cache_bytes)),
        journal_bytes=rng.choice((1000, configuration.journal_bytes)),
    )


def suits_take_overs(configuration: Configuration) -> bool:
    """Whether a run has faults, and keys with three replicas: the most that a take-over allows (P1)."""
    replicas = min(configuration.replicas or configuration.nodes, configuration.nodes)
    return configuration.mode == "paxos" and replicas == 3 and bool(configuration.faults)


def add_take_overs(configuration: Configuration) -> Configuration:
    """Make nodes take over keys that are often deleted and collected, and aim the faults at them.

    These replace the faults drawn so far, which would mostly keep take-overs and collection from running.
    """
    rng = configuration.new_rng("failing take-overs")
    # Slow rounds cost many steps, and each lost frame of a collection stops it for a second.
    wire = replace(configuration.wire, delay_s_min=0.001, delay_s_max=0.003, loss=rng.choice((0.0, 0.0, 0.01)))
    configuration = replace(configuration, wire=wire, commit_s_min=0.001, commit_s_max=0.003)
    round_s = configuration.round_s
    clients = rng.choice((3, 5, 8))
    configuration = replace(
        configuration,
        # Collection and restarts make each operation cost about twice the usual number of steps.
        operations=math.ceil(configuration.operations / 2),
        take_over=1.0,
        workload="churn",
        expiring=0.0,
        clients=clients,
        keys=rng.choice((4, 8, 12)),
        reads=rng.choice((0.1, 0.3)),
        # A hot key runs ahead in rounds, so tombstones are not collected in the order of their versions.
        hot=rng.choice((0.0, 0.3)),
        sticky=rng.choice((0.0, 0.5)),
        bursts=rng.choice((0.0, 0.5, 0.9)),
        think_s=round_s * clients * rng.choice((0.3, 1.0, 2.0)),
        timeout_s_min=round_s * 40,
        timeout_s_max=round_s * 80,
        sweeps=True,
        # Tombstone collection must not outrun a round trip, or no remote write could finish.
        sweep_pace=round_s,
        owner_s=3 * round_s,
        tombstones=1,
        parked_messages=max(configuration.parked_messages, 8),
    )
    return replace(configuration, faults=draw_take_over_failures(rng, configuration))


def add_arriving_slots(configuration: Configuration, nodes: int | None = None) -> Configuration:
    """Combine moves, collection and short Accepts, and aim checkpoints and crashes at the rows that they write.

    A replay is hardest on a node whose slots have just arrived or left. Its floor refuses some keys of a batch, pages
    bring older versions of them, and purges delete the bases of its short votes. The run must already have moves.
    """
    rng = configuration.new_rng("arriving slots")
    # Moves and collection take many rounds, so slow or lossy links would leave time for few of either.
    wire = replace(configuration.wire, delay_s_min=0.001, delay_s_max=0.003, loss=rng.choice((0.0, 0.0, 0.02)))
    configuration = replace(configuration, wire=wire, commit_s_min=0.001, commit_s_max=0.003)
    round_s, clients, operations = configuration.round_s, rng.choice((3, 5, 8)), configuration.operations
    moves = [
        Fault(MOVE, operation, 0.0, 0.0, node := rng.randint(1, 7), node, amount=0.0)
        for operation in range(operations // 10, operations, max(1, operations // rng.choice((4, 8))))
    ]
    others = [fault for fault in configuration.faults if fault.kind != MOVE]
    return replace(
        configuration,
        nodes=nodes or rng.choice((4, 4, 5)),
        returning_slots=0.7,
        checkpoint_races=rng.choice((0.2, 0.5)),
        take_over=1.0,
        short_accepts=True,
        workload="append-delete",
        expiring=0.0,
        clients=clients,
        keys=rng.choice((4, 8, 12)),
        reads=rng.choice((0.1, 0.3)),
        # A hot key runs ahead in ballots, so its tombstones raise the floor above the ballots of the others.
        hot=rng.choice((0.0, 0.3)),
        # A burst puts several keys into one batch, of which a replica may grant only some.
        bursts=rng.choice((0.5, 0.9)),
        think_s=round_s * clients * rng.choice((0.3, 1.0)),
        timeout_s_min=round_s * 40,
        timeout_s_max=round_s * 80,
        sweeps=True,
        # Tombstone collection must not outrun a round trip, or no remote write could finish.
        sweep_pace=round_s,
        owner_s=3 * round_s,
        tombstones=1,
        # Between the races, checkpoints are rare, so that the journal spans a slot's departure and return.
        journal_bytes=rng.choice((20_000, 1 << 25)),
        faults=(*moves, *others[: rng.choice((0, 2, 5))]),
    )


def _with_parking_slots(configuration: Configuration) -> Configuration:
    """Add parking slots for fast sweeps, which would otherwise occupy the only slot and starve reads."""
    if configuration.sweep_pace < 1 and configuration.parked_messages == 1:
        return replace(configuration, parked_messages=configuration.nodes + 1)
    return configuration


def _draw_tombstone_gc(rng: random.Random, configuration: Configuration) -> Configuration:
    """Stress tombstone collection: keys are deleted and recreated, and tombstones are collected once checkpointed."""
    wire = configuration.wire
    round_s = 2 * wire.delay_s_max + configuration.commit_s_max
    return replace(
        configuration,
        # Few clients, so that keys go idle: a key in use is not collected.
        clients=rng.choice((1, 2, 3, 5)),
        think_s=round_s * rng.choice((0.3, 1.0, 3.0)),
        workload="churn",
        keys=rng.choice((1, 2, 3)),
        reads=rng.choice((0.1, 0.4)),
        expiring=0.0,
        wire=replace(wire, loss=rng.choice((wire.loss, 0.1, 0.3))),
        sweeps=True,
        sweep_pace=rng.choice((0.0005, 0.002, 0.01)),
        tombstones=1,
        journal_bytes=rng.choice((1, 100, 1_000)),
    )


def _draw_slow_disks(rng: random.Random, configuration: Configuration) -> Configuration:
    """Delay and reorder storage responses while checkpoints and cache evictions are frequent.

    A record can then be created, modified, flushed and evicted while a read of it is in flight.
    """
    unit_s = configuration.commit_s_max + configuration.wire.delay_s_max + configuration.turn_s
    if configuration.mode == "raft":
        # Snapshots also install records while reads of them are in flight.
        configuration = replace(configuration, log_bytes=rng.choice((50, configuration.log_bytes)))
    return replace(
        configuration,
        slow_s_max=min(unit_s * rng.choice((5, 20, 100)), _SLOW_S_MAX),
        # Many keys, so that some are still unwritten after each restart.
        keys=rng.choice((configuration.keys, 12, 40, 40)),
        hot=rng.choice((0.0, configuration.hot)),
        cache_bytes=rng.choice((1, 1000, 2000)),
        journal_bytes=rng.choice((1, 100, 1000)),
    )


def _draw_capacity(seed: int, mode: str) -> dict[str, Any]:
    """Generate resource limits: usually the defaults, occasionally very small."""
    rng = random.Random(f"{seed} capacity")
    usual = Capacity()
    found = {
        "scanners": rng.choice((0, 0, 0, 1, 2)),
        "page_bytes": rng.choice((usual.page_bytes, 200, 1)),
        "in_flight": rng.choice((*[usual.operations] * 7, 4)),
        "answer_bytes": usual.answer_bytes,
        "backlog_bytes": rng.choice((*[usual.backlog_bytes] * 5, _LITTLE_BACKLOG_BYTES[mode])),
        "parked_messages": rng.choice((*[usual.parked_messages] * 5, 1)),
        "repairs": rng.choice((*[usual.repairs] * 5, 1)),
        "unapplied_bytes": rng.choice((*[usual.unapplied_bytes] * 5, 100)),
        "lag": rng.choice((*[usual.lag] * 5, 3)),
        "crowd": rng.choice((256, 256, 0, 1)) if mode == "paxos" else 256,
    }
    if found["scanners"] and rng.random() < 0.5:
        # Make the cache and the disk change while a scan page is merged from both.
        found |= {"cache_bytes": 1500, "journal_bytes": 2_000}
    return found


def _draw_raft(seed: int, configuration: Configuration) -> Configuration:
    """Generate the Raft-specific parameters."""
    rng = random.Random(f"{seed} raft")
    # An election takes two round trips and two commits, so none would complete with a shorter timeout.
    wire = configuration.wire
    slowest = 2 * wire.delay_s_max + 2 * configuration.commit_s_max + 4 * configuration.turn_s
    election_s = max(rng.choice((0.01, 0.05, 0.4)), 2 * slowest)
    configuration = replace(
        configuration,
        # Let elections occur between a client's operations, and let some clients time out during one.
        think_s=max(configuration.think_s, election_s * rng.choice((0.0, 0.0, 0.02, 0.1, 0.3))),
        timeout_s_min=min(configuration.timeout_s_min, election_s * rng.choice((0.3, 1.0, 10.0))),
        timeout_s_max=min(configuration.timeout_s_max, election_s * rng.choice((0.6, 2.0, 10.0, 100.0))),
        # Some messages are delayed past an election, but the delay is bounded.
        wire=replace(wire, straggle_times=rng.choice((20.0, 20.0, min(200.0, 1 / wire.delay_s_max)))),
        election_s=election_s,
        log_bytes=rng.choice((1 << 25, 2_000, 300, 50)),
        append_bytes=rng.choice((1 << 19, 1 << 19, 200, 1)),
        window_messages=rng.choice((128, 128, 1, 3)),
        # Leases require bounded clock drift.
        lease_reads=rng.random() < 0.2 and configuration.drift < 0.05,
    )
    purge = random.Random(f"{seed} purge")
    if purge.random() < 0.4:
        configuration = replace(configuration, sweeps=True)
        if purge.random() < 0.5:
            # A tombstone is purged only after all nodes checkpoint, and a premature purge shows only after log
            # compaction.
            configuration = replace(configuration, cache_bytes=1500, journal_bytes=1000, log_bytes=50)
    return configuration
