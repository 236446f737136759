"""The at-least-once queue has the meaning of Jepsen's `total-queue`, and decides loss only after a drain.

`python -m check.elements.test_total_queue FIRST LAST` compares more seeds with the oracle.
"""

import collections
import io
import itertools
import random
import sys

import pytest
from harness.mutants import Mutant, planted

from paxoskv.check import ModelHistory, ModelOperation, Unreadable, Verdict, check
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import Queue, TotalQueue


def generate(seed):
    """A few calls on a few elements, with random times and outcomes. Most histories end by draining the rest."""
    rng, operations, left = random.Random(seed), [], []

    def add(kind, argument, result, start):
        outcome = rng.choice(("ok",) * 6 + ("failed", "unknown"))
        finish = None if outcome == "unknown" else start + rng.randint(0, 3)
        number = len(operations)
        operations.append(
            ModelOperation(number, number, kind, start, finish, outcome, argument, result if outcome == "ok" else None)
        )

    for _ in range(rng.randint(1, 6)):
        if rng.random() < 0.6:
            left.append(rng.randint(1, 3))
            add("enqueue", left[-1], None, rng.randint(0, 8))
        else:
            add("dequeue", None, rng.choice((None, *left, *left, rng.randint(1, 4))), rng.randint(0, 12))
    for _ in range(rng.choice((0, 1, 1, 2))):
        add("drain", None, [each for each in left if rng.random() < 0.6], rng.randint(6, 13))
    return operations


def oracle(operations):
    """Try every way to give the enqueues their own deliveries. This shares no code with the checker."""
    answered = [each for each in operations if each.outcome == "ok"]
    enqueues = [each for each in answered if each.kind == "enqueue"]
    deliveries = [each.result for each in answered if each.kind == "dequeue" and each.result is not None]
    deliveries += [element for each in answered if each.kind == "drain" for element in each.result]

    def can_deliver(required):
        choices = [[at for at, element in enumerate(deliveries) if element == each.argument] for each in required]
        return any(len(set(choice)) == len(choice) for choice in itertools.product(*choices))

    def empties_the_queue(call):
        unsettling = [each for each in operations if each.kind == "enqueue" or each.outcome == "unknown"]
        if call.kind == "drain":
            return not any(each.start > call.finish for each in unsettling)
        earlier = unsettling + [each for each in operations if each.result is not None]
        return call.kind == "dequeue" and call.result is None and all(each.start < call.start for each in earlier)

    if any(all(each.kind != "enqueue" or each.argument != element for each in operations) for element in deliveries):
        return Verdict.ILLEGAL
    if can_deliver(enqueues):
        return Verdict.OK
    if any(each.kind == "drain" and each.outcome == "unknown" for each in operations):
        return Verdict.UNKNOWN
    drains = filter(empties_the_queue, answered)
    is_lost = any(not can_deliver([each for each in enqueues if each.finish < drain.start]) for drain in drains)
    return Verdict.ILLEGAL if is_lost else Verdict.UNKNOWN


def compare(seed):
    operations = generate(seed)
    [found] = check(ModelHistory(TotalQueue(), operations)).keys
    assert found.verdict is oracle(operations), seed
    return found.counterexample.anomaly.kind if found.counterexample else found.verdict.value


def test_verdicts_match_the_oracle():
    kinds = collections.Counter(map(compare, range(1000)))
    assert all(kinds[kind] > 50 for kind in ("ok", "unknown", "lost", "invented")), kinds


@pytest.mark.parametrize(
    ("where", "old", "new"),
    [
        ("decide", "and not has_lost_drain", ""),
        ("decide", "if tally.invented:", "if False:"),
        ("_final_drain", "and each.start > quiet_at", ""),
        ("_final_drain", "and each.finish >= settled_at", ""),
        ("_lost_before", "each.finish >= drain.start", "each.finish > drain.start"),
    ],
)
def test_the_oracle_catches_a_broken_rule(where, old, new):
    mutant = Mutant(old, "total-queue", f"paxoskv.check.elements.total_queue:TotalQueueTask.{where}", old, new)
    with planted(mutant), pytest.raises(AssertionError):
        collections.Counter(map(compare, range(3000)))


def check_text(text, model=None):
    """Each entry is "process type function value"."""
    entries = [entry.split(maxsplit=3) for entry in text.split(";")]
    lines = ["{{:process {}, :type :{}, :f :{}, :value {}}}\n".format(*entry) for entry in entries]
    [found] = check(read_for_model(io.BytesIO("".join(lines).encode()), model or TotalQueue())).keys
    return found


TWO = "0 invoke enqueue 1;0 ok enqueue 1;0 invoke enqueue 2;0 ok enqueue 2;"
ENDINGS = {
    "a list": "1 invoke drain nil;1 ok drain [{}]",
    "dequeues until one fails": "1 invoke dequeue nil;1 ok dequeue {};1 invoke dequeue nil;1 fail dequeue :exhausted",
    "an error": "1 invoke dequeue nil;1 ok dequeue {};1 invoke dequeue nil;1 fail dequeue nil :error :empty",
    "dequeues until nil": "1 invoke dequeue nil;1 ok dequeue {};1 invoke dequeue nil;1 ok dequeue nil",
    "dequeues inside the drain": (
        "1 invoke drain nil;1 invoke dequeue nil;1 ok dequeue {};1 invoke dequeue nil;1 fail dequeue nil;"
        "1 ok drain :exhausted"
    ),
    "dequeues that complete the drain": (
        "1 invoke drain nil;1 ok dequeue {0};1 invoke drain nil;1 ok dequeue {0};1 ok drain :exhausted"
    ),
}


