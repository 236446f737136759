"""Exhaustive search covers small bounds completely and catches mutants deterministically."""

import dataclasses
import pickle
import random
import re
from collections.abc import Callable
from typing import Any

import pytest
from harness.mutants import PAXOS, PAXOS_TAKE_OVER, MethodMutant, planted
from harness.raft_mutants import RAFT, RAFT_RARE

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.results import Result
from paxoskv.sim.explore.canonical import Naming, attribute_names
from paxoskv.sim.explore.search import begin, explore, steps
from paxoskv.sim.explore.world import Bounds, World

# The home of this key is node 3, which has no client.
INCR = (operations.INCR, b"b", 1, None)
GET = (operations.GET, b"b", None, None)
PUT = (operations.PUT, b"b", b"x", None)
# The home of this key is node 1.
INCR_OF_1 = (operations.INCR, b"a", 1, None)
GET_OF_1 = (operations.GET, b"a", None, None)
DELETE_OF_1 = (operations.DELETE, b"a", None, None)
DUEL = Bounds(((1, INCR_OF_1), (2, INCR_OF_1)), states_max=20_000)
# A node's second read asks the quorum that answered its first, so only two nodes' reads can disagree without a timeout.
READERS = Bounds(((1, INCR_OF_1), (2, GET_OF_1), (3, GET_OF_1)), states_max=40_000)
READER_AND_CRASH = Bounds(((1, INCR_OF_1), (2, GET_OF_1)), crashes=1, slow_disks=True, states_max=20_000)


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR),)),
        Bounds(((1, INCR),), duplicates=1),
        Bounds(((1, INCR),), losses=1),
        Bounds(((1, INCR_OF_1),), crashes=1, slow_disks=True),
        Bounds(((1, DELETE_OF_1),), forgets=1),
        Bounds(((1, INCR_OF_1), (2, GET_OF_1)), slow_disks=True),
        # With three nodes, a timeout during both phases has too many states.
        Bounds(((1, INCR_OF_1),), take_over=True, losses=1, ticks=1, slow_disks=True),
        Bounds(((1, INCR_OF_1),), nodes=2, losses=1, ticks=1, slow_disks=True),
        Bounds(((2, PUT),), crowded=True),
        Bounds(((2, PUT),), crowded=True, crashes=1, slow_disks=True),
    ],
    ids=[
        "one increment",
        "a duplicate",
        "a loss",
        "the coordinator crashes",
        "tombstone collection",
        "a read at another node",
        "a slow local disk",
        "a slow local disk in both phases",
        "crowded: a takeover",
        "crowded: a crash",
    ],
)
def test_no_state_within_the_bounds_violates_anything(bounds: Bounds) -> None:
    found = explore(bounds)
    assert found.violation == ""
    assert found.complete
    assert found.states > 20


# Node 1 owns the key and writes it again, while node 2 takes it over.
RACE = Bounds(((1, INCR_OF_1), (2, INCR_OF_1)), crowded=True, take_over=True)
# Node 2 crashes at any point of its take-over. Node 1, which may still believe that it owns the key, then writes it.
LOST_PROMISE = Bounds(((2, INCR_OF_1), (1, INCR_OF_1)), crowded=True, take_over=True, crashes=1, interrupt_first=True)


@pytest.mark.parametrize(
    "bounds",
    [
        LOST_PROMISE,
        Bounds(((2, INCR_OF_1),), crowded=True, take_over=True, crashes=1, slow_disks=True),
        Bounds(((2, INCR_OF_1),), crowded=True, take_over=True, duplicates=1, losses=1, ticks=1),
        RACE,
        Bounds(((2, DELETE_OF_1),), crowded=True, take_over=True, forgets=1),
        # With three nodes, a race and a crash at any time have over 200,000 states.
        Bounds(((1, DELETE_OF_1), (2, INCR_OF_1)), nodes=2, crowded=True, take_over=True, forgets=1, crashes=1),
    ],
    ids=[
        "a lost promise",
        "a crash",
        "a faulty network",
        "a race",
        "tombstone collection",
        "a race, a crash and collection",
    ],
)
def test_no_state_of_a_take_over_violates_anything(bounds: Bounds) -> None:
    found = explore(bounds)
    assert found.violation == ""
    assert found.complete


