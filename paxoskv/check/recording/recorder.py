"""Records clients' calls and their responses, for tests of any store."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import TracebackType
from typing import Final, Self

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
from paxoskv.check.model.model import ModelOperation
from paxoskv.check.transactions.history import Transaction

Data = bytes | bytearray | memoryview | str


class _Unset:
    pass


_UNSET: Final = _Unset()


class BaseRecorder[Recorded: Operation | ModelOperation | Transaction]:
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
        """Read the recorder's clock.

        Returns:
            The seconds since this recorder was created. Recorded times are on the same scale.
        """
        return self._clock() - self._origin

    @contextlib.contextmanager
    def fault(self, kind: str, node: int | str | None = None, text: str = "") -> Iterator[None]:
        """Mark an injected fault for the duration of a `with` block.

        The fault is recorded when the block ends. It appears in reports and does not affect verdicts.

        Args:
            kind: A short name, such as "kill" or "partition".
            node: The name or number of the affected node, if there is one.
            text: A description for the report.

        Returns:
            A context manager. Inject the fault and heal it inside its block.

        Raises:
            TypeError: An argument has the wrong type.
        """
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


class BaseCall[Recorded: Operation | ModelOperation | Transaction]:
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
    """A key-value call in progress, as returned by `Recorder.call()`.

    Use it in `with` or `async with`, and record the outcome inside the block. If the block ends without one, for
    example by an exception, the call is unanswered: it may take effect at any later time, or never.
    """

    def returned(self, result: Data | int | bool | None = None, *, version: int | None = None) -> None:
        """Record that the call succeeded, and that it finished now.

        Args:
            result: For get, the value, and for swap, the previous value; None means that the key was absent. It is
                optional for delete (whether the key existed), incr (the new number) and append (the new length in
                bytes), and ignored for put and cas.
            version: The key's version afterwards, or 0 if it is absent. Give it only if the store has versions that
                increase with every change.

        Raises:
            TypeError: `result` has the wrong type for this kind of call, or `version` is not an integer.
            ValueError: `version` is negative.
            RuntimeError: This was called outside the call's block.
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
        """Record that the store left the key unchanged, and reported the value that it found.

        The checker verifies that the key had this value, and that it justifies the refusal. Use `failed()` if the store
        does not report the value.

        Args:
            found: The key's value, or None if it was absent.
            version: The key's version, as in `returned()`.
            because: "condition-failed" for cas, and for put or delete with `if_version`. "not-an-integer" or
                "integer-overflow" for incr. "value-too-large" for append.

        Raises:
            ValueError: This call cannot be refused for that reason, or `version` is negative.
            TypeError: `found` or `version` has the wrong type.
            RuntimeError: This was called outside the call's block.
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
        """Record that the call definitely had no effect and never will.

        Do not use this after a timeout or a broken connection, because the request may still arrive.

        Raises:
            RuntimeError: This was called outside the call's block.
        """
        self._complete("failed", None, None)

    def _complete(self, outcome: str, result: Answer, version: int | None) -> None:
        finish, version = self._finish_time(), _version(version, "version")
        self._operation = replace(self._operation, finish=finish, outcome=outcome, result=result, version=version)


class Recorder(BaseRecorder[Operation]):
    """Records the calls that clients make to a key-value store.

    The threads and tasks of one process can share a recorder. Keys and values are bytes or text, which is stored as
    UTF-8.

    Args:
        clock: Returns the time in seconds. It must never go back.
    """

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
        expected: Data | _Unset | None = _UNSET,
        by: int | None = None,
        if_version: int | None = None,
    ) -> Call:
        """Record the start of a call, now. A client may have several calls in progress.

        Args:
            client: The name or number of the caller.
            kind: "get", "put", "delete", "cas", "incr", "append" or "swap".
            key: The key. Leave it out if the store is a single register.
            value: The data to write. Required for put, cas, swap and append, and not allowed otherwise.
            expected: The value that the key must have, or None if it must be absent. Required for cas, and not allowed
                otherwise.
            by: The amount that incr adds, 1 by default.
            if_version: The version that put or delete requires, or 0 if the key must be absent.

        Returns:
            A context manager. Make the real call inside its block, and record the outcome on it.

        Raises:
            ValueError: `kind` is unknown, an argument is missing or does not belong to it, or `if_version` is negative.
            TypeError: An argument has the wrong type.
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
        """Declare a key's state before the first call. Keys are absent by default.

        Args:
            key: The key.
            value: Its value, or None if it is absent.
            version: Its version, if the store has versions.

        Raises:
            ValueError: `version` is negative, or is 0 for a key that exists.
            TypeError: An argument has the wrong type.
        """
        initial = _value(value, "value")
        if initial is not None and version == 0:
            raise ValueError("version must not be 0 for an existing key; omit it if the store has no versions")
        self._initial[to_bytes(key, "key")] = initial, _version(version, "version")

    def history(self) -> History:
        """Take a copy of what has been recorded so far. Recording can continue afterwards.

        Returns:
            The history, in which calls whose block has not ended count as unanswered.
        """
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
