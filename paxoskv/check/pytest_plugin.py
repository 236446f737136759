"""The pytest plugin: fixtures that record a history, and that assert that it is linearizable or consistent."""

from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import pytest

if TYPE_CHECKING:
    from paxoskv.check.assertion import Checkable
    from paxoskv.check.model_recorder import ModelRecorder
    from paxoskv.check.recorder import Recorder
    from paxoskv.check.transactions.history import TransactionHistory
    from paxoskv.check.transactions.recorder import TransactionRecorder
    from paxoskv.check.transactions.result import TransactionResult


class AssertConsistent(Protocol):
    """The type of the `assert_consistent` fixture."""

    def __call__(
        self,
        history: "TransactionHistory | TransactionRecorder",
        *,
        consistency: str = ...,
        overdrafts: bool | None = ...,
        budget: int = ...,
        timeout: float | None = ...,
    ) -> "TransactionResult": ...


class AssertLinearizable(Protocol):
    """The type of the `assert_linearizable` fixture."""

    def __call__(
        self, history: "Checkable", *, budget: int = ..., timeout: float | None = ..., jobs: int = ...
    ) -> None: ...


@pytest.fixture(name="history")
def history_fixture() -> "Recorder":
    """A recorder of calls: `with history.call(client=1, kind="put", key="k", value="v") as call: ...`."""
    from paxoskv.check.recorder import Recorder

    return Recorder()


@pytest.fixture(name="model_history")
def model_history_fixture() -> "type[ModelRecorder]":
    """Creates recorders for user-defined models: `history = model_history(MyModel())`."""
    from paxoskv.check.model_recorder import ModelRecorder

    return ModelRecorder


@pytest.fixture(name="assert_linearizable")
def assert_linearizable_fixture(tmp_path: Path) -> AssertLinearizable:
    """`assert_linearizable(history)` fails with an explanation and the path of a report in the test's `tmp_path`."""
    from paxoskv.check import BUDGET, NotLinearizable, assert_linearizable

    def check(history: "Checkable", *, budget: int = BUDGET, timeout: float | None = None, jobs: int = 1) -> None:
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
def transaction_history_fixture() -> "type[TransactionRecorder]":
    """Creates recorders of transactions: `history = transaction_history("list-append")`."""
    from paxoskv.check.transactions.recorder import TransactionRecorder

    return TransactionRecorder


@pytest.fixture(name="assert_consistent")
def assert_consistent_fixture(tmp_path: Path) -> AssertConsistent:
    """`assert_consistent(history, consistency=...)` fails with the anomalies and the path of a report in `tmp_path`."""
    from paxoskv.check import NotConsistent, assert_consistent

    def check(history: "TransactionHistory | TransactionRecorder", **options: Any) -> "TransactionResult":
        __tracebackhide__ = True
        try:
            return assert_consistent(history, tmp_path, **options)
        except NotConsistent as error:
            message = str(error)
        pytest.fail(message, pytrace=False)

    return check
