"""Records clients' transactions, for tests of any store."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from paxoskv.check.recording.recorder import BaseCall, BaseRecorder, Data, check_name, to_bytes
from paxoskv.check.transactions.history import Step, Transaction, TransactionHistory
from paxoskv.check.transactions.validation import check_step

Scalar = int | Data
"""Bytes stand for the text that they encode in UTF-8."""


class TransactionCall(BaseCall[Transaction]):
    """A transaction in progress, as returned by `TransactionRecorder.transaction()`.

    Use it in `with` or `async with`. Inside the block, record the steps in order and then the outcome. If the block
    ends without `committed()` or `failed()`, the transaction is unanswered and may have committed.

    Record each write before sending it. Otherwise an exception could leave a write that took effect unrecorded.

    Every method raises `RuntimeError` outside the block, or once the transaction has an outcome. Those that record a
    step raise `TypeError` for a key or value that is not an integer, text or bytes.
    """

    def __init__(self, recorder: BaseRecorder[Transaction], transaction: Transaction, model: str) -> None:
        super().__init__(recorder, transaction)
        self._model = model

    def read(self, key: Scalar, result: Scalar | Sequence[Scalar] | None) -> None:
        """Record what a read returned.

        Args:
            key: The key or account that was read.
            result: The whole list, the value or the balance, depending on the model. None if the key was absent.

        Raises:
            ValueError: A key of this model cannot hold such a result.
        """
        self._add(("r", _to_value(key), _to_value(result)))

    def append(self, key: Scalar, element: Scalar) -> None:
        """Record an append to a list.

        Args:
            key: The list's key.
            element: An element that is appended to this key only once. Only a failed attempt may share it.

        Raises:
            ValueError: The model is not "list-append".
        """
        self._add(("append", _to_value(key), _to_value(element)))

    def write(self, key: Scalar, value: Scalar) -> None:
        """Record a write to a register.

        Args:
            key: The register's key.
            value: A value that is written to this key only once. Only a failed attempt may share it.

        Raises:
            ValueError: The model is not "rw-register".
        """
        self._add(("w", _to_value(key), _to_value(value)))

    def transfer(self, source: Scalar, target: Scalar, amount: int) -> None:
        """Record a transfer between two accounts. Do not record the reads that the transfer makes.

        Args:
            source: The account that pays.
            target: The account that receives.
            amount: The amount. If the transaction commits, it must have moved all of it.

        Raises:
            ValueError: The model is not "bank", or `amount` is not an integer.
        """
        self._add(("transfer", (_to_value(source), _to_value(target)), amount))

    def committed(self) -> None:
        """Record that the store confirmed the commit, and that the transaction finished now."""
        self._complete("ok")

    def failed(self) -> None:
        """Record that the transaction definitely had no effect and never will, as after a serialization error."""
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
    """Records the transactions that clients run on a database.

    The threads and tasks of one process can share a recorder. Keys and values are integers or text, and `1` differs
    from `"1"`. Bytes stand for the text that they encode, and raise `ValueError` unless they are UTF-8.

    Args:
        model: The workload: "list-append", "rw-register" or "bank".
        clock: Returns the time in seconds. It must never go back.

    Raises:
        ValueError: `model` is none of the three.
    """

    def __init__(self, model: str, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(clock)
        self._model = TransactionHistory(model).model
        self._initial: dict[Any, Any] = {}

    def transaction(self, *, client: int | str) -> TransactionCall:
        """Record the start of a transaction, now. Record each retry as a new transaction.

        Args:
            client: The name or number of the caller.

        Returns:
            A context manager. Run the real transaction inside its block, and record the steps and the outcome on it.

        Raises:
            TypeError: `client` is neither an integer nor text.
        """
        check_name(client, "client")
        transaction = self._begin(lambda number, now: Transaction(number, client, now, None, "unknown", ()))
        return TransactionCall(self, transaction, self._model)

    def initially(self, key: Scalar, value: Scalar | Sequence[Scalar]) -> None:
        """Declare a key's state before the first transaction.

        Args:
            key: The key or account.
            value: Its list, value or balance, depending on the model.

        Raises:
            ValueError: A key of this model cannot hold such a value.
            TypeError: The key or a value is not an integer, text or bytes.
        """
        name, state = _to_value(key), _to_value(value)
        check_step(self._model, ("r", name, state))
        with self._lock:
            self._initial[name] = state

    def history(self) -> TransactionHistory:
        """Take a copy of what has been recorded so far. Recording can continue afterwards.

        Returns:
            The history, in which transactions whose block has not ended count as unanswered.
        """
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
