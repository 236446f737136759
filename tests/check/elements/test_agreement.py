"""The checks of queues and sets agree with an oracle that tries every order, and their proofs hold.

`python -m check.elements.test_agreement FIRST LAST` compares a range of seeds.
"""

import collections
import random
import sys
from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from check.elements import oracle
from paxoskv.check import ModelHistory, ModelOperation, Verdict, check
from paxoskv.check.models import Queue, Set

KINDS = {
    "queue": {"ok", "invented", "repeated", "lost", "missed", "overtaken"},
    "set": {"ok", "invented", "repeated", "lost", "missed", "overtaken", "resurrected", "inconsistent"},
}


def run_queue(rng, initial, size):
    """Yield (first moment, last moment, kind, argument, result) for the calls of a correct queue."""
    queue, drains, drain_share = list(initial), [], rng.choice((0, 0, 0.2, 0.4))
    enqueue_share, enqueues_left = rng.choice((0.4, 0.6)), 5  # The oracle tries every order of the enqueues.
    for moment in range(3 * size):
        if moment >= size and not drains:
            return
        if moment < size and rng.random() < drain_share / (1 + len(drains)):
            drains.append((moment, []))
        if moment < size and enqueues_left and rng.random() < enqueue_share:
            enqueues_left -= 1
            queue.append(moment)
            yield moment, moment, "enqueue", moment, None
        elif not drains or (moment < size and rng.random() < 0.3):
            yield moment, moment, "dequeue", None, queue.pop(0) if queue else None
        elif queue:
            rng.choice(drains)[1].append(queue.pop(0))
        else:
            began, taken = drains.pop(rng.randrange(len(drains)))
            yield began, moment, "drain", None, rng.choice((tuple, tuple, frozenset))(taken)


def run_set(rng, initial, size):
    """The same for a set. A remove may name an element that is already gone, or not added yet."""
    present, unused = set(initial), list(range(rng.randint(1, 4)))
    elements = [*initial, *unused]
    remove_share, report_share = rng.choice((0, 0.25, 0.4)), rng.choice((0, 0.5))
    for moment in range(size):
        reports = rng.random() < report_share
        if unused and rng.random() < 0.35:
            present.add(element := unused.pop())
            yield moment, moment, "add", element, True if reports else None
        elif rng.random() < remove_share:
            element = rng.choice(sorted(present) if present and rng.random() < 0.6 else elements)
            yield moment, moment, "remove", element, element in present if reports else None
            present.discard(element)
        else:
            yield moment, moment, "read", None, tuple(sorted(present))


def run_crowded_set(rng, initial, size):
    """Several short lives among a few reads, which makes the order of the reads hard to find."""
    events = [(rng.random(), "read", None) for _ in range(rng.randint(2, 4))]
    for element in range(rng.randint(2, 3)):
        times = sorted(rng.random() for _ in range(rng.choice((1, 2, 2, 2, 3))))
        added_at = times.pop(0 if rng.random() < 0.7 else rng.randrange(len(times)))
        events += [(added_at, "add", element), *((time, "remove", element) for time in times)]
    present = set(initial)
    for moment, (_, kind, element) in enumerate(sorted(events)):
        if kind == "read":
            yield moment, moment, kind, None, tuple(sorted(present))
        else:
            changes = (element in present) == (kind == "remove")
            yield moment, moment, kind, element, changes if rng.random() < 0.3 else None
            (present.add if kind == "add" else present.discard)(element)


def damage(rng, operation, elements):
    result = operation.result
    if operation.kind == "dequeue":
        return rng.choice([None, *elements])
    if isinstance(result, tuple | frozenset):
        changed = rng.sample(sorted(result), len(result)) if rng.random() < 0.3 else list(result)
        for element in rng.sample(elements, min(len(elements), rng.choice((0, 1, 1, 2)))):
            if element in changed and rng.random() < 0.97:
                changed.remove(element)
            else:
                changed.append(element)
        return type(result)(changed)
    return not result if isinstance(result, bool) else result


def racing_history(rng):
    """Removes overlap the add of element 0. Instant adds of other elements pin the reads to certain times."""
    operations = []

    def call(kind, start, finish, argument=None, result=None):
        operations.append(ModelOperation(len(operations), len(operations), kind, start, finish, "ok", argument, result))

    call("add", rng.randint(0, 2), rng.randint(5, 9), 0)
    for start in rng.sample(range(1, 9), rng.randint(1, 3)):
        call("remove", start, start + rng.randint(0, 3), 0, rng.choice((None, None, None, False, True)))
    pins = {element: rng.randint(1, 10) for element in (1, 2, 3)}
    for element, time in pins.items():
        call("add", time, time, element)
    for time in rng.sample(range(12), rng.randint(2, 4)):
        result = [element for element in pins if pins[element] < time] + [0] * (rng.random() < 0.8)
        call("read", time - rng.randint(0, 6), time + rng.randint(0, 6), None, tuple(result))
    return operations, frozenset()


