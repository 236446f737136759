"""The oracle and the verifier of anomalies give the textbook answers, and reject false reports."""

import random

import pytest

from check.transactions import databases
from check.transactions.evidence import Evidence
from check.transactions.oracle import COMMITTED, LEVELS, SERIALIZABLE, SNAPSHOT, STRICT, find_execution
from check.transactions.workload import Workload, run
from paxoskv.check.transactions.history import Transaction, TransactionHistory
from paxoskv.check.transactions.result import Anomaly, Edge


def sequential(model, text):
    """Parse transactions such as "rx0 wx1, rx1", which run one after the other. 0 is the absent value."""

    def step(kind, key, value):
        if kind == "w":
            return "append" if model == "list-append" else "w", key, int(value)
        return kind, key, ((int(value),) if model == "list-append" else int(value)) if int(value) else None

    steps = [tuple(step(*word) for word in part.split()) for part in text.split(",")]
    return TransactionHistory(model, [Transaction(at, at, at, at + 0.5, "ok", own) for at, own in enumerate(steps)])


@pytest.mark.parametrize("model", ["list-append", "rw-register"])
@pytest.mark.parametrize(
    ("text", "strongest"),
    [
        pytest.param("wx1, rx1", STRICT, id="fresh read"),
        pytest.param("wx1, rx0", SERIALIZABLE, id="stale read"),
        pytest.param("rx0 wy1, ry0 wx1", SNAPSHOT, id="write skew"),
        pytest.param("wy1, rx0 ry1, ry0 wx1", SNAPSHOT, id="read-only anomaly"),
        pytest.param("rx0 wx1, rx0 wx2", COMMITTED, id="lost update"),
        pytest.param("wx1 wy1, rx0 ry1", COMMITTED, id="read skew"),
        pytest.param("wx1, rx1 rx0", COMMITTED, id="non-repeatable read"),
        pytest.param("wx1, wy1, rx1 ry0, rx0 ry1", COMMITTED, id="long fork"),
        pytest.param("wx1 ry1, wy1 rx1", None, id="circular information flow"),
        pytest.param("wx1 wx2, rx1", None, id="intermediate read"),
        pytest.param("wx1 rx0", None, id="own write missing"),
        pytest.param("rx1 wx1", None, id="future read"),
    ],
)
def test_the_oracle_knows_the_strongest_level_of_each_anomaly(model, text, strongest):
    satisfied = tuple(level for level in LEVELS if find_execution(sequential(model, text), level) is not None)
    assert satisfied == (LEVELS[LEVELS.index(strongest) :] if strongest else ())


@pytest.mark.parametrize("model", ["list-append", "rw-register"])
@pytest.mark.parametrize(
    ("level", "name", "edges", "error"),
    [
        (SERIALIZABLE, "G2-item", [(0, 1, "rw", '"x"'), (1, 0, "rw", '"y"')], None),
        (SNAPSHOT, "G2-item", [(0, 1, "rw", '"x"'), (1, 0, "rw", '"y"')], "is allowed"),
        (SERIALIZABLE, "G-single", [(0, 1, "rw", '"x"'), (1, 0, "rw", '"y"')], "has the edges of G2-item"),
        (SERIALIZABLE, "G2-item", [(0, 1, "rw", '"y"'), (1, 0, "rw", '"x"')], "has an unjustified edge"),
        (SERIALIZABLE, "G-single", [(0, 1, "wr", '"y"'), (1, 0, "rw", '"y"')], "has an unjustified edge"),
        (SERIALIZABLE, "G-single", [(0, 1, "ww", '"y"'), (1, 0, "rw", '"y"')], "has an unjustified edge"),
        (STRICT, "G-single-realtime", [(0, 1, "rw", '"x"'), (1, 0, "realtime", "")], "has an unjustified edge"),
        (SERIALIZABLE, "G2-item", [(0, 1, "rw", '"x"'), (0, 1, "rw", '"x"')], "is not a closed path"),
        (SERIALIZABLE, "lost-update", [], "is not shown"),
    ],
)
def test_only_a_true_report_of_write_skew_is_accepted(model, level, name, edges, error):
    history = sequential(model, "rx0 wy1, ry0 wx1")
    anomaly = Anomaly(name, "Text.", tuple(history), tuple(Edge(*edge, "Text.") for edge in edges))
    found = Evidence(history, level).error(anomaly)
    assert found.startswith(error) if error else found is None


@pytest.mark.parametrize(
    ("database", "level"),
    [
        (databases.StrictSerializable, STRICT),
        (databases.Serializable, SERIALIZABLE),
        (databases.SnapshotIsolation, SNAPSHOT),
        (databases.ReadCommitted, COMMITTED),
        (databases.StaleReadCommitted, COMMITTED),
    ],
)
def test_the_oracle_accepts_each_simulated_database_at_its_level(database, level):
    for seed in range(60):
        workload = Workload(("list-append", "rw-register")[seed % 2], 6, clients=3, keys=2, timeout_rate=0.2)
        assert find_execution(run(database, workload, random.Random(seed)), level) is not None, seed