@pytest.mark.parametrize(
    ("name", "bounds"),
    [
        ("reservation forgotten in a restart", LOST_PROMISE),
        ("take-over ignores a later vote", RACE),
        ("sender votes for its take-over first", RACE),
    ],
)
def test_search_catches_a_broken_take_over(name: str, bounds: Bounds) -> None:
    with planted(next(mutant for mutant in PAXOS_TAKE_OVER if mutant.name == name)):
        assert explore(bounds).violation


def test_only_the_first_operation_is_interrupted_and_the_others_wait_for_the_crash() -> None:
    world = begin(LOST_PROMISE)
    for expected in ("a client asks node 2", "node 2 crashes", "a client asks node 1"):
        [step] = [step for step in steps(world, LOST_PROMISE) if not step.target]
        assert step.text.startswith(expected)
        step.act(world)


def test_a_crowded_search_starts_with_node_1_owning_the_key() -> None:
    bounds = Bounds(((2, PUT),), crowded=True)
    world = begin(bounds)
    world.submit(1, 0, PUT)
    assert {step.text.split()[3] for step in steps(world, bounds) if step.target} == {"Accept"}


def test_the_search_is_deterministic() -> None:
    bounds = Bounds(((1, INCR),), duplicates=1)
    first, second = explore(bounds), explore(bounds)
    assert (first.states, first.transitions, first.depth) == (second.states, second.transitions, second.depth)


@pytest.mark.parametrize(
    ("name", "bounds"),
    [
        ("quorum of one", DUEL),
        ("accepted value ignored", DUEL),
        ("no lineage", DUEL),
        ("promise check skipped on accept", DUEL),
        ("read without finishing the write it saw", READERS),
        ("everything revealed before its commit", READER_AND_CRASH),
    ],
)
def test_search_finds_a_counterexample_for_paxos_mutants(name: str, bounds: Bounds) -> None:
    with planted(next(mutant for mutant in PAXOS if mutant.name == name)):
        found = explore(bounds)
    assert found.violation
    assert found.trace


def test_states_that_differ_only_in_batch_numbers_are_equal() -> None:
    bounds = Bounds(((1, INCR), (2, INCR)))
    one, other = begin(bounds), begin(bounds)
    for _ in range(5):
        other.nodes[1].engine.context.next_batch()
    for world in (one, other):
        world.submit(1, 0, INCR)
    assert one.frames != other.frames
    assert one.identity() == other.identity()
    one.deliver(*one.frames.pop(0))
    assert one.identity() != other.identity()
    other.deliver(*other.frames.pop(0))
    assert one.identity() == other.identity()


def test_canonical_histories_keep_only_the_order_between_calls_and_returns() -> None:
    bounds = Bounds(((1, INCR), (2, INCR)))
    result = Result(operations.OK, 1, 1)

    def identity_of(*events: tuple[int, Result | None]) -> bytes:
        world = begin(bounds)
        world.events = list(events)
        return world.identity()

    assert identity_of((0, None), (1, None), (0, result)) == identity_of((1, None), (0, None), (0, result))
    assert identity_of((0, None), (0, result), (1, None)) != identity_of((0, None), (1, None), (0, result))


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR),), duplicates=1),
        Bounds(((1, INCR),), losses=1),
        Bounds(((1, INCR),), crashes=1),
        Bounds(((1, INCR),), slow_disks=True),
        Bounds(((2, PUT),), crowded=True, duplicates=1),
    ],
    ids=["a duplicate", "a loss", "a crash", "slow disks", "crowded"],
)
def test_canonicalization_hides_no_outcome(bounds: Bounds) -> None:
    """The reduced search visits fewer states and finds the same histories."""
    every, ends = _visit(bounds, _bytes)
    fewer, same = _visit(bounds, _identity)
    assert fewer < every
    assert same == ends


