"""Records clients' calls and their responses, for tests of any store."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import TracebackType
from typing import Final, Generic, Self, TypeVar

from paxoskv.check.history import (
    KIND_NUMBERS,
    OUTCOME_NUMBERS,
    OUTCOMES,
    REFUSALS,
    Answer,
    Argument,
    Fault,
    History,
    Operation,
    Value,
)
from paxoskv.check.model import ModelOperation
from paxoskv.check.transactions.history import Transaction

Data = bytes | bytearray | memoryview | str


class _Unset:
    pass


_UNSET: Final = _Unset()


Recorded = TypeVar("Recorded", bound=Operation | ModelOperation | Transaction)


class BaseRecorder(Generic[Recorded]):
    """A thread-safe log of calls and faults. Times are measured from its creation."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._origin = clock()
        self._lock = threading.Lock()
        self._operations: list[Recorded] = []
        """In order of their numbers. A call in progress is stored as unanswered."""
        self._open: set[int] = set()
        self._faults: list[Fault] = []

    def now(self) -> float:
        """Seconds since this recorder was created."""
        return self._clock() - self._origin

    @contextlib.contextmanager
    def fault(self, kind: str, node: int | str | None = None, text: str = "") -> Iterator[None]:
        """Mark an injected fault for the duration of the block. It appears in reports and does not affect verdicts."""
        if node is not None:
            check_name(node, "node")
        to_bytes(kind, "the kind of a fault")
        to_bytes(text, "the text of a fault")
        start = self.now()
        try:
            yield
        finally:
            with self._lock:
                self._faults.append(Fault(kind, start, self.now(), node, text))

    def _begin(self, create: Callable[[int, float], Recorded]) -> Recorded:
        """Log the operation that `create` builds from its number and start time."""
        with self._lock:
            operation = create(len(self._operations) + 1, self.now())
            self._operations.append(operation)
            self._open.add(operation.number)
        return operation

    def _update(self, operation: Recorded) -> None:
        with self._lock:
            self._operations[operation.number - 1] = operation

    def _end(self, operation: Recorded) -> None:
        with self._lock:
            if operation.number not in self._open:
                raise RuntimeError("a call's with block was exited twice")
            self._open.remove(operation.number)
            self._operations[operation.number - 1] = operation


class BaseCall(Generic[Recorded]):
    """The `with` or `async with` block around one call. Leaving it logs the outcome."""

    def __init__(self, recorder: BaseRecorder[Recorded], operation: Recorded) -> None:
        self._recorder = recorder
        self._operation = operation
        self._inside = False

    def __enter__(self) -> Self:
        self._inside = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._inside = False
        self._recorder._end(self._operation)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, traceback)

    def _finish_time(self) -> float:
        if not self._inside:
            # The outcome would be lost, and an unanswered call hides violations.
            raise RuntimeError("a call's outcome must be recorded inside of its block: with history.call(...) as call")
        return self._recorder.now()


class Call(BaseCall[Operation]):
    """A key-value call in progress. Record its outcome with one of the methods.

    If the block ends without an outcome, for example by an exception, the call may or may not have taken effect.
    """

    def returned(self, result: Data | int | bool | None = None, *, version: int | None = None) -> None:
        """Record a successful response.

        `result` is the value for get (None if absent) and the previous value for swap. It is optional for delete
        (whether the key existed), incr (the new number) and append (the new length). `version` is the key's version
        afterwards, if the store has versions that increase with every change; 0 means absent.
        """
        kind = self._operation.kind
        answer: Answer = None
        if kind in ("get", "swap"):
            answer = _value(result, f"what {kind} returns")
        elif kind == "delete" and not (result is None or isinstance(result, bool)):
            raise TypeError(f"delete returns whether the key existed, not {result!r}")
        elif kind in ("incr", "append") and (isinstance(result, bool) or not isinstance(result, int | None)):
            raise TypeError(f"{kind} returns a number, not {result!r}")
        elif isinstance(result, int) and kind not in ("put", "cas"):
            answer = result
        self._complete("ok", answer, version)

    def refused(self, found: Data | None, *, version: int | None = None, because: str = "condition-failed") -> None:
        """Record that the store left the key unchanged and reported the value that it `found`.

        `because` is "condition-failed", "not-an-integer", "integer-overflow" or "value-too-large". Use `failed` if the
        store does not report the value.
        """
        refused = REFUSALS.get(OUTCOME_NUMBERS.get(because, -1))
        if refused is None:
            raise ValueError(f"{because!r} is not a valid refusal reason")
        kind = self._operation.kind
        if KIND_NUMBERS[kind] not in refused:
            others = [OUTCOMES[outcome] for outcome, kinds in REFUSALS.items() if KIND_NUMBERS[kind] in kinds]
            instead = f"it is because={' or '.join(map(repr, others))}; or " if others else ""
            raise ValueError(
                f"{kind} is not refused because of {because}: {instead}call.failed() says that it did not happen"
            )
        if because == "condition-failed" and kind != "cas" and self._operation.condition is None:
            raise ValueError(f"{kind} was called without if_version, so it has no condition that could fail")
        self._complete(because, _value(found, "what was found"), version)

    def failed(self) -> None:
        """Record that the call definitely had no effect and never will."""
        self._complete("failed", None, None)

    def _complete(self, outcome: str, result: Answer, version: int | None) -> None:
        finish, version = self._finish_time(), _version(version, "version")
        self._operation = replace(self._operation, finish=finish, outcome=outcome, result=result, version=version)


