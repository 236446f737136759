"""User-defined sequential specifications, and the histories that are checked against them."""

import abc
import collections
import contextlib
import enum
import inspect
import os
import traceback
from annotationlib import Format
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, cast

from paxoskv.check.history import Fault
from paxoskv.check.keying import Keying
from paxoskv.check.model.notation import PYTHON, Notation
from paxoskv.check.model.notation import abbreviate as abbreviate
from paxoskv.check.model.tagging import tag_types
from paxoskv.check.model.values import NESTED, FrozenMap, freeze, matches

MODEL_FAILURES: Final = (Exception, SystemExit)
"""What to catch around a model's code. A model that exits with code 0 must not look like a pass."""
_CHECKER_FOLDER: Final = os.path.dirname(os.path.dirname(__file__))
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
    """A model could not be loaded, raised an exception or broke its contract, so there is no verdict.

    A model breaks its contract if, for example, a state is not hashable or `Model.step()` changes the state that it was
    given.
    """


class StateError(Exception):
    """A model broke the contract for states. The message gives the remedy."""


@dataclass(frozen=True, slots=True)
class ModelOperation:
    """One call by one client. The model gives `kind`, `argument` and `result` their meaning.

    Attributes:
        number: Identifies the operation in its history: the line number, if it was read from a file.
        client: The name or number of the caller.
        kind: The operation's name.
        start: The time of the invocation. All clients must share one clock.
        finish: The time of the response, or None if the call was never answered.
        outcome: "ok", "failed" (it had no effect) or "unknown" (it may take effect at any time after `start`, or
            never).
        argument: What the client passed.
        result: What the call returned. It is meaningful only if `answered` is true.
        key: The object that was called. Each key is a separate instance of the model.
        lines: Set by a reader: the line of the invocation and, unless it is unanswered, that of the completion.
        notation: Set by a reader: how messages and reports print the operation's values.
        written: Set by a reader: the argument and the result as the input wrote them, if `notation` is not enough to
            tell.

    Raises:
        ValueError: `outcome` is none of the three, it is "ok" without a `finish`, or `finish` is before `start`.
    """

    number: int
    client: int | str
    kind: str
    start: float
    finish: float | None
    outcome: str
    argument: Any = None
    result: Any = None
    key: bytes = b""
    lines: tuple[int, ...] = field(default=(), compare=False, repr=False)
    notation: Notation = field(default=PYTHON, compare=False, repr=False)
    written: tuple[Any, Any] | None = field(default=None, compare=False, repr=False)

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
        """Test whether the call can have returned a value. Use this in `Model.step()`, instead of comparing `result`.

        At any depth, a list equals a tuple with the same elements, a set equals a frozenset, and a dict equals a
        `FrozenMap`.

        Args:
            value: The result that the model expects.

        Returns:
            True if the call returned `value`, or was never answered and so could have returned anything.
        """
        result = self.result
        if self.outcome != "ok" or result == value:
            return True
        return isinstance(result, NESTED) and matches(result, value)