def _visit(bounds: Bounds, identify: Callable[[World], bytes]) -> tuple[int, set[str]]:
    """Return the number of states and the final histories. `identify` decides which states are equal."""
    world = begin(bounds)
    seen = {identify(world)}
    world.seal()
    layer = [world]
    ends = set()
    while layer:
        following = []
        for world in layer:
            if not world.frames and not any(node.queued for node in world.nodes.values()):
                end = world.copy()
                end.settle()
                for number in end.nodes:
                    end.submit(number, 10 + number, GET)
                    end.settle()
                ends.add(repr(end.events))
            for _, act, _ in steps(world, bounds):
                after = world.copy()
                act(after)
                if identify is _identity:
                    after.prune()
                found = identify(after)
                if found not in seen:
                    seen.add(found)
                    after.seal()
                    following.append(after)
        layer = following
    return len(seen), ends


def _identity(world: World) -> bytes:
    return world.identity()


def _bytes(world: World) -> bytes:
    copy = world.copy()
    nodes = [(node.incarnation, node.rows, node.queued, node.seen, node._packed) for node in copy.nodes.values()]
    budgets = (copy.losses, copy.duplicates, copy.crashes)
    return pickle.dumps((nodes, sorted(copy.frames), copy.next, budgets, copy.events))


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR), (2, INCR)), crashes=1, ticks=1, duplicates=1, slow_disks=True),
        Bounds(((1, INCR), (2, GET)), mode="raft", timeouts=1, crashes=1, slow_disks=True),
    ],
    ids=["paxos", "raft"],
)
def test_memoized_steps_match_executed_steps(bounds: Bounds) -> None:
    first = begin(bounds)
    first.seal()
    rng = random.Random(1)
    remembered = 0
    for _ in range(60):
        world = first
        for _ in range(12):
            if not (possible := list(steps(world, bounds))):
                break
            step = rng.choice(possible[: rng.choice((2, 2, 2, 99))])
            world, run = world.copy(), world.copy()
            run._outcomes, known = {}, len(world._outcomes)
            step.act(world)
            step.act(run)
            remembered += len(run._outcomes) - (len(world._outcomes) - known)
            assert (world.identity(), world.frames, world.events) == (run.identity(), run.frames, run.events)
            assert [node.rows for node in world.nodes.values()] == [node.rows for node in run.nodes.values()]
            world.seal()
    assert remembered > 100


def test_an_ignored_attribute_belongs_to_one_class_and_must_exist() -> None:
    class Parent:
        def __init__(self) -> None:
            self.count = self.state = 0

    class Child(Parent):
        pass

    assert attribute_names(Child, Child(), {Parent: "count"}) == ["state"]
    assert attribute_names(Parent, Parent(), {Child: "count"}) == ["count", "state"]
    with pytest.raises(ValueError, match="renamed"):
        attribute_names(Parent, Parent(), {Parent: "count renamed"})


def test_a_copied_state_is_independent() -> None:
    world = begin(Bounds(((1, INCR),)))
    before = world.identity()
    world.seal()
    copy = world.copy()
    copy.submit(1, 0, INCR)
    assert copy.identity() != before
    assert world.identity() == before


