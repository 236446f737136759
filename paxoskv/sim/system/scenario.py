"""The parameters drawn from a seed: the cluster, its limits, the workload and the schedule of faults."""

import random
from dataclasses import dataclass, replace
from typing import Any, Final

from paxoskv.core.limits import Capacity
from paxoskv.sim.engine.limits import draw_capacity, draw_table
from paxoskv.sim.workload import DRAWN_MIXES

# Relative frequencies. `faults.Nemesis` and `commands.Operator` have a method for each.
FAULTS: Final = {
    "kill": 5,
    "power-cut": 3,
    "kill-all": 1,
    "restart": 2,
    "pause": 4,
    "pause-client": 2,
    "kill-client": 1,
    "isolate": 2,
    "split": 2,
    "cut-link": 2,
    "one-way": 2,
    "firewall": 1,
    "slow-link": 2,
    "reset-connections": 3,
    "disk-hang": 4,
    "disk-full": 2,
    "disk-failure": 1,
    "lose-disk": 2,
    "wrong-clock": 3,
}
COMMANDS: Final = {
    "join": 3,
    "lose-joiner": 2,
    "remove": 2,
    "replace": 2,
    "rejoin": 1,
    "set-replicas": 2,
    "abort": 2,
    "edit-file": 2,
    "transfer-leader": 1,
}
# Commands that are drawn separately from the others.
ROUTING_COMMANDS: Final = ("route-spread", "route-preferred")
# Faults that leave a host working, but mislead its timers.
SUBTLE_FAULTS: Final = ("thin-link", "forget-connections", "drifting-clock")
LOAD_TRIALS: Final = ("busy-fault", "overload")
LIGHT_TRIALS: Final = (
    *("write-burst", "transact-burst", "thin-client", "crawling-client", "thin-peers", "distant-client"),
    "distant-replica",
    *("forgetful-nat", "drifting-clock", "thin-move", "repeated-replacement", "lost-successor"),
)
DAMAGE_TRIALS: Final = ("flipped-bits", "damaged-page")
TRIALS: Final = (*LIGHT_TRIALS, *LOAD_TRIALS, *DAMAGE_TRIALS)
TRIAL_NODES_MIN: Final = 3
# Faults that wait for a node to run a transaction, and then strike it.
COORDINATOR_FAULTS: Final = ("kill-coordinator", "pause-coordinator", "isolate-coordinator")
# Faults of a gateway's process, network and clock.
GATEWAY_FAULTS: Final = ("kill-gateway", "restart-gateway", "pause-gateway", "isolate-gateway", "wrong-gateway-clock")
# One of these lasts for a whole run with pipeliners, so that one command's round trip can outlast several of another's.
DELAY_FAULTS: Final = ("uneven-links", "slow-coordinators")
SPIKE: Final = "spike"
"""The fault of `spikes.Spikes`."""
SPIKE_WINDOW_BYTES: Final = 32 * 1024
"""Socket buffers shrink with the nodes' speed. A single read would otherwise occupy a node for seconds."""
# Long runs cost more, but only in them do faults outlast the timeouts of connections and moves.
_DURATIONS_S: Final = {2.0: 40, 4.0: 35, 10.0: 20, 30.0: 4, 120.0: 1}
# A Raft follower drops snapshot chunks while its cache is overfull, and gets them again after 2 s. With no room at
# all it would copy one record per resend.
_CACHE_BYTES_MIN: Final = {"paxos": 1, "raft": 1000}
# A Raft follower behind a shorter log gets only snapshots, which lose the results of its writes.
_LOG_BYTES_MIN: Final = 300
_FAULT_S_MIN: Final = 0.02
_LONG_RUN_S: Final = 10.0
_THRASHING_SHARE: Final = 0.25
_EXCESS_BLANKS_SHARE: Final = 0.15
_BLANK_REPLICAS_MIN: Final = 3
OPERATIONS: Final = 60
TRANSACTION_OPERATIONS: Final = 12
_TRANSACTION_DURATIONS_S: Final = (0.3, 0.5, 0.5, 1.0)
# A fast network and ordinary limits, for runs that follow a script.
ROOMY: Final[dict[str, Any]] = {
    "latency_s": 0.0005,
    "disk_s": 0.001,
    "batch_s": 0.00002,
    "cache_bytes": 1 << 24,
    "other_cache_bytes": 0,
    "old_journals": 0.0,
    "journal_bytes": 1 << 24,
    "operations_max": 65_536,
    "capacity": Capacity(),
    "page_rows": 64,
    "window_bytes": 1 << 20,
}
_NO_WORKLOADS: Final[dict[str, Any]] = dict.fromkeys(
    ("clients", "redis_clients", "watchers", "lockers", "expirers", "leases"), 0
)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault or an operator's command. Its targets are drawn from its own seed when it begins."""

    kind: str
    start_s: float
    duration_s: float
    seed: int


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parameters of one run. `--change` can override the numbers."""

    seed: int
    mode: str
    nodes: int
    replicas: int
    duration_s: float
    """The length of the fault phase, over which the operations are spread."""
    faults: tuple[Fault, ...]
    ambush: float
    """The probability that a process is killed or paused just after a change of the map, taking a lock, or the like."""
    operations: int
    workload: str
    keys: int
    cold_keys: int
    """Keys that are written once, so that scans and moves have several pages."""
    clients: int
    forked: bool
    """Whether the clients are copies of one unused client, as forked workers are."""
    redis_clients: int
    watchers: int
    lockers: int
    expirers: int
    leases: int
    """Whether a lease's holder and its rival run."""
    cancel: float
    """The share of calls that their caller cancels."""
    cache_bytes: int
    journal_bytes: int
    operations_max: int
    capacity: Capacity
    page_rows: int
    window_bytes: int
    latency_s: float
    disk_s: float
    batch_s: float
    timer_slack_s: float = 0.0
    """How late the nodes' timers may be. It saves most ticks of a node that is waiting."""
    trial: str = ""
    """One of `TRIALS`, which takes the place of the faults and the workloads."""
    transaction_keys: int = 1
    transaction_clients: int = 0
    """Native clients that mix transactions and plain calls on the same keys. The next two kinds use these keys too."""
    transaction_redis_clients: int = 0
    transaction_watchers: int = 0
    fencers: int = 0
    """Clients whose writes are conditional on a lock."""
    gateways: int = 0
    """If there are any, all Redis clients but the pipeliners use only them."""
    pipeliners: int = 0
    """Redis clients whose commands must fit one serial order. They use nodes and gateways."""
    crowd: int = 0
    """How many more watchers of the same key or prefix each watcher's client has."""
    other_cache_bytes: int = 0
    """Unless 0, each new map gives a node's cache either this size or `cache_bytes`."""
    old_journals: float = 0.0
    """The share of starts that take their journal for an earlier release's, and so begin with a checkpoint."""
    blanks: int = 0
    """Paxos: how often a few rows of some node become unreadable."""
    excess_blanks: int = 0
    """Whether a key may get too many blanks for a repair. Only the other keys must then be available."""

    @property
    def has_transactions(self) -> bool:
        """Whether any client sends transactions over several keys."""
        return bool(self.transaction_clients or self.transaction_redis_clients or self.fencers)


