"""Transactions as their clients saw them."""

import collections
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.check.history import Fault
from paxoskv.check.keying import Keying

LIST_APPEND: Final = "list-append"
RW_REGISTER: Final = "rw-register"
BANK: Final = "bank"
WRITE_BY_MODEL: Final = {LIST_APPEND: "append", RW_REGISTER: "w", BANK: "transfer"}
"""The step with which each model changes its data. All read with "r"."""
TRANSACTION_MODELS: Final = tuple(WRITE_BY_MODEL)

_OUTCOMES: Final = ("ok", "failed", "unknown")


@dataclass(frozen=True, slots=True)
class Literal:
    """A key or value in a Jepsen history that is neither an integer nor a string, such as :a or 1.0."""

    text: str


Atom = int | str | Literal
Step = tuple[str, Any, Any]
"""One of:

    ("append", key, element)
    ("w", key, value)
    ("transfer", (source, target), amount)
    ("r", key, result)       a tuple of elements, a value or a balance; None if the key was absent
"""


@dataclass(frozen=True, slots=True)
class Transaction:
    """One attempt at a transaction. A retry is another transaction.

    Each step is one of these tuples, in which keys, elements and values are integers or strings:

    - `("append", key, element)` in the list-append model.
    - `("w", key, value)` in the rw-register model.
    - `("transfer", (source, target), amount)` in the bank model.
    - `("r", key, result)` in any model. The result is a tuple, a value or a balance, or None for an absent key.

    Attributes:
        number: Identifies the transaction in its history: the line number, if it was read from a file.
        client: The name or number of the caller.
        start: The time at which it began. All clients must share one clock.
        finish: The time of the response, or None if it was never answered.
        outcome: "ok" (committed), "failed" (aborted) or "unknown". The results of reads count only if it is "ok".
        steps: Its reads and writes, in order.

    Raises:
        ValueError: `outcome` is none of the three, it is "ok" without a `finish`, or `finish` is before `start`.
    """

    number: int
    client: int | str
    start: float
    finish: float | None
    outcome: str
    steps: tuple[Step, ...]

    def __post_init__(self) -> None:
        if self.outcome not in _OUTCOMES:
            raise ValueError(f"outcome is {self.outcome!r}; it must be one of {', '.join(_OUTCOMES)}")
        if self.outcome == "ok" and self.finish is None:
            raise ValueError('a transaction with outcome "ok" needs a finish time')
        # Written so that NaN is rejected too.
        if not self.start <= (self.start if self.finish is None else self.finish):
            raise ValueError(f"start {self.start} and finish {self.finish} do not form a time interval")

    @property
    def deadline(self) -> float:
        """The time by which it had taken effect: `finish` if it is known to have committed, and else infinity."""
        return self.finish if self.outcome == "ok" and self.finish is not None else math.inf


class TransactionHistory:
    """The transactions of one workload, with the keys' initial states and the injected faults.

    `len(history)` is the number of transactions, and iterating over a history yields each `Transaction`.

    Args:
        model: The workload: "list-append", "rw-register" or "bank".
        transactions: The transactions, each with a different number.
        faults: The faults to show in reports.
        initial: The state of each key that existed before the history: a tuple of elements, a value or a balance.

    Attributes:
        model: The workload.
        transactions: The list of transactions.
        faults: The injected faults.
        initial: The initial state of each key that has one.
        time_unit: The unit of the transactions' times, as in `History`.
        has_real_time: False if the input did not say when transactions began. A level that respects real time is
            then never confirmed.
        warnings: Possible problems with the file that the history was read from.
        ignored: The number of that file's entries that were skipped, by reason.
        keying: Set if that file's transactions are under keys of their own, as with `jepsen.independent`.

    Raises:
        ValueError: `model` is none of the three.
    """

    def __init__(
        self,
        model: str,
        transactions: Iterable[Transaction] = (),
        faults: Iterable[Fault] = (),
        *,
        initial: Mapping[Any, Any] | None = None,
    ) -> None:
        if model not in WRITE_BY_MODEL:
            raise ValueError(f"model is {model!r}; it must be one of {', '.join(TRANSACTION_MODELS)}")
        self.model = model
        self.transactions = list(transactions)
        self.faults = list(faults)
        self.initial = dict(initial or {})
        self.time_unit = "s"
        self.has_real_time = True
        self.warnings: list[str] = []
        self.ignored: collections.Counter[str] = collections.Counter()
        self.keying: Keying | None = None

    def __len__(self) -> int:
        return len(self.transactions)

    def __iter__(self) -> Iterator[Transaction]:
        return iter(self.transactions)
