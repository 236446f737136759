"""Parameters and fault schedule of a simulation run, generated from a seed.

Each component has its own random generator, seeded with the run's seed and the component's name. Shrinking one
parameter therefore disturbs the rest of the run as little as possible.
"""

import random
from dataclasses import dataclass, replace
from typing import Any, Final

from paxoskv.core.limits import Capacity, Retention
from paxoskv.sim.engine.limits import draw_capacity
from paxoskv.sim.workload import MIXES

OPERATIONS_DEFAULT: Final = 300

CRASH: Final = "crash"
CRASH_IN_TURN: Final = "crash-in-turn"
PAUSE: Final = "pause"
PARTITION: Final = "partition"
CUT_ONE_WAY: Final = "cut-one-way"
FLAP: Final = "flap"
SLOW_LINK: Final = "slow-link"
LOSSY_LINK: Final = "lossy-link"
DISK_STALL: Final = "disk-stall"
DISK_FULL: Final = "disk-full"
DISK_FAILURE: Final = "disk-failure"
CLOCK_JUMP: Final = "clock-jump"
TRANSFER: Final = "transfer"
MOVE: Final = "move"
"""The node is asked to begin or abort an online change of members or replication factor."""

LEADER: Final = 0
"""Special value of `Fault.node`: the current leader when the fault is injected."""
AT_ELECTION: Final = -1
"""Special value of `Fault.operation`: the next election. Each election triggers one such fault, in order."""

# Relative frequencies. Crashes between the effects of one engine iteration, and quick restarts, find the most bugs.
_FAULT_WEIGHTS: Final = {
    CRASH: 4,
    CRASH_IN_TURN: 8,
    PAUSE: 3,
    PARTITION: 4,
    CUT_ONE_WAY: 4,
    FLAP: 2,
    SLOW_LINK: 3,
    LOSSY_LINK: 4,
    DISK_STALL: 4,
    DISK_FULL: 1,
    DISK_FAILURE: 2,
    CLOCK_JUMP: 1,
}
_RAFT_FAULT_WEIGHTS: Final = {**_FAULT_WEIGHTS, TRANSFER: 3}


def fault_kinds(mode: str) -> tuple[str, ...]:
    """Return the fault kinds that apply to `mode`."""
    return tuple(_RAFT_FAULT_WEIGHTS if mode == "raft" else _FAULT_WEIGHTS)


