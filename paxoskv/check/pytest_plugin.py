"""The pytest plugin: fixtures that record a history, and that assert that it is linearizable or consistent."""

# `inspect.signature` evaluates deferred annotations, and these name types that are imported only on first use.
from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import pytest

if TYPE_CHECKING:
    from paxoskv.check.recording.assertion import Checkable
    from paxoskv.check.recording.model_recorder import ModelRecorder
    from paxoskv.check.recording.recorder import Recorder
    from paxoskv.check.transactions.history import TransactionHistory
    from paxoskv.check.transactions.recorder import TransactionRecorder
    from paxoskv.check.transactions.result import TransactionResult


class AssertConsistent(Protocol):
    """The type of the `assert_consistent` fixture."""

    def __call__(
        self,
        history: TransactionHistory | TransactionRecorder,
        *,
        consistency: str = ...,
        overdrafts: bool | None = ...,
        budget: int = ...,
        timeout: float | None = ...,
    ) -> TransactionResult:
        """Check the transactions, and fail the test on an anomaly or without a verdict.

        Args:
            history: A history, or a recorder whose transactions so far are checked.
            consistency: The level to check, as in `check_transactions()`. The default is "strict-serializable".
            overdrafts: Whether a bank may have negative balances. By default, a read of one fails the test.
            budget: The number of states that the search for a confirming order may visit. The default is `BUDGET`.
            timeout: Seconds after which the check stops and the test fails. By default there is no limit.

        Returns:
            The result of a pass.
        """


class AssertLinearizable(Protocol):
    """The type of the `assert_linearizable` fixture."""

    def __call__(self, history: Checkable, *, budget: int = ..., timeout: float | None = ..., jobs: int = ...) -> None:
        """Check the history, and fail the test on a violation or without a verdict.

        Args:
            history: A history, or a recorder whose calls so far are checked.
            budget: The number of states that the search may visit for one key. The default is `BUDGET`.
            timeout: Seconds after which an undecided key fails the test. By default there is no limit.
            jobs: The number of processes that check keys, 1 by default.
        """


@pytest.fixture(name="history")
def history_fixture() -> Recorder:
    """A new `Recorder`, for the calls of one test to a key-value store.

    Record each call in a block: `with history.call(client=1, kind="put", key="k", value="v") as call: ...`.
    """
    from paxoskv.check.recording.recorder import Recorder

    return Recorder()


@pytest.fixture(name="model_history")
def model_history_fixture() -> type[ModelRecorder]:
    """The class `ModelRecorder`, for the calls to an object that a `Model` describes.

    Call it with an instance of the model: `history = model_history(MyModel())`.
    """
    from paxoskv.check.recording.model_recorder import ModelRecorder

    return ModelRecorder


@pytest.fixture(name="assert_linearizable")
def assert_linearizable_fixture(tmp_path: Path) -> AssertLinearizable:
    """A function that fails the test unless a history is linearizable: `assert_linearizable(history)`.

    It works like `assert_linearizable()` from `paxoskv.check`, but writes its files to the test's `tmp_path`, and fails
    the test without a traceback instead of raising `NotLinearizable`.
    """
    from paxoskv.check import BUDGET, NotLinearizable, assert_linearizable

    def check(history: Checkable, *, budget: int = BUDGET, timeout: float | None = None, jobs: int = 1) -> None:
        __tracebackhide__ = True
        message = ""
        try:
            assert_linearizable(history, tmp_path, budget, timeout=timeout, jobs=jobs)
        except NotLinearizable as error:
            message = str(error)
        # Outside the handler, or exception chaining would print the message twice.
        if message:
            pytest.fail(message, pytrace=False)

    return check


@pytest.fixture(name="transaction_history")
def transaction_history_fixture() -> type[TransactionRecorder]:
    """The class `TransactionRecorder`, for the transactions on a database.

    Call it with the name of the workload: `history = transaction_history("list-append")`.
    """
    from paxoskv.check.transactions.recorder import TransactionRecorder

    return TransactionRecorder


@pytest.fixture(name="assert_consistent")
def assert_consistent_fixture(tmp_path: Path) -> AssertConsistent:
    """A function that fails the test if transactions have an anomaly or are undecided: `assert_consistent(history)`.

    It works like `assert_consistent()` from `paxoskv.check`, but writes its files to the test's `tmp_path`, and fails
    the test without a traceback instead of raising `NotConsistent`.
    """
    from paxoskv.check import NotConsistent, assert_consistent

    def check(history: TransactionHistory | TransactionRecorder, **options: Any) -> TransactionResult:
        __tracebackhide__ = True
        try:
            return assert_consistent(history, tmp_path, **options)
        except NotConsistent as error:
            message = str(error)
        pytest.fail(message, pytrace=False)

    return check