def draw(seed: int, mode: str, nodes: int | None = None, operations: int = OPERATIONS, replicas: int = 0) -> Scenario:
    """Return the scenario of a seed, without transactions. Without `nodes` or `replicas`, the seed chooses."""
    rng = random.Random(f"{seed} scenario")
    drawn_nodes = rng.choice((1, 2, 3, 3, 3, 3, 3, 3, 4, 4, 5))
    is_sharded = rng.random() < 0.6 and mode == "paxos" and (nodes or drawn_nodes) > 3
    duration_s = rng.choices(list(_DURATIONS_S), list(_DURATIONS_S.values()))[0]
    capacity = draw_table(draw_capacity(rng), random.Random(f"{seed} table"))
    scenario = Scenario(
        seed=seed,
        mode=mode,
        nodes=nodes or max(drawn_nodes, replicas),
        replicas=replicas or (3 if is_sharded else 0),
        duration_s=duration_s,
        faults=_add_subtle_faults(_draw_schedule(rng, duration_s), seed, duration_s),
        ambush=rng.choice((0.0, 0.0, 0.1, 0.3)),
        operations=operations,
        workload=rng.choice(["mixed", "mixed", *DRAWN_MIXES]),
        keys=rng.choice((1, 2, 4, 8)),
        cold_keys=rng.choice((0, 6, 20)),
        clients=rng.choice((1, 2, 3)),
        redis_clients=rng.choice((0, 1, 2)),
        watchers=rng.choice((0, 0, 1, 2)),
        lockers=rng.choice((0, 0, 2, 3)),
        expirers=rng.choice((0, 1)),
        leases=random.Random(f"{seed} leases").choice((0, 0, 1)),
        cancel=rng.choice((0.0, 0.05, 0.3)),
        cache_bytes=rng.choice((_CACHE_BYTES_MIN[mode], 2000, 20_000, 1 << 20)),
        journal_bytes=rng.choice((1, 500, 5000, 1 << 20)),
        operations_max=rng.choice((4, 65_536, 65_536, 65_536)),
        capacity=_shrink_queues(capacity, rng),
        page_rows=rng.choice((1, 3, 64, 64)),
        window_bytes=rng.choice((600, 1 << 20, 1 << 20)),
        latency_s=rng.choice((0.0001, 0.0005, 0.003)),
        disk_s=rng.choice((0.0002, 0.001, 0.005)),
        batch_s=rng.choice((0.00002, 0.0002, 0.001)),
        forked=rng.random() < 0.5,
        other_cache_bytes=random.Random(f"{seed} resizing").choice((0, 0, 2000, 20_000)),
        old_journals=random.Random(f"{seed} old journals").choice((0.0, 0.0, 0.0, 0.7)),
    )
    return _add_routing(_leave_room_for_progress(scenario))


