"""Each model and the search agree with a brute-force oracle that runs ordinary mutable objects in every order."""

import collections
import copy
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
from harness.mutants import Mutant, planted

from paxoskv.check import Model, ModelHistory, ModelOperation, Verdict, check
from paxoskv.check.models import MultiRegister, Mutex, Queue, Semaphore, Set

BLOCKED = "blocked"


class LossyQueue(Queue):
    """A nondeterministic model: an enqueue may be lost."""

    anonymous = False

    def step(self, state: tuple[Any, ...], operation: ModelOperation) -> Iterator[tuple[Any, ...]]:
        yield from super().step(state, operation)
        if operation.kind == "enqueue":
            yield state


def run_mutex(lock: dict[str, str], kind: str, argument: None) -> Any:
    if lock.get("last", "release") == kind:
        return BLOCKED
    lock["last"] = kind
    return None


def run_semaphore(slot: int, token: int) -> Callable[[dict[int, tuple[int, str]], str, Any], Any]:
    """The behaviour in which an acquire gets this slot and token."""

    def run(slots: dict[int, tuple[int, str]], kind: str, argument: Any) -> Any:
        if kind == "release":
            if slots.get(argument[0]) != (argument[1], "held"):
                return BLOCKED
            slots[argument[0]] = argument[1], "free"
            return None
        last, use = slots.get(slot, (0, "free"))
        if slot >= argument or use == "held" or token <= last:
            return BLOCKED
        slots[slot] = token, "held"
        return slot, token

    return run


def run_set(items: set[int], kind: str, argument: int) -> Any:
    return sorted(items) if kind == "read" else {"add": items.add, "remove": items.discard}[kind](argument)


def run_queue(items: list[int], kind: str, argument: int) -> Any:
    if kind == "enqueue":
        return items.append(argument)
    return items.pop(0) if items else None


def run_lost(items: list[int], kind: str, argument: int) -> Any:
    return None if kind == "enqueue" else run_queue(items, kind, argument)


def run_txn(registers: dict[str, int], kind: str, argument: Any) -> Any:
    result = []
    for action, name, value in argument:
        if action == "write":
            registers[name] = value
        result.append((action, name, registers.get(name)))
    return result


@dataclass(frozen=True)
class Subject:
    """A model, an independent implementation of each behaviour that it allows, and the calls to draw from."""

    model: Model[Any]
    create: Callable[[], Any]
    behaviours: list[Callable[[Any, str, Any], Any]]
    calls: list[tuple[str, Any]]


ACCESSES = [("read", "a", None), ("read", "b", None), ("write", "a", 1), ("write", "a", 2), ("write", "b", 0)]
QUEUE_CALLS = [("enqueue", 0), ("enqueue", 1), ("dequeue", None), ("dequeue", None)]
GRANTS = [(0, 1), (0, 2), (1, 1)]
SEMAPHORE_CALLS = [("acquire", 1), ("acquire", 2), ("acquire", 2), *[("release", grant) for grant in GRANTS]]
SUBJECTS = {
    "mutex": Subject(Mutex(), dict, [run_mutex], [("acquire", None), ("release", None)]),
    "semaphore": Subject(Semaphore(), dict, [run_semaphore(*grant) for grant in GRANTS], SEMAPHORE_CALLS),
    "set": Subject(Set(), set, [run_set], [("add", 0), ("add", 1), ("remove", 0), ("read", None), ("read", None)]),
    "queue": Subject(Queue(), list, [run_queue], QUEUE_CALLS),
    "lossy queue": Subject(LossyQueue(), list, [run_queue, run_lost], QUEUE_CALLS),
    "multi-register": Subject(MultiRegister(), dict, [run_txn], [("txn", (a, b)) for a in ACCESSES for b in ACCESSES]),
}


def random_operations(subject: Subject, rng: random.Random) -> list[ModelOperation]:
    """Results come from a sequential run. Random times and outcomes then make some histories invalid."""
    state, operations = subject.create(), []
    for number in range(rng.randint(3, 7)):
        kind, argument = rng.choice(subject.calls)
        result = rng.choice(subject.behaviours)(state, kind, argument)
        start = number if rng.random() < 0.6 else rng.randint(0, 7)
        operation = ModelOperation(number, number, kind, start, start + rng.randint(0, 3), "ok", argument, result)
        if result == BLOCKED or rng.random() < 0.3:
            operation = replace(operation, outcome=rng.choice(("unknown", "unknown", "failed")), result=None)
        operations.append(operation)
    return operations