class Model[State: Hashable](abc.ABC):
    """Describes how an object behaves when its operations run one at a time.

    Subclass `Model[State]`, where `State` is the type of the object's state, and define `initial()` and `step()`. The
    other methods are optional. States must be immutable and hashable, and equal states must behave the same.

    Attributes:
        anonymous: Set this to True if `step()` ignores an operation's client, number and times. Unanswered calls with
            equal kind and argument are then interchangeable, which makes the search much smaller.
    """

    anonymous: ClassVar[bool] = False

    @abc.abstractmethod
    def initial(self) -> State:
        """Give the state in which the object starts.

        Returns:
            The state before the first operation.
        """

    @abc.abstractmethod
    def step(self, state: State, operation: ModelOperation) -> list[State] | Iterator[State]:
        """Apply one operation to a state.

        Compare results with `ModelOperation.may_return()`, because an unanswered call has none. The checker itself
        considers that an unanswered call never ran, and does not pass failed calls to this method. It may repeat a
        step, so the outcome must depend only on the arguments.

        Args:
            state: The state before the operation. Do not change it.
            operation: The call, with the result that the client saw.

        Returns:
            Every state that the operation can lead to, yielded or as a list. That is none if the operation or its
                result is impossible in `state`, and several if the object is nondeterministic.
        """

    def parse_initial(self, value: Any) -> State:
        """Convert the value of `--initial`, or of `ModelHistory.set_initial()`, to a state.

        By default the value is the state. If `initial()` returns a collection, the value must be of the same kind.
        Override this method for any other conversion, or for a state of your own class.

        Args:
            value: The value, with lists as tuples, sets as frozensets and dicts as `FrozenMap`.

        Returns:
            The state in which every key and partition starts.

        Raises:
            ValueError: The value stands for no state.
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

    def validate(self, operation: ModelOperation) -> None:  # noqa: B027
        """Reject an operation that the model does not have, so that a typo is not reported as a violation.

        This is called when an operation is added to a history. By default it accepts all operations.

        Args:
            operation: The operation, whatever its outcome.

        Raises:
            ValueError: The model has no such operation.
        """

    def partition(self, operation: ModelOperation) -> Hashable:
        """Name the independent part of the object that an operation uses.

        Each part is checked on its own, from the initial state, which is much faster than checking all together.

        Args:
            operation: The operation, whatever its outcome.

        Returns:
            Any hashable value that identifies the part. By default it is None, so there is only one.
        """
        return None

    def is_read_only(self, operation: ModelOperation) -> bool:
        """Tell whether an operation never changes any state. The search does not branch on such operations.

        Args:
            operation: The operation.

        Returns:
            True only if that holds in every state. The default is False, which is always safe.
        """
        return False

    def describe_operation(self, operation: ModelOperation) -> str:
        """Describe a call for messages and reports.

        Args:
            operation: The operation.

        Returns:
            One line of text. The default is `kind(argument) -> result`, without the result unless it succeeded.
        """
        call = f"{operation.kind}({'' if operation.argument is None else abbreviate(operation.argument)})"
        return f"{call} -> {abbreviate(operation.result)}" if operation.answered else call

    def describe_state(self, state: State) -> str:
        """Describe a state for messages and reports.

        Args:
            state: The state.

        Returns:
            One line of text. The default is the state's value, abbreviated if it is long.
        """
        return abbreviate(state)


class BuiltInModel[State: Hashable](Model[State]):
    """A model that keeps values of different types apart, and whose constructor takes what `--initial` does."""

    anonymous = True
    _default_state: State
    __start: State | _Unset = UNSET

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Takes the keyword argument `initial`. Other arguments, and that one if it has it, go to a mixin."""
        inherited = super().__init__
        # The mixin's annotations may name what only a type checker imports, so they are not evaluated.
        is_own = (
            "initial" in kwargs
            and "initial" not in inspect.signature(inherited, annotation_format=Format.STRING).parameters
        )
        initial = kwargs.pop("initial") if is_own else None
        inherited(*args, **kwargs)
        if initial is not None:
            self.__start = self.parse_initial(freeze(initial))

    def initial(self) -> State:
        return self._default_state if isinstance(self.__start, _Unset) else self.__start

    def _prepare_step(self) -> Callable[[State, ModelOperation], Iterable[State]]:
        """A function that does what `step` does, for one search. It may remember what it has learned of operations."""
        return self.step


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
        if not file.startswith(("<", _CHECKER_FOLDER)) and module not in ("importlib", "contextlib"):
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
    """Operations to check against a model, grouped by key and partition. Results call each group a key.

    `len(history)` is the number of operations, and iterating over a history yields each `ModelOperation`, group by
    group.

    Args:
        model: An instance of the `Model` that describes the object.
        operations: The first operations, in any time order.
        faults: The faults to show in reports.

    Attributes:
        model: The model.
        faults: The injected faults.
        initial: The state in which every group starts, once `set_initial()` has replaced the model's own.
        time_unit: The unit of the operations' times, as in `History`.
        notation: How the input wrote its values. Messages print them the same way.
        warnings: Possible problems with the file that the history was read from.
        ignored: The number of that file's entries that were skipped, by reason.
        keying: How the reader divided that file into keys. None if the history was not read from a file.

    Raises:
        TypeError: `model` is not an instance of `Model`.
        ValueError: `Model.validate()` rejects one of the operations.
        ModelError: The model raised another exception.
    """

    def __init__(
        self, model: Model[Any], operations: Iterable[ModelOperation] = (), faults: Iterable[Fault] = ()
    ) -> None:
        require_model(model)
        self.model = model
        self.faults = list(faults)
        self.initial: Hashable = UNSET
        self.time_unit = "s"
        self.notation = PYTHON
        self.warnings: list[str] = []
        self.ignored: collections.Counter[str] = collections.Counter()
        self.keying: Keying | None = None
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
        """Start every group from another state than the model's own initial one.

        Args:
            value: What `Model.parse_initial()` converts to that state.

        Raises:
            ValueError: The model rejects the value.
            ModelError: The model raised another exception, or returned a state that is not hashable.
        """
        with model_errors(self.model, "parse_initial", ValueError):
            state = self.model.parse_initial(freeze(value))
            hash(state)
        self.initial = state

    def add(self, operation: ModelOperation) -> None:
        """Add one operation. Operations need not be added in time order.

        Args:
            operation: The operation to add.

        Raises:
            ValueError: `Model.validate()` rejects the operation.
            ModelError: The model raised another exception, or returned a partition that is not hashable.
        """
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
        """The names of the groups, in order of first appearance: the key, the partition, or `key/partition`."""
        return list(self._by_name)

    def operations(self, key: bytes) -> list[ModelOperation]:
        """List the operations of one group.

        Args:
            key: One of `keys`.

        Returns:
            A new list, in the order in which the operations were added.

        Raises:
            KeyError: There is no such group.
        """
        return list(self._by_name[key])