def _add_routing(scenario: Scenario) -> Scenario:
    """Keep the default routing, spread the keys from the start, or change the setting during the run."""
    rng = random.Random(f"{scenario.seed} routing")
    times = [scenario.duration_s * rng.random() for _ in range(3)]
    starts = rng.choice(([], [], [0.0], sorted(times[: rng.randint(1, 3)])))
    commands = [
        Fault(ROUTING_COMMANDS[index % 2], start_s, scenario.duration_s, rng.getrandbits(32))
        for index, start_s in enumerate(starts)
    ]
    faults = tuple(sorted([*scenario.faults, *commands], key=lambda fault: fault.start_s))
    return replace(scenario, faults=faults)


def _leave_room_for_progress(scenario: Scenario) -> Scenario:
    """Raise the limits under which even a healthy cluster starves, since every run must end with service."""
    capacity = scenario.capacity
    if scenario.mode == "raft":
        capacity = replace(capacity, log_bytes=max(capacity.log_bytes, _LOG_BYTES_MIN))
    elif scenario.cache_bytes == _CACHE_BYTES_MIN["paxos"]:
        # One locked record would put the node so far over its cache that it stops voting.
        capacity = replace(capacity, excess_bytes=Capacity().excess_bytes)
    return replace(scenario, capacity=capacity)


def economize(scenario: Scenario) -> Scenario:
    """Spare most runs the ticks of waiting nodes, and most long runs a checkpoint and a load for every write.

    Long runs are there for long timeouts, and cost in proportion to their length. Short runs cover the rest.
    """
    rng = random.Random(f"{scenario.seed} economy")
    if scenario.duration_s < _LONG_RUN_S:
        return replace(scenario, timer_slack_s=rng.choice((0.0, 0.02, 0.02)))
    scenario = replace(scenario, timer_slack_s=rng.choice((0.02, 0.05, 0.05)))
    if rng.random() < _THRASHING_SHARE:
        return scenario
    return replace(
        scenario,
        cache_bytes=max(scenario.cache_bytes, 20_000),
        other_cache_bytes=scenario.other_cache_bytes and 20_000,
        journal_bytes=max(scenario.journal_bytes, 5000),
    )


def add_transactions(scenario: Scenario) -> Scenario:
    """Add clients with transactions, and faults that are aimed at their coordinators."""
    rng, duration_s = random.Random(f"{scenario.seed} transactions"), scenario.duration_s
    aimed = [
        Fault(kind, duration_s * rng.random() ** 1.5, rng.choice((0.03, 0.1, 0.3)), rng.getrandbits(32))
        for kind in rng.choices(COORDINATOR_FAULTS, k=rng.choice((0, 1, 2, 3)))
    ]
    return replace(
        scenario,
        faults=tuple(sorted([*scenario.faults, *aimed], key=lambda fault: fault.start_s)),
        transaction_keys=rng.choice((2, 3, 3, 4, 5)),
        transaction_clients=rng.choice((2, 2, 3)),
        transaction_redis_clients=rng.choice((0, 0, 1, 2)),
        transaction_watchers=rng.choice((0, 0, 1)),
        fencers=rng.choice((0, 0, 0, 2)),
    )