# Cap on slow-disk latency: a cluster that makes no progress reveals no bugs.
_SLOW_S_MAX: Final = 0.3
# The Paxos limit is larger because that engine charges a per-key overhead on top of the value.
_LITTLE_BACKLOG_BYTES: Final = {"paxos": 8000, "raft": 1000}
_SWARM_SHARE: Final = 0.4
_STALLING_SHARE: Final = 0.5
_TRIM_STALL_S_MAX: Final = 1.0


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault injected `delay_s` after operation number `operation` is issued, and healed `lasts_s` later.

    `peer` is the other end of a faulty link. `amount`, from 0 to 1, is a parameter whose meaning depends on `kind`.
    `node` may be LEADER, and `operation` may be AT_ELECTION.
    """

    kind: str
    operation: int
    delay_s: float
    lasts_s: float
    node: int
    peer: int
    amount: float


@dataclass(frozen=True, slots=True)
class Wire:
    """Baseline network behaviour, before any injected fault."""

    delay_s_min: float
    delay_s_max: float
    straggle: float
    """Probability that a frame's delay is multiplied by `straggle_times`."""
    straggle_times: float
    loss: float
    duplicate: float
    in_order: bool
    trickles: bool = False
    """Model a delayed frame as a large one that arrives in parts throughout the delay."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The complete input of one simulation run."""

    seed: int
    mode: str
    nodes: int
    operations: int
    clients: int
    keys: int
    workload: str
    reads: float
    """Fraction of operations that are reads."""
    hot: float
    """Probability that an operation targets the first key instead of a random one."""
    sticky: float
    """Probability that a client sends its next operation to the same node."""
    expiring: float
    """Fraction of puts that set an expiry."""
    sweeps: bool
    """Whether nodes run background sweeps for expired keys and collectable tombstones."""
    sweep_pace: float
    """Multiplier applied to the production pauses between sweeps."""
    tombstones: int
    """Paxos: number of tombstones a node must find before it starts collecting them."""
    think_s: float
    timeout_s_min: float
    timeout_s_max: float
    wire: Wire
    commit_s_min: float
    commit_s_max: float
    slow_s_max: float
    """Maximum latency of a slow storage request. 0.0 gives every request the commit latency."""
    turn_s: float
    """Maximum delay between an input and the engine iteration that handles it."""
    homes: bool
    """Whether each key has a preferred coordinator, which skips phase 1 for the key's first write."""
    cache_bytes: int
    journal_bytes: int
    """Journal size that triggers a checkpoint."""
    scanners: int
    """Number of extra clients that repeatedly scan all keys. Each page counts as one operation."""
    page_bytes: int
    """Size limit of a scan page."""
    in_flight: int
    """Maximum concurrent operations per node."""
    crowd: int
    """Has no effect. Still drawn and accepted, so that recorded seeds and `--change` options keep their meaning."""
    answer_bytes: int
    """Limit on value bytes returned in one engine iteration. Further reads are rejected."""
    backlog_bytes: int
    """Limit on uncommitted journal bytes. Above it, the node accepts no more writes from peers."""
    parked_messages: int
    """Maximum peer messages waiting for a disk read."""
    repairs: int
    """Maximum keys tracked per peer for hinted handoff."""
    unapplied_bytes: int
    """Raft: size limit of committed entries waiting for their records to load."""
    lag: int
    """Raft: number of entries a node may lag before it rejects client requests."""
    drift: float
    """Maximum relative drift of a node's clock."""
    election_s: float
    """Raft: election timeout. The other timeouts are proportional to it."""
    log_bytes: int
    """Raft: size of the in-memory log. A follower that is further behind gets a snapshot."""
    append_bytes: int
    """Raft: size limit of one Append message or snapshot chunk."""
    window_messages: int
    """Raft: maximum messages in flight to one follower."""
    lease_reads: bool
    """Raft: whether a leader with a valid lease serves reads locally."""
    faults: tuple[Fault, ...]
    replicas: int = 0
    """Paxos: the initial replication factor, or 0 for full replication."""
    moves: bool = False
    """Whether membership changes online. A fault's node numbers then select among the nodes running at the time."""
    watchers: int = 0
    """Number of extra clients that each watch one key or all keys."""
    sync_grace_s: float = 0.0
    """Paxos: how long a move waits for a new replica beyond the majority."""
    retryable: float = 0.0
    """Fraction of writes that carry an operation id, and may be resent or hedged."""
    clock_error_ms: int = 0
    """Maximum error of a client's timestamps."""
    results: int = 512
    """Maximum entries in a result table."""
    results_ms: int = 5000
    """Age at which a stored result is evicted."""
    tiny_limits: bool = False
    """Whether the batch, message and page limits that have no parameter here are drawn from the seed."""
    scan_ends: float = 0.0
    """Fraction of scan pages that have an end key."""
    commit_stall_s: float = 0.0
    """Longest stall of a journal commit, on some of the nodes. Checkpoints overtake the journal meanwhile."""
    trim_stall_s: float = 0.0
    """Longest stall of a trim, which keeps old rows in the journal although checkpoints are frequent."""

    @property
    def capacity(self) -> Capacity:
        """The resource limits of each node's engine."""
        drawn = draw_capacity(random.Random(f"{self.seed} limits")) if self.tiny_limits else Capacity()
        return replace(
            drawn,
            operations=self.in_flight,
            answer_bytes=self.answer_bytes,
            backlog_bytes=self.backlog_bytes,
            excess_bytes=self.backlog_bytes // 16,
            window_bytes=self.backlog_bytes // 16,
            parked_messages=self.parked_messages,
            tombstones=self.tombstones,
            timer_wheel_bytes=self.cache_bytes // 8,
            repairs=self.repairs,
            unapplied_bytes=self.unapplied_bytes,
            lag=self.lag,
            page_bytes=self.page_bytes,
            retention=Retention(self.results_ms, self.results, drawn.retention.table_bytes),
        )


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
        workload=rng.choice(list(MIXES)),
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
        # An initial ballot is used once per key, so more keys exercise it more often. Without preferred coordinators,
        # every key needs phase 1.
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
        found = _draw_faults(seed, configuration)
        if is_slow:
            found += _draw_power_cuts(slow, configuration)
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
    found = _draw_faults(seed, configuration)
    if rng.random() < _SWARM_SHARE:
        found += _draw_power_cuts(rng, configuration)
    configuration = perhaps(wire=replace(configuration.wire, trickles=True))
    configuration = perhaps(answer_bytes=1)
    return replace(configuration, faults=found)


