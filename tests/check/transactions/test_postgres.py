"""PostgreSQL's isolation levels get the verdicts that its manual promises."""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from check.transactions.anomalies import anomalies
from check.transactions.oracle import COMMITTED, SERIALIZABLE, SNAPSHOT
from check.transactions.postgres import Client, create_table, temporary_cluster
from check.transactions.workload import Workload
from paxoskv.check import TransactionRecorder

CLIENTS = 4
TRANSACTIONS_PER_CLIENT = 100


@pytest.fixture(scope="module")
def address():
    with temporary_cluster() as address:
        yield address


def _interrupt(first, plan, second, interruption):
    """Run a whole transaction between the first and the second step of another."""
    paused = first.stepwise(plan)
    next(paused)
    second.run(interruption)
    for _ in paused:
        pass


def _provoke_anomalies(model, first, second):
    """Attempt read skew, write skew and a lost update, on keys that the random load does not use."""
    if model == "bank":
        _interrupt(first, [("r", account, None) for account in range(4)], second, [("transfer", (0, 1), 1)])
        return
    write = "append" if model == "list-append" else "w"
    _interrupt(first, [("r", -1, None), ("r", -2, None)], second, [(write, -1, 1), (write, -2, 1)])
    _interrupt(first, [("r", -3, None), (write, -4, 1)], second, [("r", -4, None), (write, -3, 1)])
    _interrupt(first, [("r", -5, None), (write, -5, 1)], second, [("r", -5, None), (write, -5, 2)])


def record(address, model, isolation):
    balances = dict.fromkeys(range(4), 10) if model == "bank" else {}
    create_table(address, balances)
    recorder = TransactionRecorder(model)
    for account, balance in balances.items():
        recorder.initially(account, balance)
    plans = Workload(model, CLIENTS * TRANSACTIONS_PER_CLIENT).plans(random.Random(0))
    shares = list(itertools.islice(plans, CLIENTS * TRANSACTIONS_PER_CLIENT))
    with ExitStack() as stack:
        clients = [stack.enter_context(closing(Client(address, isolation, recorder, name))) for name in range(CLIENTS)]
        _provoke_anomalies(model, *clients[:2])
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(lambda client: [client.run(plan) for plan in shares[client.name :: CLIENTS]], clients))
    history = recorder.history()
    assert sum(each.outcome == "ok" for each in history) > len(history) // 4
    return history


@pytest.mark.parametrize("model", ["list-append", "rw-register"])
class TestListsAndRegisters:
    def test_serializable_is_serializable(self, address, model):
        assert not anomalies(record(address, model, "SERIALIZABLE"), SERIALIZABLE)

    def test_repeatable_read_is_snapshot_isolation_and_not_serializable(self, address, model):
        history = record(address, model, "REPEATABLE READ")
        assert not anomalies(history, SNAPSHOT)
        assert anomalies(history, SERIALIZABLE) == {"G2-item"}

    def test_read_committed_is_read_committed_and_not_snapshot_isolation(self, address, model):
        history = record(address, model, "READ COMMITTED")
        assert not anomalies(history, COMMITTED)
        assert {"G-single", "lost-update"} <= anomalies(history, SNAPSHOT)


@pytest.mark.parametrize(
    ("isolation", "level", "expected"),
    [
        ("SERIALIZABLE", SERIALIZABLE, set()),
        ("REPEATABLE READ", SNAPSHOT, set()),
        ("READ COMMITTED", SNAPSHOT, {"wrong-total"}),
    ],
)
def test_a_bank_keeps_its_total_from_repeatable_read_up(address, isolation, level, expected):
    assert anomalies(record(address, "bank", isolation), level, overdrafts=True) == expected
