"""The pytest plugin: fixtures that record a history, and one that asserts that it is linearizable."""

from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import pytest

if TYPE_CHECKING:
    from paxoskv.check.assertion import Checkable
    from paxoskv.check.model_recorder import ModelRecorder
    from paxoskv.check.recorder import Recorder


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
