"""Long histories of simulated databases get the verdict of their isolation level, and planted bugs are named."""

import random

import pytest

from check.transactions import databases
from check.transactions.anomalies import BANK, LIST, REGISTER, anomalies
from check.transactions.oracle import COMMITTED, LEVELS, SERIALIZABLE, SNAPSHOT, STRICT
from check.transactions.workload import Workload, run
from paxoskv.check import Verdict, check_transactions

runs = pytest.mark.parametrize(("seed", "transactions"), [(0, 300), (1, 2000)], ids=["short", "long"])


def _name(value):
    return getattr(value, "__name__", None)


@runs
@pytest.mark.parametrize("model", [LIST, REGISTER])
@pytest.mark.parametrize(
    ("database", "level", "anomaly"),
    [
        (databases.StrictSerializable, STRICT, None),
        (databases.Serializable, SERIALIZABLE, "G-single-realtime"),
        (databases.SnapshotIsolation, SNAPSHOT, "G2-item"),
        (databases.ReadCommitted, COMMITTED, "G-single"),
        (databases.StaleReadCommitted, COMMITTED, "G-single"),
    ],
    ids=_name,
)
def test_a_database_passes_its_level_and_fails_the_next(database, level, anomaly, model, seed, transactions):
    history = run(database, Workload(model, transactions), random.Random(seed))
    at = LEVELS.index(level)
    for weaker in LEVELS[at:]:
        assert not anomalies(history, weaker), weaker
    if anomaly:
        assert anomaly in anomalies(history, LEVELS[at - 1])


@runs
@pytest.mark.parametrize(
    ("database", "level"),
    [
        (databases.StrictSerializable, STRICT),
        (databases.Serializable, SERIALIZABLE),
        (databases.SnapshotIsolation, SNAPSHOT),
    ],
    ids=_name,
)
@pytest.mark.parametrize("overdrafts", [True, False])
def test_a_bank_passes_the_level_of_its_database(database, level, overdrafts, seed, transactions):
    # Each unanswered transfer multiplies the states of the search.
    history = run(
        database, Workload(BANK, transactions, timeout_rate=0.005), random.Random(seed), overdrafts=overdrafts
    )
    for weaker in LEVELS[LEVELS.index(level) : -1]:
        assert not anomalies(history, weaker, overdrafts=overdrafts), weaker


BUGS = [
    (databases.ReadUncommitted, (LIST, REGISTER), COMMITTED, {"G1a", "G1b", "G1c"}),
    (databases.NoIsolation, (LIST,), COMMITTED, {"G0"}),
    (databases.NoWriteConflictCheck, (LIST, REGISTER), SNAPSHOT, {"lost-update"}),
    (databases.AbortedWritesStay, (LIST, REGISTER), COMMITTED, {"G1a"}),
    (databases.IntermediateReads, (LIST, REGISTER), COMMITTED, {"G1b"}),
    (databases.WriteAppliedTwice, (LIST,), COMMITTED, {"duplicate-elements"}),
    (databases.LostCommit, (LIST, REGISTER), STRICT, {"G-single-realtime"}),
    (databases.PartialCommit, (LIST,), SNAPSHOT, {"G-single"}),
    (databases.LongFork, (LIST,), SNAPSHOT, {"G-nonadjacent"}),
    (databases.OwnWritesMissing, (LIST, REGISTER), COMMITTED, {"internal"}),
    (databases.OwnWritesEarly, (LIST, REGISTER), COMMITTED, {"future-read"}),
    (databases.DivergingReplicas, (LIST,), COMMITTED, {"incompatible-order"}),
    (databases.CorruptedWrites, (LIST, REGISTER), COMMITTED, {"garbage-read"}),
    (databases.MoneyLost, (BANK,), SNAPSHOT, {"wrong-total"}),
    (databases.ReadCommitted, (BANK,), SNAPSHOT, {"wrong-total"}),
    (databases.Serializable, (BANK,), STRICT, {"no-valid-order"}),
    (databases.LostCommit, (BANK,), STRICT, {"no-valid-order"}),
    (databases.WriteAppliedTwice, (BANK,), STRICT, {"no-valid-order"}),
]


@runs
@pytest.mark.parametrize(
    ("database", "model", "level", "names"),
    [(database, model, level, names) for database, models, level, names in BUGS for model in models],
    ids=_name,
)
def test_a_planted_bug_is_reported_under_its_name(database, model, level, names, seed, transactions):
    history = run(database, Workload(model, transactions), random.Random(seed), bug_rate=0.3)
    assert names <= anomalies(history, level, **({"overdrafts": True} if model == BANK else {}))


def test_a_negative_balance_is_judged_only_if_overdrafts_are_specified():
    history = run(databases.StrictSerializable, Workload(BANK, 300), random.Random(0))
    assert anomalies(history, SNAPSHOT, overdrafts=False) == {"negative-balance"}
    assert not anomalies(history, SNAPSHOT, overdrafts=True)
    assert check_transactions(history, consistency=SNAPSHOT).verdict is Verdict.UNKNOWN
