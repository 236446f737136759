"""Records calls to any object, to check them against a `Model`."""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paxoskv.check.model import Model, ModelHistory, ModelOperation, require_model
from paxoskv.check.recorder import BaseCall, BaseRecorder, Data, check_name, to_bytes


class ModelCall(BaseCall[ModelOperation]):
    """A call in progress. If its block ends without `returned` or `failed`, the call counts as unanswered."""

    def returned(self, result: object = None) -> None:
        """Record the response. Lists, sets and dicts are copied; other objects must not change afterwards."""
        self._operation = replace(self._operation, finish=self._finish_time(), outcome="ok", result=_snapshot(result))

    def failed(self) -> None:
        """Record that the call definitely had no effect and never will."""
        self._operation = replace(self._operation, finish=self._finish_time(), outcome="failed", result=None)


class ModelRecorder(BaseRecorder[ModelOperation]):
    """Records a history for `model`. Safe for the threads and tasks of one process."""

    def __init__(self, model: Model[Any], clock: Callable[[], float] = time.monotonic) -> None:
        require_model(model)
        super().__init__(clock)
        self._model = model

    def call(self, *, client: int | str, kind: str, argument: object = None, key: Data = b"") -> ModelCall:
        """Start a call now. Use the result in `with` or `async with`. Each `key` is a separate object."""
        check_name(client, "client")
        if not isinstance(kind, str):
            raise TypeError(f"kind must be a string, not {kind!r}")
        name, copied = to_bytes(key, "key"), _snapshot(argument)
        operation = self._begin(
            lambda number, now: ModelOperation(number, client, kind, now, None, "unknown", copied, key=name)
        )
        return ModelCall(self, operation)

    def history(self) -> ModelHistory:
        """The calls so far; those in progress count as unanswered. Raises ValueError if `validate` does."""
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
