"""Formats operations and values for messages."""

from paxoskv.check.history import Columns, Fault, Operation, Value
from paxoskv.check.model import ModelOperation

_TEXT_CHARACTERS_MAX = 40


def quote(value: Value) -> str:
    """A value as quoted text, or as hex if it is binary. Long values are shortened."""
    if value is None:
        return "nothing"
    try:
        text = value.decode()
        shown = text if text.isprintable() else ""
    except UnicodeDecodeError:
        shown = ""
    if not shown and value:
        digits = value[: _TEXT_CHARACTERS_MAX // 2].hex()
        return f"0x{digits}" + (f"... ({len(value)} bytes)" if len(value) > _TEXT_CHARACTERS_MAX // 2 else "")
    if len(shown) > _TEXT_CHARACTERS_MAX:
        # Keep both ends, because appended lists usually differ at the end.
        half = _TEXT_CHARACTERS_MAX // 2
        return f'"{shown[:half]}...{shown[-half:]}" ({len(value)} bytes)'
    return f'"{shown}"'


def printable(text: str) -> str:
    """`text` with control characters escaped, so that a terminal does not interpret them."""
    return "".join(each if each.isprintable() else f"\\u{{{ord(each):x}}}" for each in text)


def name(client: int | str) -> str:
    """A client's name, escaped and shortened for display."""
    text = printable(str(client))
    half = _TEXT_CHARACTERS_MAX // 2
    return text if len(text) <= _TEXT_CHARACTERS_MAX else f"{text[:half]}...{text[-half:]}"


def seconds(time: float, unit: str = "s") -> str:
    """A time with three decimals, or six if it needs them."""
    if unit == "line":
        return f"line {_line(time)}"
    # A float format would round integers above 2**53.
    text = f"{time}.000000" if isinstance(time, int) else f"{time:.6f}"
    return (text[:-3] if text.endswith("000") else text) + " s"


def _line(time: float) -> str:
    return str(time).removesuffix(".0")


def call(operation: Operation) -> str:
    """The operation's kind and arguments."""
    kind, argument, condition = operation.kind, operation.argument, operation.condition
    if isinstance(argument, bytes):
        if kind == "cas":
            assert not isinstance(condition, int)
            text = f"cas {quote(condition)} to {quote(argument)}"
        else:
            text = f"{kind} {quote(argument)}"
    else:
        text = f"{kind} by {argument}" if kind == "incr" else kind
    if isinstance(condition, int):
        text += f" if version {condition}" if condition else " if absent"
    return text


def answer(operation: Operation) -> str:
    """The operation's outcome as a verb phrase."""
    kind, result, version, outcome = operation.kind, operation.result, operation.version, operation.outcome
    condition = operation.condition
    if outcome == "unknown":
        return "was not answered"
    if outcome == "failed":
        return "failed"
    seen = result if isinstance(result, bytes) else None
    at = f" at version {version}" if version else ""
    created = f", creating version {version}" if version else ""
    if outcome != "ok":
        return f"was refused, finding {quote(seen)}{at}"
    if kind == "get":
        return f"found nothing{at}" if seen is None else f"returned {quote(seen)}{at}"
    if kind == "swap":
        return f"returned {quote(seen)}{created}"
    if kind == "delete":
        if result is None and condition is None:
            return f"succeeded{at}"
        return f"found nothing{at}" if result is False else f"removed the key{created}"
    if result is not None:
        return f"returned {int(result)}{created}"
    return f"succeeded{created}"


def when(operation: Operation | ModelOperation | Fault, unit: str = "s") -> str:
    """The time interval."""
    start = seconds(operation.start, unit)
    if operation.finish is None:
        return f"from {start} on"
    if unit == "line":
        return f"lines {_line(operation.start)} to {_line(operation.finish)}"
    return f"{start.removesuffix(' s')} to {seconds(operation.finish, unit)}"


def describe(operation: Operation, unit: str = "s") -> str:
    """The call, client, time interval and outcome."""
    return f"{call(operation)} by client {name(operation.client)} ({when(operation, unit)}) {answer(operation)}"


class RowFormatter:
    """Describes the operations of one key by row."""

    def __init__(self, columns: Columns, unit: str = "s") -> None:
        self._columns = columns
        self._unit = unit

    def identify(self, row: int) -> str:
        """The call, client and time interval."""
        operation = self._columns.operation(b"", row)
        unknown = ", outcome unknown" if operation.outcome == "unknown" else ""
        return f"{call(operation)} by client {name(operation.client)} ({when(operation, self._unit)}{unknown})"

    def describe(self, row: int) -> str:
        """The call, client, time interval and outcome."""
        return describe(self._columns.operation(b"", row), self._unit)

    def time(self, time: float) -> str:
        """A time in the history's unit."""
        return seconds(time, self._unit)
