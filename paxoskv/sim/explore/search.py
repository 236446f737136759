"""Bounded model checking: explores every interleaving of a few operations on the production engine.

A state is a `sim.explore.world.World`, identified by its canonical form (`sim.explore.canonical`). Most steps change
one engine and share the others with the parent state. The search is breadth-first, so it finds a shortest
counterexample.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from paxoskv import check
from paxoskv.check.history import History
from paxoskv.check.history import Operation as Checked
from paxoskv.core import errors, operations
from paxoskv.core.operations import Argument
from paxoskv.core.results import Result
from paxoskv.core.text import shown
from paxoskv.sim.engine.history import outcome_of
from paxoskv.sim.explore.move_world import PaxosMoveWorld, RaftMoveWorld, RivalsWorld
from paxoskv.sim.explore.paxos_world import PaxosWorld
from paxoskv.sim.explore.raft_world import RaftWorld
from paxoskv.sim.explore.world import HELD, Bounds, Transition, World
from paxoskv.sim.workload import Request
from paxoskv.wire import peer

_OK_MAX: Final = operations.ERROR_STATUS_MIN


@dataclass(frozen=True, slots=True)
class Exploration:
    """The result of a search."""

    states: int
    transitions: int
    depth: int
    complete: bool
    """Whether every state within the bounds was visited."""
    violation: str
    trace: list[str]
    """The steps that lead to the violation."""
    seconds: float
    outcomes: frozenset[tuple[tuple[int, Result | None], ...]]
    """For each quiescent state, the ordered results of the operations and of the final reads at every node."""


def begin(bounds: Bounds) -> World:
    """Return the initial state."""
    if bounds.rivals:
        return RivalsWorld(bounds)
    if bounds.move_to:
        return RaftMoveWorld(bounds) if bounds.mode == "raft" else PaxosMoveWorld(bounds)
    return RaftWorld(bounds) if bounds.mode == "raft" else PaxosWorld(bounds)


def steps(world: World, bounds: Bounds) -> Iterator[Transition]:
    """Yield every transition enabled in `world`."""
    scripts: dict[int, list[tuple[int, Request]]] = {}
    for number, (node, request) in enumerate(bounds.operations):
        scripts.setdefault(node, []).append((number, request))
    for node, script in scripts.items():
        position = world.next.get(node, 0)
        if position < len(script):
            number, request = script[position]
            if bounds.interrupt_first and number and world.crashes:
                continue

            def ask(after: World, node: int = node, number: int = number, request: Request = request) -> None:
                after.next[node] = after.next.get(node, 0) + 1
                after.at(node, World.submit, node, number, request)

            yield Transition(f"a client asks node {node}: {_show(request)}", ask)
    for index, (source, target, frame) in enumerate(world.frames):
        if (source, target, frame) in world.frames[:index]:
            continue  # An identical frame was already tried.
        text = _describe(world, source, target, frame)

        def take(after: World, index: int = index, target: int = target) -> None:
            after.at(target, World.deliver, *after.frames.pop(index))

        yield Transition(text, take, target)
        if world.losses:

            def lose(after: World, index: int = index) -> None:
                after.losses -= 1
                after.frames.pop(index)

            yield Transition(f"{text}: lost", lose)
        if world.duplicates:

            def double(after: World, index: int = index, target: int = target) -> None:
                after.duplicates -= 1
                after.at(target, World.deliver, *after.frames[index])

            yield Transition(f"{text}, leaving a duplicate in flight", double)
    for number, there in world.nodes.items():
        if there.queued:

            def commit(after: World, number: int = number) -> None:
                after.at(number, World.commit, number)

            yield Transition(f"node {number}'s disk commits", commit)
        # While crashes remain, `world.next` can only have the node of the first operation.
        if world.crashes and (not bounds.interrupt_first or number in world.next):
            for keeping in range(len(there.queued) + 1):

                def crash(after: World, number: int = number, keeping: int = keeping) -> None:
                    after.crashes -= 1
                    after.crash(number, keeping)

                yield Transition(f"node {number} crashes and restarts", crash)
    yield from world.passing()


def explore(bounds: Bounds, progress: Callable[[int, int], object] = lambda states, depth: None) -> Exploration:
    """Visit every state within the bounds, or stop at the first violation. Calls `progress` at each new depth."""
    began = time.perf_counter()
    parents: dict[bytes, tuple[bytes, str]] = {}
    outcomes: set[tuple[tuple[int, Result | None], ...]] = set()
    depth = transitions = 0

    def result(violation: str, last: bytes, step: str, complete: bool) -> Exploration:
        trace = [step] if step else []
        while last:
            last, step = parents[last]
            if step:
                trace.append(step)
        return Exploration(
            len(parents),
            transitions,
            depth,
            complete,
            violation,
            trace[::-1],
            time.perf_counter() - began,
            frozenset(outcomes),
        )

    try:
        world = begin(bounds)
    except Exception as error:
        return result(_raised(error), b"", "while building the initial state", False)
    first = world.identity()
    parents[first] = (b"", "")
    world.seal()
    layer = [(first, world)]
    while layer:
        progress(len(parents), depth)
        following: list[tuple[bytes, World]] = []
        for here, world in layer:
            quiet = True
            effective_deliveries = 0
            for text, act, target in steps(world, bounds):
                quiet = False
                after = world.copy()
                events_before = len(after.events)
                transitions += 1
                try:
                    act(after)
                    after.check()
                except Exception as error:
                    return result(_raised(error), here, text, False)
                if any(answer is not None for _, answer in after.events[events_before:]) and (
                    illegal := _check_history(tuple(after.events), bounds)
                ):
                    return result(illegal, here, text, False)
                if bounds.reduced and target and after.is_noop_delivery(world, target):
                    continue
                effective_deliveries += bool(target)
                after.prune()
                found = after.identity()
                if found not in parents:
                    parents[found] = (here, text)
                    after.seal()
                    following.append((found, after))
            # The state is quiescent: no frame in flight has any effect.
            if quiet or not effective_deliveries:
                # Also check the symmetric states that this one represents.
                for names in world.namings:
                    end = world.copy()
                    end.call(names)
                    if illegal := _check_final_reads(end, bounds):
                        asked = ", then ".join(map(str, end.nodes))
                        return result(illegal, here, f"the cluster quiesces, and keys are read at nodes {asked}", False)
                    outcomes.add(tuple([event for event in end.events if event[1] is not None]))
            if len(parents) >= bounds.states_max:
                return result("", b"", "", False)
        layer = following
        depth += bool(following)
    return result("", b"", "", True)


def _check_final_reads(world: World, bounds: Bounds) -> str:
    """Run to quiescence, then read every key at every node. Returns the violation, or "" if there is none."""
    try:
        world.conclude()
        for index, key in enumerate(bounds.keys):
            for number, node in enumerate(world.nodes, len(bounds.operations) + index * bounds.size):
                world.submit(node, number, (operations.GET, key, None, None))
                world.settle()
    except Exception as error:
        return _raised(error)
    return _check_history(tuple(world.events), bounds)


def _raised(error: Exception) -> str:
    """Describe an exception as a violation, since engines must never raise."""
    return f"{'assertion' if isinstance(error, AssertionError) else type(error).__name__}: {error}"


@lru_cache(maxsize=10_000)
def _check_history(events: tuple[tuple[int, Result | None], ...], bounds: Bounds) -> str:
    """Check the events for linearizability. Returns the violation, or "" if there is none."""
    calls: dict[int, int] = {}
    returns: dict[int, tuple[int, Result]] = {}
    for moment, (number, result) in enumerate(events):
        if result is None:
            calls[number] = moment
        else:
            assert number not in returns, "an operation is answered once"
            returns[number] = (moment, result)
    history = History()
    keys = bounds.keys
    for number, start in calls.items():
        argument: Argument
        condition: Argument
        if number < 0:
            kind, key, argument, condition = operations.PUT, keys[~number], HELD, None
        elif number < len(bounds.operations):
            kind, key, argument, condition = bounds.operations[number][1]
        else:
            kind, argument, condition = operations.GET, None, None
            key = keys[(number - len(bounds.operations)) // bounds.size]
        finish, result = returns.get(number, (None, None))
        outcome, value, version = "unknown", None, None
        if result is not None:
            if result.status < _OK_MAX:
                outcome = outcome_of(result.status)
                value, version = result.value, result.version
                if kind == operations.DELETE and outcome == "ok":
                    value = result.status == operations.OK
            elif errors.BY_STATUS[result.status].definite:
                outcome = "failed"
        history.add(
            Checked(
                number + 1,
                number + 1,
                operations.KIND_NAMES[kind],
                key,
                float(start),
                None if finish is None or outcome == "unknown" else float(finish),
                outcome,
                argument,
                condition,
                value,
                version,
            )
        )
    violations = check.check(history).violations
    return violations[0].sentence if violations else ""


def _describe(world: World, source: int, target: int, frame: bytes) -> str:
    _, encoded = peer.open_frame(frame)
    said = [one for message in encoded for one in world.describe(world.codec.decode(message))]
    words = [
        " ".join([one["kind"], *[f"{value}" for name, value in one.items() if name not in ("kind", "batch", "index")]])
        for one in said
    ]
    return f"{source} to {target}: {'; '.join(words)}"


def _show(request: Request) -> str:
    kind, key, argument, condition = request
    words = [operations.KIND_NAMES[kind], f"{shown(key)}"]
    for value, before in ((argument, ""), (condition, "if ")):
        if value is not None:
            words.append(f"{before}{shown(value)}")
    return " ".join(words)