def test_the_state_limit_ends_the_search_as_incomplete() -> None:
    found = explore(Bounds(((1, INCR), (2, INCR)), states_max=100))
    assert not found.complete
    assert found.violation == ""


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR),), duplicates=1),
        Bounds(((1, INCR),), losses=1),
        Bounds(((1, INCR), (2, GET)), mode="raft", duplicates=1),
        Bounds((), mode="raft", begin="cold", timeouts=1),
        Bounds((), mode="raft", begin="earlier-term"),
    ],
    ids=["a duplicate", "a loss", "raft: a duplicate", "raft: an election", "raft: an earlier term"],
)
def test_pruning_no_op_deliveries_hides_no_outcome(bounds: Bounds) -> None:
    reduced, every = explore(bounds), explore(dataclasses.replace(bounds, reduced=False))
    assert reduced.complete
    assert every.complete
    assert reduced.violation == every.violation == ""
    assert reduced.states <= every.states
    assert reduced.outcomes == every.outcomes
    assert reduced.outcomes


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR),), duplicates=1, crashes=1, slow_disks=True),
        Bounds(((1, INCR), (2, INCR)), nodes=4),
        Bounds(((2, PUT), (2, INCR)), nodes=4, crowded=True, ticks=1, duplicates=1),
        Bounds((), mode="raft", begin="cold", timeouts=2, crashes=1, slow_disks=True),
        Bounds(((1, INCR), (1, GET)), mode="raft", timeouts=2, ticks=2, crashes=1, slow_disks=True),
        Bounds(((1, INCR), (1, GET)), mode="raft", nodes=5, timeouts=2, duplicates=2),
    ],
    ids=["paxos", "paxos: four nodes", "paxos: crowded", "raft: elections", "raft: an operation", "raft: five nodes"],
)
def test_permuting_node_ids_gives_equivalent_states(bounds: Bounds) -> None:
    """Two clusters take the same steps under different node ids."""
    for seed in range(20):
        rng = random.Random(seed)
        world, mirror = begin(bounds), begin(bounds)
        names = rng.choice(world.namings)
        for _ in range(40):
            world.seal()
            mirror.seal()
            # Crashes that keep different rows share a description. Both clusters take the last of them.
            possible = {text: act for text, act, _ in steps(world, bounds)}
            if not possible:
                break
            text = rng.choice(sorted(possible))
            mirrored = _renamed(text, names)
            world, mirror = world.copy(), mirror.copy()
            possible[text](world)
            {text: act for text, act, _ in steps(mirror, bounds)}[mirrored](mirror)
            world.prune()
            mirror.prune()
            assert world.identity() == mirror.identity(), f"seed {seed}, {names}: {text}"
        world.seal()
        mirror.seal()
        ends = []
        for end, order in ((world.copy(), names), (mirror.copy(), world.namings[0])):
            end.call(order)
            end.settle()
            for node in end.nodes:
                end.submit(node, 100, GET)
                end.settle()
            ends.append([result for _, result in end.events])
        assert ends[0] == ends[1], f"seed {seed}, {names}"


def _renamed(text: str, names: Naming) -> str:
    """Return a step's description with its node ids permuted."""
    return re.sub(r"(?<=node )\d|^\d(?= to )|(?<= to )\d(?=: )", lambda found: str(names[int(found[0])]), text)


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(((1, INCR),), duplicates=1),
        Bounds(((1, INCR),), losses=1),
        Bounds(((1, INCR),), crashes=1),
        Bounds(((1, INCR_OF_1),), take_over=True, slow_disks=True, ticks=1),
        Bounds((), mode="raft", begin="cold", timeouts=1),
        Bounds(((1, INCR), (1, GET)), mode="raft"),
    ],
    ids=["a duplicate", "a loss", "a crash", "slow disks", "raft: an election", "raft: an increment and a read"],
)
def test_symmetry_reduction_hides_no_outcome(bounds: Bounds) -> None:
    symmetric, every = explore(bounds), explore(dataclasses.replace(bounds, symmetric=False))
    assert symmetric.complete
    assert every.complete
    assert symmetric.violation == every.violation == ""
    assert symmetric.states < every.states
    assert symmetric.outcomes == every.outcomes


@pytest.mark.parametrize("symmetric", [True, False], ids=["symmetric", "not symmetric"])
@pytest.mark.parametrize(
    ("name", "bounds"),
    [
        ("own vote counted before its commit", Bounds(((1, INCR),), crashes=1, slow_disks=True)),
        ("acceptance acknowledged before its commit", Bounds(((1, INCR),), crashes=1, slow_disks=True)),
    ],
)
def test_search_catches_mutants_with_and_without_symmetry_reduction(name: str, bounds: Bounds, symmetric: bool) -> None:
    with planted(next(mutant for mutant in PAXOS if mutant.name == name)):
        found = explore(dataclasses.replace(bounds, symmetric=symmetric))
    assert found.violation
    assert found.trace


