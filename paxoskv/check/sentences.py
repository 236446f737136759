"""Formats operations and values for messages."""

from collections.abc import Iterable

from paxoskv.check.history import Columns, Fault, Operation, Value
from paxoskv.check.model.model import ModelOperation
from paxoskv.check.stored_values import escape, to_edn

_TEXT_CHARACTERS_MAX = 40


def quote(value: Value, notation: str = "text") -> str:
    """A value as the input wrote it, or as hex if it is binary. Long values are shortened. See `History.notation`."""
    if value is None:
        return "nil" if notation == "edn" else "nothing"
    if notation != "text":
        return printable(_shorten(to_edn(value, notation)))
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
        return f'"{escape(shown[:half])}...{escape(shown[-half:])}" ({len(value)} bytes)'
    return f'"{escape(shown)}"'


def count_of(count: int, noun: str) -> str:
    """A count with its noun, such as "1 key" or "2,000 keys"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def printable(text: str) -> str:
    """`text` with control characters escaped, so that a terminal does not interpret them."""
    return "".join(each if each.isprintable() else f"\\u{{{ord(each):x}}}" for each in text)


def name(client: int | str) -> str:
    """A client's name, escaped and shortened for display."""
    return _shorten(printable(str(client)))


def _shorten(text: str) -> str:
    half = _TEXT_CHARACTERS_MAX // 2
    return text if len(text) <= _TEXT_CHARACTERS_MAX else f"{text[:half]}...{text[-half:]}"


def seconds(time: float, unit: str = "s") -> str:
    """A time with three decimals, or six if it needs them, or nine if it needs them and is below a millisecond."""
    if unit != "s":
        return f"{unit} {_line(time)}"
    # A float format would round integers above 2**53.
    text = f"{time}.000000" if isinstance(time, int) else f"{time:.6f}"
    if abs(time) < 1e-3 and not (precise := f"{time:.9f}").endswith("000"):
        return precise + " s"
    return text.removesuffix("000") + " s"


def _line(time: float) -> str:
    return str(time).removesuffix(".0")


def call(operation: Operation, notation: str = "text") -> str:
    """The operation's kind and arguments."""
    kind, argument, condition = operation.kind, operation.argument, operation.condition
    if isinstance(argument, bytes):
        if kind == "cas":
            assert not isinstance(condition, int)
            text = f"cas {quote(condition, notation)} to {quote(argument, notation)}"
        elif kind == "append" and notation == "edn-list":
            text = f"append {quote(argument, notation)[1:-1]}"
        else:
            text = f"{kind} {quote(argument, notation)}"
    else:
        text = f"{kind} by {argument}" if kind == "incr" else kind
    if isinstance(condition, int):
        text += f" if version {condition}" if condition else " if absent"
    return text


def answer(operation: Operation, notation: str = "text") -> str:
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
        return f"was refused, finding {quote(seen, notation)}{at}"
    if kind == "get":
        return f"found nothing{at}" if seen is None and notation != "edn" else f"returned {quote(seen, notation)}{at}"
    if kind == "swap":
        return f"returned {quote(seen, notation)}{created}"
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
    if unit != "s":
        return f"{'lines' if unit == 'line' else 'entries'} {_line(operation.start)} to {_line(operation.finish)}"
    return f"{start.removesuffix(' s')} to {seconds(operation.finish, unit)}"


def describe(operation: Operation, unit: str = "s", notation: str = "text") -> str:
    """The call, client, time interval and outcome."""
    who = f"by client {name(operation.client)} ({when(operation, unit)})"
    return f"{call(operation, notation)} {who} {answer(operation, notation)}"


def list_witness(witness: Iterable[Operation], unit: str = "s", notation: str = "text", label: str = "") -> list[str]:
    """A heading and the operations, earliest first. With a `label`, such as "line", each also shows its number."""
    lines = [
        (f"  {label} {each.number}: " if label else "  ") + describe(each, unit, notation)
        for each in sorted(witness, key=lambda each: (each.start, each.number))
    ]
    return ["calls that prove it, earliest first:", *lines] if lines else []


class RowFormatter:
    """Describes the operations of one key by row."""

    def __init__(self, columns: Columns, unit: str = "s", notation: str = "text") -> None:
        self._columns = columns
        self._unit = unit
        self._notation = notation

    def identify(self, row: int) -> str:
        """The call, client and time interval."""
        operation = self._columns.operation(b"", row)
        unknown = ", outcome unknown" if operation.outcome == "unknown" else ""
        who = f"by client {name(operation.client)} ({when(operation, self._unit)}{unknown})"
        return f"{call(operation, self._notation)} {who}"

    def describe(self, row: int) -> str:
        """The call, client, time interval and outcome."""
        return describe(self._columns.operation(b"", row), self._unit, self._notation)

    def stale_read(self, row: int, newer: int) -> str:
        """Say that a read returned a value although the operation `newer`, which it followed, had a later one.

        The text has no full stop. It is empty unless both operations show their values, and those differ.
        """
        read, other = self._columns.operation(b"", row), self._columns.operation(b"", newer)
        is_write = other.kind in ("put", "cas", "swap") and other.outcome == "ok"
        old, new = read.result, other.argument if is_write else other.result if other.kind == "get" else None
        if read.kind != "get" or not isinstance(old, bytes) or not isinstance(new, bytes) or old == new:
            return ""
        at = f" at version {read.version}" if read.version else ""
        return (
            f"client {name(read.client)} ({when(read, self._unit)}) read {self.value(old)}{at}, "
            f"which {self.value(new)} had already overwritten: before the read began, {self.describe(newer)}"
        )

    def value(self, value: Value) -> str:
        """A value in the history's notation."""
        return quote(value, self._notation)

    def time(self, time: float) -> str:
        """A time in the history's unit."""
        return seconds(time, self._unit)