def add_gateways(scenario: Scenario) -> Scenario:
    """Put gateways between the Redis clients and the nodes, and add faults of the gateways."""
    rng, duration_s = random.Random(f"{scenario.seed} gateways"), scenario.duration_s
    added = [
        Fault(kind, duration_s * rng.random() ** 1.5, _draw_duration(rng, duration_s), rng.getrandbits(32))
        for kind in rng.choices(GATEWAY_FAULTS, k=rng.choice((0, 1, 2, 4)))
    ]
    return replace(
        scenario,
        faults=tuple(sorted([*scenario.faults, *added], key=lambda fault: fault.start_s)),
        gateways=rng.choice((1, 2)),
        redis_clients=rng.choice((2, 3)),
        transaction_redis_clients=rng.choice((1, 2)) if scenario.has_transactions else 0,
    )


def add_pipeliners(scenario: Scenario) -> Scenario:
    """Add Redis clients with deep pipelines, uneven delays, and faults that are aimed at their commits."""
    rng, duration_s = random.Random(f"{scenario.seed} pipeliners"), scenario.duration_s
    added = [
        Fault(kind, duration_s * rng.random() ** 1.5, rng.choice((0.03, 0.1, 0.3)), rng.getrandbits(32))
        for kind in rng.choices(COORDINATOR_FAULTS, k=rng.choice((0, 0, 1, 2)))
    ]
    if rng.random() < 0.8:
        added.append(Fault(rng.choice(DELAY_FAULTS), 0.0, duration_s, rng.getrandbits(32)))
    faults = tuple(sorted([*scenario.faults, *added], key=lambda fault: fault.start_s))
    return replace(scenario, faults=faults, pipeliners=rng.choice((2, 3, 3, 4)))


def add_spike(scenario: Scenario) -> Scenario:
    """Add a spike of load. Its values need the ordinary limits, or a node would never catch up on them."""
    rng, duration_s = random.Random(f"{scenario.seed} spike"), scenario.duration_s
    spike = Fault(SPIKE, duration_s * rng.random() / 2, duration_s, rng.getrandbits(32))
    faults = tuple(sorted([*scenario.faults, spike], key=lambda fault: fault.start_s))
    return replace(replace(scenario, **ROOMY), faults=faults, window_bytes=SPIKE_WINDOW_BYTES)


def add_blanks(scenario: Scenario) -> Scenario:
    """Make rows unreadable, unless the run is a trial or cannot repair them. Its commands then keep three replicas."""
    spare_nodes = scenario.nodes - _BLANK_REPLICAS_MIN
    if scenario.mode != "paxos" or scenario.trial or spare_nodes < 0 or 0 < scenario.replicas < _BLANK_REPLICAS_MIN:
        return scenario
    rng = random.Random(f"{scenario.seed} has blanks")
    removals = [fault for fault in scenario.faults if fault.kind == "remove"][spare_nodes:]
    return replace(
        scenario,
        faults=tuple([fault for fault in scenario.faults if fault.kind != "set-replicas" and fault not in removals]),
        blanks=rng.choice((3, 10, 30)),
        excess_blanks=int(rng.random() < _EXCESS_BLANKS_SHARE),
        # Only a checkpoint makes rows.
        journal_bytes=min(scenario.journal_bytes, 5000),
    )


