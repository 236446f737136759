"""User-defined sequential specifications, and the histories that are checked against them."""

import abc
import collections
import contextlib
import enum
import inspect
import os
import traceback
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Generic, TypeVar, cast

from paxoskv.check.history import Fault
from paxoskv.check.keying import Keying
from paxoskv.check.notation import PYTHON, Notation
from paxoskv.check.notation import abbreviate as abbreviate
from paxoskv.check.tagging import tag_types
from paxoskv.check.values import NESTED, FrozenMap, freeze, matches

State = TypeVar("State", bound=Hashable)

MODEL_FAILURES: Final = (Exception, SystemExit)
"""What to catch around a model's code. A model that exits with code 0 must not look like a pass."""
_OUTCOMES: Final = ("ok", "failed", "unknown")
_UNHASHABLE: Final = (
    "States must be hashable: use a tuple for a list, a frozenset for a set, a paxoskv.check.FrozenMap for a dict, and "
    "frozen=True for a dataclass"
)
_COLLECTION_NAMES: Final[dict[type, str]] = {tuple: "a vector", frozenset: "a set or a map", FrozenMap: "a map"}


class _Unset(enum.Enum):
    UNSET = enum.auto()


UNSET: Final = _Unset.UNSET
"""No initial state was given. None cannot mean that, because it is a valid state."""


class ModelError(Exception):
    """A model could not be loaded, raised an exception or broke its contract. There is no verdict."""


class StateError(Exception):
    """A model broke the contract for states. The message gives the remedy."""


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
    lines: tuple[int, ...] = field(default=(), compare=False, repr=False)
    """If it was read from a file, the line of its invocation and, unless it is unanswered, that of its completion."""
    notation: Notation = field(default=PYTHON, compare=False, repr=False)
    """How messages and reports print its values."""
    written: tuple[Any, Any] | None = field(default=None, compare=False, repr=False)
    """The argument and the result as the input wrote them, if `notation` is not enough to tell."""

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
        """Whether the call returned `value`, or was never answered and so could have returned anything.

        At any depth, a dict matches a map, a list or a tuple matches a vector, and a set matches a set.
        """
        result = self.result
        if self.outcome != "ok" or result == value:
            return True
        return isinstance(result, NESTED) and matches(result, value)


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

    def parse_initial(self, value: Any) -> State:
        """The state that `--initial VALUE` stands for. Raise ValueError if there is none.

        By default the value is the state. If `initial()` is a collection, the value must be of the same kind.
        """
        own = self.initial()
        hash(own)
        if (
            own is None
            or isinstance(own, int | float | str)
            or (type(own) in _COLLECTION_NAMES and isinstance(value, type(own)))
        ):
            return cast(State, value)
        name = type(self).__name__
        if expected := _COLLECTION_NAMES.get(type(own)):
            raise ValueError(
                f"the state of {name} is {expected}, such as {abbreviate(own)}; "
                f"to accept other forms, define {name}.parse_initial(value)"
            )
        raise ValueError(
            f"the state of {name} is a {type(own).__name__}; define {name}.parse_initial(value) to build one"
        )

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


class BuiltInModel(Model[State]):
    """A model that keeps values of different types apart, and whose constructor takes what `--initial` does."""

    anonymous = True
    _default_state: State
    __start: State | _Unset = UNSET

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Takes the keyword argument `initial`. Other arguments, and that one if it has it, go to a mixin."""
        inherited = super().__init__
        is_own = "initial" in kwargs and "initial" not in inspect.signature(inherited).parameters
        initial = kwargs.pop("initial") if is_own else None
        inherited(*args, **kwargs)
        if initial is not None:
            self.__start = self.parse_initial(freeze(initial))

    def initial(self) -> State:
        return self._default_state if isinstance(self.__start, _Unset) else self.__start


def describe_error(error: BaseException) -> str:
    """An exception from a model's code, with its location and, if there is a known one, the remedy."""
    if isinstance(error, StateError):
        return str(error)
    if isinstance(error, TypeError) and "unhashable type" in str(error):
        return f"{error}{locate_error(error)}. {_UNHASHABLE}"
    return f"{error!r}{locate_error(error)}"


def locate_error(error: BaseException) -> str:
    """The innermost line outside this package that `error` passed through, in parentheses. Empty if there is none."""
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        file, module = frame.f_code.co_filename, frame.f_globals.get("__name__", "")
        if not file.startswith(("<", os.path.dirname(__file__))) and module not in ("importlib", "contextlib"):
            return f" ({os.path.basename(file)}, line {line})"
    return ""


@contextlib.contextmanager
def model_errors(model: Model[Any], method: str, *expected: type[Exception]) -> Iterator[None]:
    """Raise an exception from a model's method as a ModelError, unless it is one of the `expected`."""
    try:
        yield
    except MODEL_FAILURES as error:
        if isinstance(error, (MemoryError, *expected)):
            raise
        raise ModelError(f"{type(model).__name__}.{method} failed: {describe_error(error)}") from error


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
        self.initial: Hashable = UNSET
        """The state in which every group starts, if `set_initial` has replaced the model's own."""
        self.time_unit = "s"
        """As in `History`."""
        self.notation = PYTHON
        """How the input wrote its values."""
        self.warnings: list[str] = []
        """Possible problems with the file that the history was read from."""
        self.ignored: collections.Counter[str] = collections.Counter()
        """Entries of that file that were skipped, counted by reason."""
        self.keying: Keying | None = None
        """As in `History`."""
        self._by_partition: dict[tuple[bytes, Hashable], list[ModelOperation]] = {}
        self._by_name: dict[bytes, list[ModelOperation]] = {}
        self._size = 0
        self._is_strict = isinstance(model, BuiltInModel)
        for operation in operations:
            self.add(operation)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[ModelOperation]:
        for operations in self._by_name.values():
            yield from operations

    def set_initial(self, value: Any) -> None:
        """Start every group from `model.parse_initial(value)`. Raises ValueError if the model rejects the value."""
        with model_errors(self.model, "parse_initial", ValueError):
            state = self.model.parse_initial(freeze(value))
            hash(state)
        self.initial = state

    def add(self, operation: ModelOperation) -> None:
        """Add an operation, in any time order. Raises ValueError if the model has no such operation."""
        with model_errors(self.model, "validate", ValueError):
            self.model.validate(operation)
        with model_errors(self.model, "partition"):
            partition = self.model.partition(operation)
            # A user's model compares values as Python does, and its partitions must agree with its `step`.
            identity = tag_types(partition) if self._is_strict else partition
            group = self._by_partition.setdefault((operation.key, identity), [])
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
