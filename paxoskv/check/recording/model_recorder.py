"""Records calls to any object, to check them against a `Model`."""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paxoskv.check.model.model import Model, ModelHistory, ModelOperation, require_model
from paxoskv.check.recording.recorder import BaseCall, BaseRecorder, Data, check_name, to_bytes


class ModelCall(BaseCall[ModelOperation]):
    """A call in progress, as returned by `ModelRecorder.call()`.

    Use it in `with` or `async with`, and record the outcome inside the block. If the block ends without one, for
    example by an exception, the call is unanswered: it may take effect at any later time, or never.
    """

    def returned(self, result: object = None) -> None:
        """Record that the call took effect once, and that it finished now.

        Args:
            result: What it returned. Lists, sets and dicts are copied. Other objects must not change afterwards.

        Raises:
            RuntimeError: This was called outside the call's block.
        """
        self._operation = replace(self._operation, finish=self._finish_time(), outcome="ok", result=_snapshot(result))

    def failed(self) -> None:
        """Record that the call definitely had no effect and never will. `Model.step()` does not see such calls.

        Raises:
            RuntimeError: This was called outside the call's block.
        """
        self._operation = replace(self._operation, finish=self._finish_time(), outcome="failed", result=None)


class ModelRecorder(BaseRecorder[ModelOperation]):
    """Records the calls to any object, to check them against a model.

    The threads and tasks of one process can share a recorder.

    Args:
        model: An instance of the `Model` that describes the object.
        clock: Returns the time in seconds. It must never go back.

    Raises:
        TypeError: `model` is not an instance of `Model`, for example because it is the class itself.
    """

    def __init__(self, model: Model[Any], clock: Callable[[], float] = time.monotonic) -> None:
        require_model(model)
        super().__init__(clock)
        self._model = model

    def call(self, *, client: int | str, kind: str, argument: object = None, key: Data = b"") -> ModelCall:
        """Record the start of a call, now.

        Args:
            client: The name or number of the caller.
            kind: The operation's name, which the model interprets.
            argument: Its argument. Lists, sets and dicts are copied. Other objects must not change afterwards.
            key: The object that is called. Each key is a separate instance of the model.

        Returns:
            A context manager. Make the real call inside its block, and record the outcome on it.

        Raises:
            TypeError: `client`, `kind` or `key` has the wrong type.
        """
        check_name(client, "client")
        if not isinstance(kind, str):
            raise TypeError(f"kind must be a string, not {kind!r}")
        name, copied = to_bytes(key, "key"), _snapshot(argument)
        operation = self._begin(
            lambda number, now: ModelOperation(number, client, kind, now, None, "unknown", copied, key=name)
        )
        return ModelCall(self, operation)

    def history(self) -> ModelHistory:
        """Take a copy of what has been recorded so far. Recording can continue afterwards.

        Returns:
            The history, in which calls whose block has not ended count as unanswered.

        Raises:
            ValueError: `Model.validate()` rejects one of the calls.
            ModelError: The model raised another exception.
        """
        with self._lock:
            return ModelHistory(self._model, self._operations, self._faults)


def _snapshot(value: Any) -> Any:
    """Copy built-in containers. `deepcopy` would also copy objects that compare by identity, and make them unequal."""
    kind = type(value)
    if kind in (list, tuple):
        return kind(map(_snapshot, value[:]))
    if kind is dict:
        return {key: _snapshot(item) for key, item in value.copy().items()}
    return value.copy() if kind in (set, bytearray) else value
