"""User-defined sequential specifications, and the histories that are checked against them."""

import abc
import collections
import contextlib
import reprlib
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Generic, TypeVar

from paxoskv.check.history import Fault

State = TypeVar("State", bound=Hashable)

_OUTCOMES: Final = ("ok", "failed", "unknown")
_SHORT: Final = reprlib.Repr()
_SHORT.maxtuple = _SHORT.maxlist = _SHORT.maxset = _SHORT.maxfrozenset = _SHORT.maxdict = 20
_SHORT.maxstring = _SHORT.maxother = 120


def abbreviate(value: object) -> str:
    """`repr(value)`, with long strings and collections shortened."""
    return _SHORT.repr(set(value) if isinstance(value, frozenset) else value)


class ModelError(Exception):
    """A model could not be loaded, raised an exception or broke its contract. There is no verdict."""


@dataclass(frozen=True, slots=True)
class ModelOperation:
    """One call by one client. The model gives `kind`, `argument` and `result` their meaning."""

    number: int
    """Identifies the operation in its history: the line number, if it was read from a file."""
    client: int | str
    kind: str
    start: float
    finish: float | None
    """None if the call was never answered."""
    outcome: str
    """"ok", "failed" (it had no effect) or "unknown" (it may take effect at any time after `start`, or never)."""
    argument: Any = None
    result: Any = None
    key: bytes = b""
    """Each key is a separate instance of the model."""

    def __post_init__(self) -> None:
        if self.outcome not in _OUTCOMES:
            raise ValueError(f"outcome is {self.outcome!r}; it must be one of {', '.join(_OUTCOMES)}")
        if self.answered and self.finish is None:
            raise ValueError('an operation with outcome "ok" needs a finish time')
        # Written so that NaN is rejected too.
        if not self.start <= (self.start if self.finish is None else self.finish):
            raise ValueError(f"start {self.start} and finish {self.finish} do not form a time interval")

    @property
    def answered(self) -> bool:
        """Whether the call succeeded, so that `result` is meaningful."""
        return self.outcome == "ok"

    def may_return(self, value: object) -> bool:
        """Whether the call returned `value`, or was never answered and so could have returned anything."""
        return not self.answered or bool(self.result == value)


class Model(abc.ABC, Generic[State]):
    """How an object behaves when its operations run one at a time.

    States must be immutable and hashable, and equal states must behave the same. Only `initial` and `step` are
    required.
    """

    anonymous: ClassVar[bool] = False
    """Set this if `step` ignores an operation's client, number and times. Unanswered calls with equal kind and argument
    are then interchangeable, which makes the search much smaller."""

    @abc.abstractmethod
    def initial(self) -> State:
        """The state before the first operation."""

    @abc.abstractmethod
    def step(self, state: State, operation: ModelOperation) -> list[State] | Iterator[State]:
        """Yield, or return a list of, every state that `operation` can lead to: none if it is impossible in `state`.

        Compare results with `operation.may_return`, because an unanswered call has none. The checker itself considers
        that an unanswered call never ran, and does not pass failed calls to this method.
        """

    def validate(self, operation: ModelOperation) -> None:
        """Raise ValueError if the model has no such operation. That is an input error, not a violation."""

    def partition(self, operation: ModelOperation) -> Hashable:
        """The independent part of the object that `operation` uses. Each part is checked alone, from `initial()`."""
        return None

    def is_read_only(self, operation: ModelOperation) -> bool:
        """Whether `operation` never changes any state. The search does not branch on such operations."""
        return False

    def describe_operation(self, operation: ModelOperation) -> str:
        """The call and its result, for messages and reports."""
        call = f"{operation.kind}({'' if operation.argument is None else abbreviate(operation.argument)})"
        return f"{call} -> {abbreviate(operation.result)}" if operation.answered else call

    def describe_state(self, state: State) -> str:
        """The state, for messages and reports."""
        return abbreviate(state)


@contextlib.contextmanager
def model_errors(model: Model[Any], method: str, *expected: type[Exception]) -> Iterator[None]:
    """Turn any but the `expected` exceptions from a model's method into a ModelError."""
    try:
        yield
    except Exception as error:
        if isinstance(error, (MemoryError, *expected)):
            raise
        raise ModelError(f"{type(model).__name__}.{method} failed: {error!r}") from error


def require_model(model: object) -> None:
    """Raise TypeError unless `model` is a Model instance."""
    if not isinstance(model, Model):
        raise TypeError(f"expected an instance of a paxoskv.check.Model subclass, not {model!r}")


class ModelHistory:
    """Operations to check against a model, grouped by key and partition. Results call each group a key."""

    def __init__(
        self, model: Model[Any], operations: Iterable[ModelOperation] = (), faults: Iterable[Fault] = ()
    ) -> None:
        require_model(model)
        self.model = model
        self.faults = list(faults)
        self.time_unit = "s"
        """As in `History`."""
        self.warnings: list[str] = []
        """Possible problems with the file that the history was read from."""
        self.ignored: collections.Counter[str] = collections.Counter()
        """Entries of that file that were skipped, counted by reason."""
        self._by_partition: dict[tuple[bytes, Hashable], list[ModelOperation]] = {}
        self._by_name: dict[bytes, list[ModelOperation]] = {}
        self._size = 0
        for operation in operations:
            self.add(operation)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[ModelOperation]:
        for operations in self._by_name.values():
            yield from operations

    def add(self, operation: ModelOperation) -> None:
        """Add an operation, in any time order. Raises ValueError if the model has no such operation."""
        with model_errors(self.model, "validate", ValueError):
            self.model.validate(operation)
        with model_errors(self.model, "partition"):
            partition = self.model.partition(operation)
            group = self._by_partition.setdefault((operation.key, partition), [])
        if not group:
            self._by_name[self._new_name(operation.key, partition)] = group
        group.append(operation)
        self._size += 1

    def _new_name(self, key: bytes, partition: Hashable) -> bytes:
        name = key
        if partition is not None:
            name += (b"/" if key else b"") + str(partition).encode(errors="backslashreplace")
        # Different partitions, such as 1 and "1", can print the same.
        while name in self._by_name:
            name += b" #%d" % len(self._by_name)
        return name

    @property
    def keys(self) -> list[bytes]:
        """The names of the groups, in order of first appearance."""
        return list(self._by_name)

    def operations(self, key: bytes) -> list[ModelOperation]:
        """The operations of one group, in the order in which they were added."""
        return list(self._by_name[key])
