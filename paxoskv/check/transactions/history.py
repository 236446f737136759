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
    """One attempt at a transaction. A retry is another transaction."""

    number: int
    """Identifies the transaction in its history: the line number, if it was read from a file."""
    client: int | str
    start: float
    finish: float | None
    """None if it was never answered."""
    outcome: str
    """"ok" (committed), "failed" (aborted) or "unknown". The results of reads count only if it is "ok"."""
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
        """The time by which it had taken effect, if it ever did."""
        return self.finish if self.outcome == "ok" and self.finish is not None else math.inf


class TransactionHistory:
    """The transactions of one workload. `model` is "list-append", "rw-register" or "bank"."""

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
        """The list, value or balance of each key that existed before the history."""
        self.time_unit = "s"
        """As in `History`."""
        self.has_real_time = True
        """False if the input did not say when transactions began. Strict serializability is then never confirmed."""
        self.warnings: list[str] = []
        """Possible problems with the file that the history was read from."""
        self.ignored: collections.Counter[str] = collections.Counter()
        """Entries of that file that were skipped, counted by reason."""
        self.keying: Keying | None = None
        """Set if that file's transactions are under keys of their own, as with jepsen.independent."""

    def __len__(self) -> int:
        return len(self.transactions)

    def __iter__(self) -> Iterator[Transaction]:
        return iter(self.transactions)
