"""Correct histories are confirmed at each level, and one anomaly planted among their transactions is found.

For the shares over histories of 30 to 10,000 transactions, run in tests/: python -m check.transactions.test_planted
"""

import collections
import itertools
import random
import sys
from dataclasses import replace

import pytest

from check.transactions import databases
from check.transactions.examples import EXAMPLES, forbids, parse
from check.transactions.oracle import (
    ALL_LEVELS,
    COMMITTED,
    SERIALIZABLE,
    SESSION,
    SNAPSHOT,
    STRICT,
    STRONG_SNAPSHOT,
    UNCOMMITTED,
)
from check.transactions.workload import Workload, run
from paxoskv.check import TransactionHistory, Verdict, check_transactions

DATABASES = {
    STRICT: databases.StrictSerializable,
    SESSION + SERIALIZABLE: databases.SessionSerializable,
    SERIALIZABLE: databases.Serializable,
    STRONG_SNAPSHOT: databases.StrongSnapshotIsolation,
    SESSION + SNAPSHOT: databases.SessionSnapshotIsolation,
    SNAPSHOT: databases.SnapshotIsolation,
    SESSION + COMMITTED: databases.ReadCommitted,
    COMMITTED: databases.StaleReadCommitted,
    SESSION + UNCOMMITTED: databases.ReadUncommitted,
    UNCOMMITTED: databases.ReadUncommitted,
}
MODELS = ("list-append", "rw-register")
HISTORIES = {30: 10, 100: 5, 300: 3, 1_000: 3, 3_000: 2, 10_000: 1}
"""By size, how many to make for each level and model. Above 300, each gets a sample of the anomalies."""


def correct_history(model, level, size, rng):
    shape = {"clients": rng.choice((3, 10, 25)), "keys": rng.choice((4, 20, 100))}
    writes = rng.choice((24, 256, min(size, 1000))) if model == "rw-register" else 24
    workload = Workload(model, size, steps_max=rng.choice((4, 8)), writes_per_key=writes, **shape)
    lags = level in (SERIALIZABLE, SNAPSHOT) and rng.random() < 0.4
    history = run(databases.LaggingReplica if lags else DATABASES[level], workload, rng)
    # Replies take different times, so the order in which transactions finish is not that of their commits.
    next_starts = {}
    for at, each in reversed(list(enumerate(history))):
        if each.outcome == "ok":
            history.transactions[at] = replace(
                each, finish=rng.uniform(each.finish, next_starts.get(each.client, each.finish))
            )
        next_starts[each.client] = each.start
    return history


def with_anomaly(history, text, rng):
    """Add an example at a random time. Among registers it also writes a busy key, which ties it to the rest."""
    host = rng.choice([each for each in history if each.outcome == "ok"])
    added = []
    for each in parse(history.model, text):
        number = len(history) + each.number
        link = [("w", host.steps[0][1], -number)] if history.model == "rw-register" else []
        times = {"start": host.start + each.start, "finish": host.start + each.finish}
        added.append(replace(each, number=number, client=f"added {each.client}", steps=(*each.steps, *link), **times))
    return TransactionHistory(history.model, [*history, *added], initial=history.initial)


def trials(model, level, size, seed, planted_max=None):
    """Yield what was planted, or None, and the result."""
    rng = random.Random(f"{model} {level} {size} {seed}")
    history = correct_history(model, level, size, rng)
    yield None, check_transactions(history, consistency=level)
    texts = [text for other, _, weakest, text in EXAMPLES if other == model and forbids(level, weakest)]
    for text in texts if planted_max is None else rng.sample(texts, min(planted_max, len(texts))):
        yield text, check_transactions(with_anomaly(history, text, rng), consistency=level)


@pytest.mark.parametrize("size", [30, 300])
@pytest.mark.parametrize("level", ALL_LEVELS)
@pytest.mark.parametrize("model", MODELS)
def test_a_correct_history_is_confirmed_and_a_planted_anomaly_is_found(model, level, size):
    for text, result in trials(model, level, size, 0, planted_max=8):
        assert result.confirmed if text is None else result.verdict is Verdict.ILLEGAL, (text, result.headline)


def test_reads_from_a_lagging_replica_need_no_long_search():
    history = run(databases.LaggingReplica, Workload("rw-register", 600, keys=30, timeout_rate=0), random.Random(0))
    assert check_transactions(history, consistency=SNAPSHOT, budget=1).confirmed


def main():
    is_wrong = False
    for size in map(int, sys.argv[1:]) if sys.argv[1:] else HISTORIES:
        tally = collections.Counter()
        for model, level, seed in itertools.product(MODELS, ALL_LEVELS, range(HISTORIES[size])):
            for text, result in trials(model, level, size, seed, None if size <= 300 else 4):
                is_expected = result.confirmed if text is None else result.verdict is Verdict.ILLEGAL
                tally[text is None, is_expected] += 1
                if not is_expected:
                    print(f"{model}, {size} transactions, seed {seed}, planted {text}: {result.headline}", flush=True)
                    is_wrong |= result.confirmed or result.verdict is Verdict.ILLEGAL
        confirmed, found = (
            f"{tally[each, True]} of {tally[each, True] + tally[each, False]}" for each in (True, False)
        )
        print(f"{size:,} transactions: confirmed {confirmed} correct histories, found {found} anomalies", flush=True)
    sys.exit(is_wrong)


if __name__ == "__main__":
    main()