def only_transactions(scenario: Scenario) -> Scenario:
    """Return a short run that has transactions and none of the other workloads."""
    rng = random.Random(f"{scenario.seed} only transactions")
    duration_s = rng.choice(_TRANSACTION_DURATIONS_S)
    short = replace(
        scenario,
        duration_s=duration_s,
        faults=_draw_schedule(rng, duration_s),
        cold_keys=0,
        # With slower machines, or a node that stalls for each checkpoint, few transactions would end in this time.
        latency_s=rng.choice((0.0001, 0.0005)),
        disk_s=rng.choice((0.0002, 0.0002, 0.001)),
        batch_s=rng.choice((0.00002, 0.0002)),
        cache_bytes=rng.choice((_CACHE_BYTES_MIN[scenario.mode], 2000, *[1 << 20] * 6)),
        journal_bytes=rng.choice((5000, 1 << 20)),
        capacity=replace(scenario.capacity, excess_bytes=Capacity().excess_bytes),
        **_NO_WORKLOADS,
    )
    return add_transactions(_add_routing(short))


def only_trial(scenario: Scenario, trial: str) -> Scenario:
    """Return a run of one trial, without random faults and mostly with default limits. Raises ValueError."""
    if trial not in TRIALS or scenario.nodes < TRIAL_NODES_MIN:
        raise ValueError(f"a trial needs at least {TRIAL_NODES_MIN} nodes, and is one of {', '.join(TRIALS)}")
    if trial in LOAD_TRIALS:  # The nodes' CPUs must limit the capacity, and not the slowest disk of a quorum.
        scenario = replace(scenario, latency_s=0.0002, disk_s=0.0003, batch_s=0.0002)
    # Damaged rows matter only if they are read back.
    is_tiny = trial == "damaged-page"
    return replace(
        scenario,
        trial=trial,
        duration_s=1.0,
        faults=(),
        ambush=0.0,
        cache_bytes=min(scenario.cache_bytes, 1000) if is_tiny else 1 << 28,
        journal_bytes=min(scenario.journal_bytes, 5000) if is_tiny else 1 << 25,
        other_cache_bytes=0,
        old_journals=0.0,
        blanks=0,
        operations_max=65_536,
        capacity=Capacity(anti_entropy=False, tombstones=1) if trial == "distant-replica" else Capacity(),
        page_rows=64,
        window_bytes=1 << 20,
        timer_slack_s=0.0 if trial.endswith("burst") or trial in LOAD_TRIALS else 0.02,
        transaction_clients=0,
        transaction_redis_clients=0,
        fencers=0,
        gateways=0,
        pipeliners=0,
        **_NO_WORKLOADS,
    )


def _shrink_queues(capacity: Capacity, rng: random.Random) -> Capacity:
    """Sometimes shrink the limits at which a node stalls, drops handoff entries or rejects clients."""
    tiny = {"lag": 4, "repairs": 1, "unapplied_bytes": 100, "backlog_bytes": 3000, "excess_bytes": 200}
    drawn: dict[str, Any] = {name: value for name, value in tiny.items() if rng.random() < 0.2}
    return replace(capacity, **drawn)


def _draw_duration(rng: random.Random, run_s: float) -> float:
    """Draw a log-uniform duration for half of the faults. The others last for a large part of the run."""
    share = rng.random()
    return float(_FAULT_S_MIN * (run_s / _FAULT_S_MIN) ** share) if rng.random() < 0.5 else run_s * share


def _add_subtle_faults(schedule: tuple[Fault, ...], seed: int, duration_s: float) -> tuple[Fault, ...]:
    rng = random.Random(f"{seed} subtle faults")
    added = [
        Fault(kind, duration_s * rng.random() ** 1.5, _draw_duration(rng, duration_s), rng.getrandbits(32))
        for kind in rng.choices(SUBTLE_FAULTS, k=rng.choice((0, 0, 0, 1, 2)))
    ]
    return tuple(sorted([*schedule, *added], key=lambda fault: fault.start_s))


def _draw_schedule(rng: random.Random, duration_s: float) -> tuple[Fault, ...]:
    """Each run has only some kinds of faults, so that a rare kind is frequent in some runs."""
    schedule: list[Fault] = []
    for table, count in ((FAULTS, rng.choice((0, 2, 4, 8))), (COMMANDS, rng.choice((0, 0, 1, 2, 4)))):
        kinds = rng.sample(list(table), k=len(table) // 2)
        schedule += [
            Fault(kind, duration_s * rng.random() ** 1.5, _draw_duration(rng, duration_s), rng.getrandbits(32))
            for kind in rng.choices(kinds, [table[kind] for kind in kinds], k=count)
        ]
    return tuple(sorted(schedule, key=lambda fault: fault.start_s))