def valid_orders(subject: Subject, state: Any, remaining: list[ModelOperation]) -> Iterator[tuple[int, ...]]:
    """Every valid order of some of `remaining`, without memoization or pruning."""
    yield ()
    for first in remaining:
        rest = [other for other in remaining if other is not first]
        if first.outcome == "failed" or any(other.outcome == "ok" and other.finish < first.start for other in rest):
            continue
        outcomes = []
        for run in subject.behaviours:
            after = copy.copy(state)
            result = run(after, first.kind, first.argument)
            if (after, result) in outcomes:  # Behaviours with the same effect would repeat every order.
                continue
            outcomes.append((after, result))
            if result != BLOCKED and (first.outcome == "unknown" or result == first.result):
                yield from ((first.number, *order) for order in valid_orders(subject, after, rest))


def compare(subject: Subject, seed: int) -> Verdict:
    """Assert that the verdict, the order and the blocked operations are right."""
    operations = random_operations(subject, random.Random(seed))
    answered = {each.number for each in operations if each.outcome == "ok"}
    orders = set(valid_orders(subject, subject.create(), operations))
    longest = max(len(answered.intersection(order)) for order in orders)
    [found] = check(ModelHistory(subject.model, operations), orders=True).keys
    assert found.verdict is (Verdict.OK if longest == len(answered) else Verdict.ILLEGAL), seed
    if found.counterexample and found.counterexample.anomaly:  # It takes the place of the longest order.
        return found.verdict
    order = found.counterexample.order if found.counterexample else tuple(found.order)
    assert order in orders, seed
    assert len(answered.intersection(order)) == longest, seed
    if found.counterexample:
        unplaced = [operations[number] for number in answered.difference(order)]
        assert found.counterexample.blocked[0].operation in unplaced, seed
        assert found.counterexample.blocked[0].operation.finish == min(each.finish for each in unplaced), seed
    return found.verdict


@pytest.mark.parametrize("name", SUBJECTS)
@pytest.mark.parametrize("seeds", [60, 600])
def test_verdict_and_longest_order_match_brute_force(name: str, seeds: int) -> None:
    verdicts = collections.Counter(compare(SUBJECTS[name], seed) for seed in range(seeds))
    assert min(verdicts[Verdict.OK], verdicts[Verdict.ILLEGAL]) >= seeds // 30, verdicts


@pytest.mark.parametrize("initial", [None, 1, {"a": True}])
def test_the_step_that_a_multi_register_prepares_for_a_search_equals_its_plain_step(initial: Any) -> None:
    rng, model = random.Random(0), MultiRegister(initial=initial)
    state, prepared, accepted = model.initial(), model._prepare_step(), 0
    operations = []
    for number in range(2000):
        steps = [(rng.choice("rw"), rng.choice("abc"), rng.choice((None, 1, True))) for _ in range(rng.randint(1, 3))]
        operations.append(ModelOperation(number, 0, "txn", 0, 1, rng.choice(("ok", "ok", "unknown")), steps, steps))
        operation = rng.choice(operations)
        states = list(model.step(state, operation))
        assert prepared(state, operation) == states
        accepted += len(states)
        state = states[0] if states and number % 4 else model.initial()
    assert 500 < accepted < 1800


@pytest.mark.parametrize(
    ("name", "method", "old", "new"),
    [
        ("equal times are ordered", "windows:Windows._count_started", "bisect_right", "bisect_left"),
        ("an unanswered call runs before it starts", "search:_Search._children", "operation.start > limit", "False"),
        ("an unanswered call runs twice", "search:_Search._children", "not used >> index & 1 and", ""),
        ("only one of equal unanswered calls runs", "search:_Search._children", " or used >> previous & 1", ""),
        (
            "only the first next state counts",
            "state_cache:States.step_value",
            "list(dict.fromkeys(values))",
            "list(values)[:1]",
        ),
        (
            "concurrent calls share a bit",
            "windows:Windows._assign_slots",
            "[finished] < start",
            "[finished] <= start and finished < started",
        ),
    ],
)
def test_brute_force_catches_a_broken_search(name: str, method: str, old: str, new: str) -> None:
    mutant = Mutant(name, "model search", f"paxoskv.check.model.{method}", old, new)
    # A semaphore counts unanswered acquires, so a search that repeats one would never end.
    subjects = [subject for kind, subject in SUBJECTS.items() if kind != "semaphore"]
    with planted(mutant), pytest.raises(AssertionError):
        [compare(subject, seed) for seed in range(600) for subject in subjects]