@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS)
def test_the_drains_of_jepsen_clients_are_understood(ending):
    lost = check_text(TWO + ending.format(2))
    assert (lost.verdict, lost.elements.missing) == (Verdict.ILLEGAL, ("1",))
    taken = "2 invoke dequeue nil;2 fail dequeue nil;2 invoke dequeue nil;2 ok dequeue 1;"
    assert check_text(TWO + taken + ending.format(2)).verdict is Verdict.OK


@pytest.mark.parametrize(
    ("calls", "verdict", "words"),
    [
        ("1 invoke drain nil;1 ok drain [2 2 1 1]", Verdict.OK, ""),
        (
            "1 invoke dequeue nil;1 info dequeue nil;2 invoke drain nil;2 ok drain [2]",
            Verdict.ILLEGAL,
            "unanswered dequeue",
        ),
        ("1 invoke drain nil;1 ok drain [1 2 3]", Verdict.ILLEGAL, "Element 3 was invented"),
        (
            "1 invoke dequeue nil;1 ok dequeue 1",
            Verdict.UNKNOWN,
            "element 2 never came out, but the queue was not drained",
        ),
        ("1 invoke dequeue nil;1 fail dequeue :timeout", Verdict.UNKNOWN, "not drained"),
        ("1 invoke drain nil;1 fail drain nil", Verdict.UNKNOWN, "not drained"),
        (
            "1 invoke drain nil;1 info drain nil;2 invoke drain nil;2 ok drain [2]",
            Verdict.UNKNOWN,
            "a drain has no result",
        ),
    ],
)
def test_only_lost_and_invented_elements_fail(calls, verdict, words):
    found = check_text(TWO + calls)
    assert found.verdict is verdict
    assert words in found.sentence


@pytest.mark.parametrize("separator", ["\t", "   "], ids=["tabs", "spaces"])
@pytest.mark.parametrize(
    "prefix", ["", "INFO [2020-01-01 00:00:00,000] jepsen worker 0 - jepsen.util "], ids=["txt", "log"]
)
def test_only_the_whole_error_in_a_log_says_that_the_queue_was_empty(prefix, separator):
    def verdict(ending):
        rows = ["0|:invoke|:enqueue|1", "0|:ok|:enqueue|1", "0|:invoke|:dequeue|nil", f"0|:fail|:dequeue|{ending}"]
        log = "".join(f"{prefix}{row}\n" for row in rows).replace("|", separator)
        return check(read_for_model(io.BytesIO(log.encode()), TotalQueue())).verdict

    for ending in ("nil|:empty", "nil|exhausted", 'nil|"empty"', "nil|:empty|\r", ":exhausted", "[1 2]|:empty"):
        assert verdict(ending) is Verdict.ILLEGAL, ending
    errors = ["connection pool exhausted", "pool|exhausted", ":pool :exhausted", '"list is empty"', "empty reply", ""]
    for ending in (*[f"nil|{error}" for error in errors], "pool exhausted", "nil|[:pool :exhausted]"):
        assert verdict(ending) is Verdict.UNKNOWN, ending


@pytest.mark.parametrize("ending", ["[:a nil] :error :empty", "nil :error :empty", "[:a :empty]", ":empty"])
def test_an_empty_dequeue_drains_the_key_of_its_pair_and_no_other(ending):
    entries = [f"{type_} :f :enqueue :value [:{key} 1]" for key in "ab" for type_ in ("invoke", "ok")]
    entries += ["invoke :f :dequeue :value [:a nil]", f"fail :f :dequeue :value {ending}"]
    text = "".join(f"{{:process 0 :type :{entry}}}\n" for entry in entries)
    result = check(read_for_model(io.BytesIO(text.encode()), TotalQueue()))
    assert [key.verdict for key in result.keys] == [Verdict.ILLEGAL, Verdict.UNKNOWN]


def test_the_counts_are_those_of_jepsen():
    calls = "0 invoke enqueue 3;0 info enqueue 3;1 invoke enqueue 4;1 fail enqueue 4;1 invoke drain nil;"
    counts = check_text(TWO + calls + "1 ok drain [2 2 2 3 4 9 9]").elements
    assert (counts.acknowledged, counts.missing, counts.recovered, counts.duplicated, counts.invented) == (
        2,
        ("1",),
        2,
        2,
        2,
    )


@pytest.mark.parametrize("model", [Queue, TotalQueue])
def test_an_enqueue_that_returned_false_is_refused_with_advice(model):
    with pytest.raises(Unreadable, match="record it as failed"):
        check_text("0 invoke enqueue 1;0 ok enqueue false;0 invoke drain nil;0 ok drain []", model())


def test_a_subclass_of_the_queue_may_model_refusals():
    class Full(Queue):
        def step(self, state, operation):
            return [state] if operation.result is False else []

    found = check_text("0 invoke enqueue 1;0 ok enqueue false", Full())
    assert (found.verdict, found.elements) == (Verdict.OK, None)


def main():
    kinds = collections.Counter(map(compare, range(int(sys.argv[1]), int(sys.argv[2]))))
    print(f"{kinds.total():,} total-queue histories, no disagreement: {dict(kinds)}")


if __name__ == "__main__":
    main()
