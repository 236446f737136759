"""Draws the fault schedule of a simulation run."""

import random
from dataclasses import replace
from typing import Final

from paxoskv.sim.engine.faults import (
    AT_ELECTION,
    CLOCK_JUMP,
    CRASH,
    CRASH_IN_TURN,
    CUT_ONE_WAY,
    DISK_FAILURE,
    DISK_FULL,
    DISK_STALL,
    FLAP,
    LEADER,
    LOSSY_LINK,
    MOVE,
    ORIGIN,
    PARTITION,
    PAUSE,
    SLOW_LINK,
    STALLED_LINK,
    TRANSFER,
    Fault,
)
from paxoskv.sim.engine.parameters import Configuration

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
_FINAL_CRASH_SHARE: Final = 0.3
# Roles in a take-over. See `Fault.awaits_take_over`.
_SENDER: Final = 1
_RECIPIENTS: Final = (2, 3)


def fault_kinds(mode: str) -> tuple[str, ...]:
    """Return the fault kinds that apply to `mode`."""
    return tuple(_RAFT_FAULT_WEIGHTS if mode == "raft" else (*_FAULT_WEIGHTS, STALLED_LINK))


def draw_faults(seed: int, configuration: Configuration) -> tuple[Fault, ...]:
    """Generate random faults or, in some runs, a pattern aimed at elections or restarts."""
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


def draw_power_cuts(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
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


def draw_coordinator_failures(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
    """Generate faults that strike between a transaction's rounds, and last until other nodes have taken over.

    Some runs end with a crash of all nodes, which leaves locks that no client or coordinator remembers.
    """
    round_s, all_nodes = configuration.round_s, range(1, configuration.nodes + 1)
    found = [
        Fault(
            kind=rng.choice((PAUSE, PAUSE, CRASH, CRASH_IN_TURN, PARTITION)),
            operation=rng.randrange(configuration.operations),
            delay_s=rng.uniform(0, 4 * round_s),
            lasts_s=(0.02 + 6 * round_s) * rng.uniform(0.5, 3),
            node=rng.choice(all_nodes),
            peer=rng.choice(all_nodes),
            amount=rng.random(),
        )
        for _ in range(rng.choice((0, 2, 4, 6)))
    ]
    if rng.random() < _FINAL_CRASH_SHARE:
        delay_s = rng.uniform(0, 2 * round_s)
        found += [Fault(CRASH, configuration.operations - 1, delay_s, 1.0, node, node, 0.0) for node in all_nodes]
    return tuple(found)


def draw_take_over_failures(rng: random.Random, configuration: Configuration) -> tuple[Fault, ...]:
    """Generate repeats of one or two patterns, which strike as a write leaves its origin.

    More patterns in one run would get in each other's way, since most of them hold up tombstone collection.
    """
    patterns = [_draw_lost_take_over, _draw_late_take_over]
    # Fewer runs allow these two, so they count double.
    if configuration.moves:
        patterns += 2 * [_draw_move_after_lost_promise]
    if 0 < configuration.replicas < configuration.nodes:
        patterns += 2 * [_draw_absent_origin]
    enabled = rng.choices(patterns, k=rng.choice((1, 1, 2)))
    found: list[Fault] = []
    for operation in sorted(rng.randrange(configuration.operations) for _ in range(rng.choice((6, 12)))):
        found += rng.choice(enabled)(rng, configuration, operation)
    return tuple(found)


def _at_take_over(kind: str, operation: int, delay_s: float, lasts_s: float, node: int, peer: int) -> Fault:
    return Fault(kind, operation, delay_s, lasts_s, node, peer, amount=1.0, awaits_take_over=True)


def _draw_sender_crash(rng: random.Random, configuration: Configuration, operation: int) -> Fault:
    """Crash the sender of a take-over before an answer can make it store its promise, and restart it quickly."""
    delay_s = configuration.wire.delay_s_min * rng.uniform(0.1, 3)
    return _at_take_over(CRASH, operation, delay_s, configuration.round_s * rng.uniform(0.1, 1), _SENDER, _SENDER)


def _draw_lost_take_over(rng: random.Random, configuration: Configuration, operation: int) -> list[Fault]:
    """Lose a take-over on both links. Other writes and deadlines change its batch before it is sent again."""
    lasts_s = configuration.round_s * rng.uniform(0.1, 1)
    return [_at_take_over(LOSSY_LINK, operation, 0.0, lasts_s, _SENDER, peer) for peer in _RECIPIENTS]


def _draw_late_take_over(rng: random.Random, configuration: Configuration, operation: int) -> list[Fault]:
    """Let a take-over outlive its sender on a stalled link, while its keys may be deleted and collected."""
    late, other = rng.sample(_RECIPIENTS, 2)
    found = [
        _at_take_over(STALLED_LINK, operation, 0.0, configuration.collection_s * rng.uniform(0.2, 4), _SENDER, late),
        _draw_sender_crash(rng, configuration, operation),
    ]
    if rng.random() < 0.5:
        found.append(_at_take_over(LOSSY_LINK, operation, 0.0, configuration.wire.delay_s_min, _SENDER, other))
    return found


def _draw_move_after_lost_promise(rng: random.Random, configuration: Configuration, operation: int) -> list[Fault]:
    """Let one peer vote for a take-over whose sender crashes, and begin a move while that peer is cut off."""
    voter, other = rng.sample(_RECIPIENTS, 2)
    round_s, crash = configuration.round_s, _draw_sender_crash(rng, configuration, operation)
    return [
        _at_take_over(LOSSY_LINK, operation, 0.0, configuration.wire.delay_s_min, _SENDER, other),
        crash,
        _at_take_over(PARTITION, operation, round_s / 2, round_s * rng.uniform(5, 15), voter, voter),
        _at_take_over(MOVE, operation, crash.delay_s + crash.lasts_s + round_s / 2, 0.0, _SENDER, _SENDER),
    ]


def _draw_absent_origin(rng: random.Random, configuration: Configuration, operation: int) -> list[Fault]:
    """Hide a write's result from its origin. Unless that is a replica, the key may be collected meanwhile."""
    delay_s = configuration.round_s * rng.uniform(0.2, 1.5)
    return [Fault(PARTITION, operation, delay_s, configuration.collection_s * rng.uniform(1, 4), ORIGIN, ORIGIN, 0.0)]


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