def random_history(model, seed):
    """Results come from a correct run. Shifted times, wrong results and failures then make some histories invalid."""
    rng = random.Random(seed)
    if model == "set" and seed % 3 == 2:
        return racing_history(rng)
    initial = tuple(range(100, 100 + rng.choice((0, 0, 0, 1, 2))))
    run = run_queue if model == "queue" else rng.choice((run_set, run_crowded_set))
    calls = list(run(rng, initial, rng.randint(3, 12)))
    elements = [*initial, *(call[3] for call in calls if call[3] is not None)] or [99]
    reach, unanswered_share = rng.choice((1, 2, 4, 8)), rng.choice((0, 0.1, 0.3))
    shift_share, damage_share = rng.choice((0, 0.1, 0.4)), rng.choice((0, 0.1, 0.3))
    operations = []
    for number, (first, last, kind, argument, result) in enumerate(calls):
        shift = rng.randint(-5, 5) if rng.random() < shift_share else 0
        start, finish = (time + shift + way * rng.randint(0, reach) for time, way in ((first, -1), (last, 1)))
        operation = ModelOperation(number, number, kind, start, finish, "ok", argument, result)
        if rng.random() < damage_share:
            operation = replace(operation, result=damage(rng, operation, elements))
        if number and rng.random() < unanswered_share:
            operation = replace(operation, outcome="failed" if rng.random() < 0.1 else "unknown", result=None)
        operations.append(operation)
    rng.shuffle(operations)
    return operations, initial if model == "queue" else frozenset(initial)


def restrict(operations, initial, elements):
    """The history without all other elements. It is linearizable if the whole history is."""
    kept = []
    for each in operations:
        if isinstance(each.result, tuple | frozenset):
            kept.append(replace(each, result=type(each.result)(item for item in each.result if item in elements)))
        elif (each.result if each.kind == "dequeue" else each.argument) in (None, *elements):
            kept.append(each)
    return kept, type(initial)(each for each in initial if each in elements)


def check_proof(operations, initial, anomaly):
    """The elements that an anomaly names are at fault, and the observations that it shows are enough to see that."""
    named = [int(each) for each in anomaly.elements]
    shown = [step.operation for step in anomaly.calls]
    is_certain = anomaly.at_least == len(named) and anomaly.kind != "inconsistent"
    # An anomaly may be relative to another element: one that overtook, or one that a drain took before it ended.
    others = {each.argument for each in shown if each.argument is not None}.difference(named)
    if anomaly.kind == "overtaken":
        others.update(set(initial).difference(named))
    for element in named if is_certain else ():
        assert not oracle.has_order(*restrict(operations, initial, {element, *others})), f"{element} is innocent"
    involved = {*(named[:1] if is_certain else named), *others}
    observations = [
        each for each in operations if each.answered and each.kind in ("read", "drain", "dequeue") and each not in shown
    ]
    # A call that took an involved element from a queue cannot be left out.
    needless = [each for each in observations if each.kind == "read" or each.result in (None, (), frozenset())]
    proof = [each for each in operations if each not in needless]
    assert not oracle.has_order(*restrict(proof, initial, involved)), "the proof is not sufficient"


def compare(model, seed):
    """Assert that the verdict and its evidence are right. Return "ok" or the kind of anomaly."""
    operations, initial = random_history(model, seed)
    history = ModelHistory({"queue": Queue, "set": Set}[model](initial=initial), operations)
    [found] = check(history, orders=True).keys
    assert found.way.value == model, found.why
    assert found.verdict is (Verdict.OK if oracle.has_order(operations, initial) else Verdict.ILLEGAL), found.sentence
    if found.verdict is Verdict.OK:
        assert oracle.is_valid_order(operations, initial, found.order), f"the order {found.order} is invalid"
        return "ok"
    check_proof(operations, initial, found.counterexample.anomaly)
    return found.counterexample.anomaly.kind