class Recorder(BaseRecorder[Operation]):
    """Records a key-value history. Safe for the threads and tasks of one process; a call costs a few microseconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(clock)
        self._initial: dict[bytes, tuple[Value, int | None]] = {}

    def call(
        self,
        *,
        client: int | str,
        kind: str,
        key: Data = b"",
        value: Data | None = None,
        expected: "Data | _Unset | None" = _UNSET,
        by: int | None = None,
        if_version: int | None = None,
    ) -> Call:
        """Start a call now. A client may have several calls in progress.

        `kind` is get, put, delete, cas, incr, append or swap. `value` is the data for put, cas, swap and append.
        `expected` is the value that cas requires (None: absent). `by` is the amount for incr, 1 by default.
        `if_version` is the version that put or delete requires (0: absent).
        """
        if kind not in KIND_NUMBERS:
            raise ValueError(f"kind is {kind!r}; it must be one of {', '.join(KIND_NUMBERS)}")
        argument: Argument = None
        condition: Argument
        if kind in ("put", "cas", "swap", "append"):
            if value is None:
                raise ValueError(f"{kind} needs a value")
            argument = to_bytes(value, "value")
        elif kind == "incr":
            argument = 1 if by is None else by
            if isinstance(argument, bool) or not isinstance(argument, int):
                raise TypeError(f"by must be an integer, not {by!r}")
        if (value is not None) != (kind in ("put", "cas", "swap", "append")):
            raise ValueError(f"{kind} takes no value")
        if (by is not None) and kind != "incr":
            raise ValueError(f"{kind} takes no number to add")
        if isinstance(expected, _Unset) == (kind == "cas"):
            raise ValueError("expected is required for cas and not allowed for other kinds")
        if if_version is not None and kind not in ("put", "delete"):
            raise ValueError(f"{kind} takes no version")
        if isinstance(expected, _Unset):
            condition = _version(if_version, "if_version")
        else:
            condition = _value(expected, "expected")
        key_bytes = to_bytes(key, "key")
        check_name(client, "client")
        operation = self._begin(
            lambda number, now: Operation(number, client, kind, key_bytes, now, None, "unknown", argument, condition)
        )
        return Call(self, operation)

    def initially(self, key: Data, value: Data | None, version: int | None = None) -> None:
        """Declare a key's value before the first call. Keys are absent by default."""
        initial = _value(value, "value")
        if initial is not None and version == 0:
            raise ValueError("version must not be 0 for an existing key; omit it if the store has no versions")
        self._initial[to_bytes(key, "key")] = initial, _version(version, "version")

    def history(self) -> History:
        """The calls so far. Those in progress count as unanswered."""
        with self._lock:
            history = History(self._operations, self._faults)
            history.initial.update(self._initial)
        return history


# Arguments are validated when recorded, so that the traceback points at the mistake.


def to_bytes(data: object, what: str) -> bytes:
    """An immutable copy of text or a buffer. `what` names it in errors."""
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError:
            raise ValueError(f"{what} is {data!r}, which cannot be encoded as UTF-8; give bytes") from None
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"{what} must be bytes or text, not {data!r}")


def _value(data: object, what: str) -> Value:
    if isinstance(data, str | bytes | bytearray | memoryview):
        return to_bytes(data, what)
    if data is not None:
        raise TypeError(f"{what} must be bytes, text or None, not {data!r}")
    return None


def _version(version: object, what: str) -> int | None:
    if version is not None and (isinstance(version, bool) or not isinstance(version, int)):
        raise TypeError(f"{what} must be an integer, not {version!r}")
    if version is not None and version < 0:
        raise ValueError(f"{what} must not be negative, but is {version}")
    return version


def check_name(name: object, what: str) -> None:
    """Raise unless `name` is an integer or valid text."""
    if isinstance(name, str):
        to_bytes(name, what)
    elif isinstance(name, bool) or not isinstance(name, int):
        raise TypeError(f"{what} must be a number or a text, not {name!r}")
