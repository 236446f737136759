"""Records clients' transactions, for tests of any store."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from paxoskv.check.recorder import BaseCall, BaseRecorder, Data, check_name, to_bytes
from paxoskv.check.transactions.history import Step, Transaction, TransactionHistory
from paxoskv.check.transactions.validation import check_step

Scalar = int | Data
"""Bytes stand for the text that they encode in UTF-8."""


class TransactionCall(BaseCall[Transaction]):
    """A transaction in progress. If its block ends without `committed` or `failed`, it counts as unanswered.

    Record each write before sending it. Otherwise an exception could leave a write that took effect unrecorded.
    """

    def __init__(self, recorder: BaseRecorder[Transaction], transaction: Transaction, model: str) -> None:
        super().__init__(recorder, transaction)
        self._model = model

    def read(self, key: Scalar, result: Scalar | Sequence[Scalar] | None) -> None:
        """Record what a read returned: a list, a value or a balance, or None if the key was absent."""
        self._add(("r", _to_value(key), _to_value(result)))

    def append(self, key: Scalar, element: Scalar) -> None:
        """Record an append of an element that no other transaction appends to this key."""
        self._add(("append", _to_value(key), _to_value(element)))

    def write(self, key: Scalar, value: Scalar) -> None:
        """Record a write of a value that no other transaction writes to this key."""
        self._add(("w", _to_value(key), _to_value(value)))

    def transfer(self, source: Scalar, target: Scalar, amount: int) -> None:
        """Record a transfer between two accounts."""
        self._add(("transfer", (_to_value(source), _to_value(target)), amount))

    def committed(self) -> None:
        """Record that the store confirmed the commit."""
        self._complete("ok")

    def failed(self) -> None:
        """Record that the transaction definitely had no effect and never will."""
        self._complete("failed")

    def _add(self, step: Step) -> None:
        check_step(self._model, step)
        self._require_running()
        self._operation = replace(self._operation, steps=(*self._operation.steps, step))
        # A history that is taken now must have this write, because another transaction may already have read it.
        self._recorder._update(self._operation)

    def _complete(self, outcome: str) -> None:
        self._require_running()
        self._operation = replace(self._operation, finish=self._finish_time(), outcome=outcome)

    def _require_running(self) -> None:
        if not self._inside:
            raise RuntimeError("record a transaction inside of its block: with history.transaction(...) as txn")
        if self._operation.outcome != "unknown":
            raise RuntimeError("the transaction already has an outcome; record that last, and a retry as a new one")


class TransactionRecorder(BaseRecorder[Transaction]):
    """Records a "list-append", "rw-register" or "bank" workload. Safe for the threads and tasks of one process."""

    def __init__(self, model: str, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(clock)
        self._model = TransactionHistory(model).model
        self._initial: dict[Any, Any] = {}

    def transaction(self, *, client: int | str) -> TransactionCall:
        """Start a transaction now. Use the result in `with` or `async with`."""
        check_name(client, "client")
        transaction = self._begin(lambda number, now: Transaction(number, client, now, None, "unknown", ()))
        return TransactionCall(self, transaction, self._model)

    def initially(self, key: Scalar, value: Scalar | Sequence[Scalar]) -> None:
        """Declare a key's list, value or balance before the first transaction."""
        name, state = _to_value(key), _to_value(value)
        check_step(self._model, ("r", name, state))
        with self._lock:
            self._initial[name] = state

    def history(self) -> TransactionHistory:
        """The transactions so far. Those in progress count as unanswered."""
        with self._lock:
            return TransactionHistory(self._model, self._operations, self._faults, initial=self._initial)


def _to_value(value: object) -> Any:
    if value is None or type(value) is int:
        return value
    if isinstance(value, list | tuple):
        return tuple(map(_to_value, value))
    if not isinstance(value, str | bytes | bytearray | memoryview):
        raise TypeError(f"keys and values must be integers, text or bytes in UTF-8, not {value!r}")
    try:
        return to_bytes(value, "a key or value").decode()
    except UnicodeDecodeError:
        raise ValueError(f"{value!r} is not UTF-8; record it in another form, such as hex") from None