def add_moves(configuration: Configuration, nodes: int | None = None, replicas: int = 0) -> Configuration:
    """Draw the faults again, with moves among them. `nodes` fixes the initial cluster size."""
    seed = configuration.seed
    rng = random.Random(f"{seed} moves")
    if configuration.mode == "paxos" and rng.random() < 0.25:
        configuration = _draw_tombstone_gc(rng, configuration)
    faults = list(_draw_faults(seed, replace(configuration, nodes=7)))
    if rng.random() < 0.2:
        faults += _draw_power_cuts(rng, replace(configuration, nodes=7))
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


def _draw_power_cuts(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
    """Generate crashes of one node or of all nodes at once, which then restart with cold caches."""
    found = []
    for _ in range(rng.choice((0, 2, 5, 10))):
        # Biased towards the start of the run, while some keys are still unwritten.
        operation = int(configuration.operations * rng.random() ** 2)
        all_nodes = range(1, configuration.nodes + 1)
        lasts_s = configuration.commit_s_max * rng.uniform(0.5, 5)
        crashed = all_nodes if rng.random() < 0.5 else [rng.choice(all_nodes)]
        found += [Fault(CRASH, operation, 0.0, lasts_s, node, node, amount=0.0) for node in crashed]
    return tuple(found)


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


def _draw_faults(seed: int, configuration: Configuration) -> tuple[Fault, ...]:
    rng = random.Random(f"{seed} faults")
    by_weight = dict(_RAFT_FAULT_WEIGHTS if configuration.mode == "raft" else _FAULT_WEIGHTS)
    if configuration.lease_reads:
        del by_weight[CLOCK_JUMP]
    kinds = list(by_weight)
    weights = list(by_weight.values())
    if configuration.mode == "raft" and rng.random() < 0.3:
        return _draw_leader_failures(rng, configuration)
    restarts = random.Random(f"{seed} restarts")
    if configuration.mode == "paxos" and configuration.nodes > 2 and restarts.random() < 0.08:
        return _draw_restarts(restarts, configuration)
    # Restrict each run to a few fault kinds, so that faults of one kind overlap.
    enabled_kinds = rng.choices(kinds, weights, k=rng.choice((1, 2, 3, 6)))
    found = []
    for _ in range(rng.choice((0, 2, 5, 10, 20))):
        node = rng.randint(1, configuration.nodes)
        peer = rng.choice([other for other in range(1, configuration.nodes + 1) if other != node] or [node])
        fault = Fault(
            kind=rng.choice(enabled_kinds),
            operation=rng.randrange(max(1, configuration.operations)),
            delay_s=rng.uniform(0, 0.003),
            lasts_s=rng.choice((0.001, 0.005, 0.03, 0.2)) * rng.uniform(0.5, 2),
            node=node,
            peer=peer,
            amount=rng.random(),
        )
        found.append(_bias_to_elections(rng, configuration, fault) if configuration.mode == "raft" else fault)
    return tuple(sorted(found, key=lambda fault: (fault.operation, fault.delay_s)))


def _bias_to_elections(rng: random.Random, configuration: Configuration, fault: Fault) -> Fault:
    """Bias a fault towards hitting the leader and towards overlapping an election."""
    if rng.random() < 0.4:
        fault = replace(fault, node=LEADER)
    if rng.random() < 0.5:
        fault = replace(fault, delay_s=rng.uniform(0, 2 * configuration.election_s))
    if rng.random() < 0.3:
        fault = replace(fault, lasts_s=configuration.election_s * rng.choice((0.5, 1, 2, 4)))
    return fault


def _draw_leader_failures(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
    """Fail successive leaders soon after their election, while former leaders come back.

    This leaves entries of several terms on a minority each, as in figures 3.6 and 3.7 of the Raft dissertation.
    """
    kinds = rng.choice(
        ((CRASH_IN_TURN, CRASH), (CRASH_IN_TURN, CRASH), (CRASH_IN_TURN, PARTITION), (CRASH, PARTITION, CUT_ONE_WAY))
    )
    wire = configuration.wire
    soon_s = 4 * (wire.delay_s_max + configuration.commit_s_max)

    def leader_fault(operation: int, delay_s: float) -> Fault:
        return Fault(
            kind=rng.choice(kinds),
            operation=operation,
            delay_s=delay_s,
            lasts_s=configuration.election_s * rng.choice((0.2, 0.6, 1.5, 3.0)) * rng.uniform(0.5, 2),
            node=LEADER,
            peer=rng.randint(1, configuration.nodes),
            amount=rng.random(),
        )

    first = sorted(rng.randrange(max(1, configuration.operations)) for _ in range(4))
    found = [leader_fault(operation, 0.0) for operation in first]
    # A zero delay hits the iteration that wins the election, so the term's first entry may reach only the leader's
    # disk.
    delays_s = (0.0, 0.0, soon_s / 2, soon_s, soon_s, 4 * configuration.election_s)
    found += [leader_fault(AT_ELECTION, rng.uniform(0, rng.choice(delays_s))) for _ in range(rng.choice((6, 12, 24)))]
    return tuple(found)


def _draw_restarts(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
    """Restart a node twice while a peer's disk stalls, then drop the node's messages.

    Each incarnation numbers its batches from 1, so a delayed reply to one incarnation could be mistaken for the reply
    to a different request of the next.
    """
    wire = configuration.wire
    unit_s = 2 * (wire.delay_s_max + configuration.commit_s_max + configuration.turn_s)
    found = []
    for _ in range(rng.choice((3, 6, 12))):
        operation = rng.randrange(max(1, configuration.operations))
        node, stalled = rng.sample(range(1, configuration.nodes + 1), 2)
        again_s = unit_s * rng.uniform(1, 8)
        unheard_s = again_s + unit_s * rng.uniform(0.5, 4)
        stall_s = unheard_s + unit_s * rng.uniform(0.5, 6)
        first = Fault(CRASH, operation, 0.0, unit_s * rng.uniform(0.1, 0.5), node, stalled, amount=1.0)
        found += [
            first,
            replace(first, kind=DISK_STALL, node=stalled, lasts_s=stall_s),
            replace(first, delay_s=again_s, lasts_s=unit_s * rng.uniform(0.1, 0.5)),
            replace(
                first,
                kind=PARTITION,
                delay_s=stall_s + unit_s * rng.uniform(0.5, 3),
                lasts_s=unit_s * rng.uniform(3, 20),
            ),
        ]
        for other in range(1, configuration.nodes + 1):
            if other != node:
                lasts_s = stall_s - unheard_s + unit_s * rng.uniform(1, 4)
                found.append(replace(first, kind=LOSSY_LINK, delay_s=unheard_s, lasts_s=lasts_s, peer=other))
    return tuple(sorted(found, key=lambda fault: (fault.operation, fault.delay_s)))