@pytest.mark.parametrize("reduced", [True, False], ids=["reduced", "every state"])
@pytest.mark.parametrize(
    ("name", "bounds"),
    [
        ("two votes in a term", Bounds((), mode="raft", begin="cold", timeouts=2)),
        ("vote not persisted", Bounds((), mode="raft", begin="cold", timeouts=1)),
        ("entry acknowledged before its commit", Bounds((), mode="raft", begin="cold", timeouts=1)),
        ("answered before a majority has the entry", Bounds(((1, INCR),), mode="raft")),
        ("election restriction left out", Bounds(((1, INCR),), mode="raft", timeouts=1)),
        ("own vote counted before its commit", Bounds((), mode="raft", begin="cold", timeouts=1, slow_disks=True)),
        ("forwarded twice, applied twice", Bounds(((2, INCR),), mode="raft", duplicates=1)),
        ("truncation of a committed entry", Bounds(((1, INCR), (1, INCR)), mode="raft", duplicates=1)),
        # Figure 3.7 of the dissertation, which no seed finds.
        (
            "commit of an earlier term's entry by counting",
            Bounds((), mode="raft", begin="earlier-term", timeouts=1),
        ),
    ],
)
def test_search_finds_a_counterexample_for_raft_mutants(name: str, bounds: Bounds, reduced: bool) -> None:
    with planted(next(mutant for mutant in (*RAFT, *RAFT_RARE) if mutant.name == name)):
        found = explore(dataclasses.replace(bounds, reduced=reduced))
    assert found.violation
    assert found.trace


def test_a_violation_in_the_initial_state_is_reported() -> None:
    with planted(next(mutant for mutant in RAFT if mutant.name == "entry acknowledged before its commit")):
        found = explore(Bounds((), mode="raft"))
    assert "(L6)" in found.violation
    assert found.trace == ["while building the initial state"]


def test_raft_states_that_differ_only_in_elapsed_time_are_equal() -> None:
    one = begin(Bounds(((1, INCR),), mode="raft"))
    other = begin(Bounds(((1, INCR),), mode="raft"))
    for world, seconds in ((one, 10.0), (other, 20.0)):
        world.now += seconds
        for node in world.nodes.values():
            node.engine.context.advance(world.now)
    assert one.identity() == other.identity()
    one.submit(1, 0, INCR)
    assert one.identity() != other.identity()


@pytest.mark.parametrize("slow_disks", [False, True])
def test_all_nodes_follow_the_leader_in_the_initial_state(slow_disks: bool) -> None:
    """With slow disks, the leader's first messages must still be delivered."""
    world = begin(Bounds((), mode="raft", slow_disks=slow_disks))
    assert {(node.peek().election.leader, node.peek().log.last_index) for node in world.nodes.values()} == {(1, 1)}


GROWING = Bounds((), nodes=1, move_to=(1, 2))
REPLACING = Bounds((), move_to=(1, 2, 4), rivals=(1, 3))
_CHOOSE_VALUE = "paxoskv.paxos.move.abort:Abort._choose_value"


@pytest.mark.parametrize(
    "bounds",
    [
        pytest.param(GROWING, id="one node grows to two"),
        pytest.param(dataclasses.replace(GROWING, mode="raft"), id="raft"),
        pytest.param(Bounds((), nodes=1, move_to=(2,), aborts=2, losses=1), id="a loss"),
        pytest.param(REPLACING, id="one of three is replaced"),
        pytest.param(Bounds((), move_to=(1, 2, 3, 4), rivals=(1, 2)), id="three grow to four"),
    ],
)
def test_an_abort_that_races_with_a_finish_violates_nothing(bounds: Bounds) -> None:
    found = explore(bounds)
    assert found.violation == ""
    assert found.complete
    assert found.states > 20


@pytest.mark.parametrize(("bounds", "rule"), [(GROWING, "M1"), (REPLACING, "M13")])
def test_search_catches_an_abort_that_overwrites_the_final_map(bounds: Bounds, rule: str) -> None:
    def choose(self: Any, found: ClusterMap) -> ClusterMap:
        return self._context.placement.map.abort_move()

    with planted(MethodMutant("abort overwrites the final map", "M13", _CHOOSE_VALUE, choose)):
        assert f"({rule})" in explore(bounds).violation


def test_search_catches_old_replicas_that_choose_the_final_map_alone() -> None:
    def choose(self: Any, found: ClusterMap) -> ClusterMap:
        return found.abort_move() if found.move else found

    with planted(MethodMutant("abort completes the final map", "M13", _CHOOSE_VALUE, choose)):
        assert "(M13)" in explore(GROWING).violation
