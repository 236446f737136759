"""The recorder of transactions, and the fixtures around it."""

import asyncio
import contextlib

import pytest

from paxoskv.check import HistoryWarning, NotConsistent, TransactionRecorder, check_transactions, read_transactions
from paxoskv.check import assert_consistent as assert_without_pytest


def write_skew(history):
    with history.transaction(client=1) as first, history.transaction(client="b") as second:
        for txn, source, target in ((first, "x", b"y"), (second, "y", "x")):
            txn.read(source, [])
            txn.append(target, 1)
            txn.committed()
    return history


def test_the_fixture_passes_one_level_and_fails_a_stronger_one(transaction_history, assert_consistent, tmp_path):
    history = write_skew(transaction_history("list-append"))
    with pytest.warns(HistoryWarning, match="no read shows"):
        assert assert_consistent(history, consistency="snapshot-isolation").confirmed
    with pytest.raises(pytest.fail.Exception, match="NOT strictly serializable: G2-item") as failure:
        assert_consistent(history)
    assert f"report: {tmp_path / 'history.html'}" in str(failure.value)
    with open(tmp_path / "history.jsonl", "rb") as file:
        assert read_transactions(file).transactions == history.history().transactions


def test_an_unwritable_report_does_not_hide_the_anomaly(tmp_path):
    with pytest.raises(NotConsistent, match=r"(?s)G2-item.*there is no report"):
        assert_without_pytest(write_skew(TransactionRecorder("list-append")), tmp_path / "missing")


def test_a_history_without_a_commit_proves_nothing():
    with pytest.raises(ValueError, match="proves nothing"):
        assert_without_pytest(TransactionRecorder("bank"))


async def test_a_running_or_cancelled_transaction_is_unanswered_and_keeps_its_writes():
    history = TransactionRecorder("rw-register")

    async def write():
        async with history.transaction(client=1) as txn:
            txn.write("x", 1)
            await asyncio.Event().wait()

    task = asyncio.create_task(write())
    await asyncio.sleep(0)
    with history.transaction(client=2) as txn:
        txn.read("x", 1)
        txn.committed()
    assert check_transactions(history.history()).confirmed
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    cancelled, _ = history.history()
    assert (cancelled.outcome, cancelled.steps) == ("unknown", (("w", "x", 1),))


def test_a_read_is_copied():
    history, elements = TransactionRecorder("list-append"), [1]
    with history.transaction(client=1) as txn:
        txn.read("x", elements)
    elements.append(2)
    assert history.history().transactions[0].steps == (("r", "x", (1,)),)


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda txn: txn.write("x", 1), ValueError),
        (lambda txn: txn.read("x", "abc"), ValueError),
        (lambda txn: txn.append("x", None), ValueError),
        (lambda txn: txn.append("x", True), TypeError),
        (lambda txn: txn.append("x", b"\xff"), ValueError),
        (lambda txn: (txn.committed(), txn.append("x", 1)), RuntimeError),
        (lambda txn: (txn.failed(), txn.committed()), RuntimeError),
    ],
)
def test_a_mistake_is_raised_where_it_is_made(mistake, error):
    with TransactionRecorder("list-append").transaction(client=1) as txn, pytest.raises(error):
        mistake(txn)


def test_an_outcome_after_the_block_is_refused():
    with TransactionRecorder("bank").transaction(client=1) as txn:
        txn.transfer(0, 1, 5)
    with pytest.raises(RuntimeError, match="inside of its block"):
        txn.committed()


def test_the_wrong_assertion_names_the_right_one(history, assert_linearizable, assert_consistent):
    with pytest.raises(TypeError, match="assert_linearizable"):
        assert_consistent(history)
    with pytest.raises(TypeError, match="assert_consistent"):
        assert_linearizable(TransactionRecorder("bank"))