@pytest.mark.parametrize("model", KINDS)
def test_verdicts_orders_and_proofs_match_the_oracle(model):
    kinds = collections.Counter(compare(model, seed) for seed in range(1500))
    assert kinds.keys() == KINDS[model]
    assert 300 < kinds["ok"] < 1200, kinds


QUEUE, SET, READS = "queues:QueueCheck.", "sets:SetCheck.", "read_order:ReadOrder."
MUTANTS = [
    ("equal times put a dequeue first", QUEUE + "_match_dequeues", "call.finish <", "call.finish <=", 28),
    ("an element may come out twice", QUEUE + "_match_dequeues", "element in returned", "False", 0),
    ("a drain has no order", QUEUE + "_add_items", "isinstance(call.operation.result, set | frozenset)", "True", 49),
    ("a drained set has an order", QUEUE + "_add_items", "len(elements) > 1", "False", 53),
    ("a drain may end before its last dequeue", QUEUE + "_line_up", "not item.follows", "True", 5),
    (
        "unanswered dequeues go by start of enqueue",
        QUEUE + "_assign_unanswered",
        "pair[1].finish)",
        "pair[1].start)",
        470,
    ),
    ("an unanswered drain takes one element", QUEUE + "_unanswered_dequeues", '== "drain"', '== ""', 107),
    ("an unanswered dequeue takes any number", QUEUE + "_unanswered_dequeues", '== "drain"', '!= ""', 35),
    (
        "an empty dequeue ignores earlier dequeues",
        QUEUE + "_line_up",
        "max(dequeued_at, empties[0][0])",
        "empties[0][0]",
        483,
    ),
    ("equal times order enqueues", QUEUE + "_line_up", "waiting[0][0] <= due", "waiting[0][0] < due", 5),
    ("equal times order dequeues", QUEUE + "_line_up", "candidates[0][0] <=", "candidates[0][0] <", 19),
    ("an add may report a present element", SET + "_check_invented", "early | self._refused", "early", 75),
    ("a read may repeat an element", SET + "_check_repeated", "len(result) > len(read.elements)", "False", 2616),
    ("two removes may find an element", SET + "_check_repeated", "> 1}", "> 2}", 125),
    (
        "a remove that races its add removes",
        SET + "_check_resurrected",
        " and first_seen[element].finish < remove.call.start",
        "",
        17,
    ),
    (
        "an overlapping remove excuses no read",
        SET + "_find_absences",
        "read.call.finish < ends",
        "read.call.start < ends",
        47,
    ),
    ("an element may leave and return", READS + "_children", "not node.alive <= read.elements", "False", 2),
    (
        "a read may precede an add that it saw",
        READS + "_children",
        ", *map(self._earliest_adds.__getitem__, new)",
        "",
        0,
    ),
    ("no read waits for a racing remove", READS + "_children", "if start > earliest", "if False", 14),
    ("the latest of equal reads comes first", READS + "_children", "in reversed(pending)", "in pending", 4530),
    ("an unseen element hides from reads", READS + "_children", "self._skip_unseen(point)", "point", 123),
    (
        "a read may lack an added element",
        READS + "_children",
        " and not self._misses_element(node, read, point)",
        "",
        5,
    ),
    ("the time of an add is forgotten", READS + "_children", "if start > point", "if False", 14),
    ("an element leaves before its remove", READS + "_place", "max(ready_at, end)", "ready_at", 169),
    ("the search never backtracks", READS + "find", "stack.pop()", "stack.clear()", 14),
]


@pytest.mark.parametrize(("name", "where", "old", "new", "seed"), MUTANTS, ids=[each[0] for each in MUTANTS])
def test_the_oracle_catches_a_broken_rule(name, where, old, new, seed):
    model = "queue" if where.startswith(QUEUE) else "set"
    compare(model, seed)
    with planted(Mutant(name, model, f"paxoskv.check.elements.{where}", old, new)), pytest.raises(AssertionError):
        compare(model, seed)


def main():
    """Compare the seeds from FIRST up to LAST, and print every disagreement."""
    disagreements = 0
    for model in KINDS:
        kinds = collections.Counter()
        for seed in range(int(sys.argv[1]), int(sys.argv[2])):
            try:
                kinds[compare(model, seed)] += 1
            except AssertionError as error:
                kinds["disagreements"] += 1
                print(f"{model}, seed {seed}: {error}", flush=True)
        disagreements += kinds["disagreements"]
        print(f"{kinds.total():,} {model} histories, {kinds['disagreements']} disagreements: {dict(kinds)}")
    sys.exit(bool(disagreements))


if __name__ == "__main__":
    main()
