"""A history: client operations with their invocation and completion times.

Operations are stored by key, in columns, because creating an object for each costs more than checking it. `Operation`
is the row view for reports and the public API.
"""

import marshal
import math
import operator
import os
import tempfile
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO, Final, cast

from paxoskv.check.keying import Keying

Value = bytes | None
"""A key's value, or None if it is absent."""

Argument = bytes | int | None
Answer = bytes | int | bool | None

# Columns store kinds and outcomes as numbers. Everything else uses their names.
GET: Final = 0
PUT: Final = 1
DELETE: Final = 2
CAS: Final = 3
INCR: Final = 4
APPEND: Final = 5
SWAP: Final = 6
KINDS: Final = ("get", "put", "delete", "cas", "incr", "append", "swap")

OK: Final = 0
FAILED: Final = 1
UNKNOWN: Final = 2
CONDITION_FAILED: Final = 3
NOT_AN_INTEGER: Final = 4
INTEGER_OVERFLOW: Final = 5
VALUE_TOO_LARGE: Final = 6
OUTCOMES: Final = (
    "ok",
    "failed",
    "unknown",
    "condition-failed",
    "not-an-integer",
    "integer-overflow",
    "value-too-large",
)

KIND_NUMBERS: Final = {name: number for number, name in enumerate(KINDS)}
ROWS_MAX: Final = 1_000_000
"""Default number of operations kept in memory, about 300 MB."""

OUTCOME_NUMBERS: Final = {name: number for number, name in enumerate(OUTCOMES)}
REFUSALS: Final = {
    CONDITION_FAILED: (PUT, DELETE, CAS),
    NOT_AN_INTEGER: (INCR,),
    INTEGER_OVERFLOW: (INCR,),
    VALUE_TOO_LARGE: (APPEND,),
}
"""The operation kinds that each rejection applies to."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One call by one client on one key of a key-value store.

    The fields are not validated. A `Recorder` and `read()` do validate their input, so prefer them to building
    operations yourself.

    Attributes:
        number: The operation's position in the history, from 1. For a file, its line number.
        client: The name or number of the caller.
        kind: "get", "put", "delete", "cas", "incr", "append" or "swap".
        key: The key on which it operates.
        start: The time of the invocation, in the history's unit. All clients must share one clock.
        finish: The time of the response, or None if the outcome is unknown.
        outcome: "ok", "failed" (it had no effect and observed nothing), "unknown" (it may take effect at any time after
            `start`, or never), or a refusal: "condition-failed", "not-an-integer", "integer-overflow" or
            "value-too-large".
        argument: The new value for put, cas and swap, the suffix for append, and the amount for incr.
        condition: For put and delete, the required version: 0 for an absent key, and None for any. For cas, the
            expected value, or None for an absent key.
        result: For get, swap and refusals, the value that was found, or None if the key was absent. It is the new
            number for incr, the new length in bytes for append, and whether the key existed for delete; for these, None
            means not reported. A successful put or cas has no result.
        version: The key's version after the operation: 0 if the key is absent, and None if it was not reported.
    """

    number: int
    client: int | str
    kind: str
    key: bytes
    start: float
    finish: float | None
    outcome: str
    argument: Argument = None
    condition: Argument = None
    result: Answer = None
    version: int | None = None


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that was injected during a history. Reports show it, and it does not affect the verdict.

    Attributes:
        kind: A short name, such as "kill", "pause" or "partition".
        start: When the fault began, on the history's clock.
        finish: When it ended, or None if it lasted until the end of the history.
        node: The affected node. None if all were affected, or if `text` names them.
        text: A description for the report.
    """

    kind: str
    start: float
    finish: float | None
    node: int | str | None = None
    text: str = ""


Row = tuple[int, int | str, int, float, float, int, Argument, Argument, Answer, int | None]
"""number, client, kind, start, finish, outcome, argument, condition, result, version"""


class Columns:
    """The operations on one key, one list for each field; `finish` is infinite where the outcome is unknown."""

    __slots__ = (
        "arguments",
        "clients",
        "conditions",
        "finishes",
        "kinds",
        "numbers",
        "outcomes",
        "results",
        "starts",
        "versions",
    )

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.clients: list[int | str] = []
        self.kinds: list[int] = []
        self.starts: list[float] = []
        self.finishes: list[float] = []
        self.outcomes: list[int] = []
        self.arguments: list[Argument] = []
        self.conditions: list[Argument] = []
        self.results: list[Answer] = []
        self.versions: list[int | None] = []

    def __len__(self) -> int:
        return len(self.numbers)

    def lists(self) -> list[list[Any]]:
        """The columns, in the order of `Row`."""
        return [
            self.numbers,
            self.clients,
            self.kinds,
            self.starts,
            self.finishes,
            self.outcomes,
            self.arguments,
            self.conditions,
            self.results,
            self.versions,
        ]

    def extend(self, rows: Sequence[Row]) -> None:
        """Add rows."""
        for at, column in enumerate(self.lists()):
            column.extend(map(operator.itemgetter(at), rows))

    def extend_lists(self, columns: Iterable[Iterable[Any]]) -> None:
        """Add to each column, in the order of `Row`."""
        for column, values in zip(self.lists(), columns, strict=True):
            column.extend(values)

    def operation(self, key: bytes, index: int) -> Operation:
        """The operation in row `index`."""
        finish = self.finishes[index]
        return Operation(
            self.numbers[index],
            self.clients[index],
            KINDS[self.kinds[index]],
            key,
            self.starts[index],
            None if math.isinf(finish) else finish,
            OUTCOMES[self.outcomes[index]],
            self.arguments[index],
            self.conditions[index],
            self.results[index],
            self.versions[index],
        )


def row_of(operation: Operation) -> Row:
    """An operation as a row."""
    unknown = operation.outcome == "unknown" or operation.finish is None
    return (
        operation.number,
        operation.client,
        KIND_NUMBERS[operation.kind],
        operation.start,
        math.inf if unknown or operation.finish is None else operation.finish,
        OUTCOME_NUMBERS[operation.outcome],
        operation.argument,
        operation.condition,
        operation.result,
        operation.version,
    )


class History:
    """The operations on a key-value store, grouped by key, with the keys' initial values and the injected faults.

    `len(history)` is the number of operations, and iterating over a history yields each `Operation`, key by key.

    Args:
        operations: The first operations, in any time order.
        faults: The faults to show in reports.
        rows_max: The number of operations to keep in memory. Beyond it, they move to a temporary file, at about 100
            bytes each, and are read back one key at a time.

    Attributes:
        faults: The injected faults.
        initial: The value and version of each key that existed before the history. The version may be None.
        time_unit: "s" if times are seconds. For a file without timestamps, it is "line" if times are line numbers, or
            "entry" if they count entries because several share a line.
        number_unit: What `Operation.number` counts: "line" in a file, or "entry" if several entries share a line or
            there is no file.
        warnings: Possible problems with the input file. They do not affect the verdict.
        ignored: The number of input entries that are not checked, by reason.
        keying: How the reader divided the input into keys. None if the history was not read from a file.
        notation: How the input wrote values: "text", "edn", or "edn-list" and "edn-string" for keys that are appended
            to. Messages print values the same way.
    """

    def __init__(
        self, operations: Iterable[Operation] = (), faults: Iterable[Fault] = (), rows_max: int = ROWS_MAX
    ) -> None:
        self.faults: list[Fault] = list(faults)
        self.initial: dict[bytes, tuple[Value, int | None]] = {}
        self.time_unit = "s"
        self.number_unit = "entry"
        self.warnings: list[str] = []
        self.ignored: Counter[str] = Counter()
        self.keying: Keying | None = None
        self.notation = "text"
        self._columns: dict[bytes, Columns] = {}
        self._size = 0
        self._rows_in_memory = 0
        self._rows_max = rows_max
        self._file: BinaryIO | None = None
        self._segments: dict[bytes, list[tuple[int, int]]] = {}
        for operation in operations:
            self.add(operation)

    def __len__(self) -> int:
        return self._size

    def add(self, operation: Operation) -> None:
        """Add one operation. Operations need not be added in time order.

        Args:
            operation: The operation to add.

        Raises:
            KeyError: Its kind or outcome is not one of those that `Operation` lists.
        """
        self.extend(operation.key, (row_of(operation),))

    def extend(self, key: bytes, rows: Sequence[Row]) -> None:
        """Add operations on one key, without creating an object for each.

        :meta private:
        """
        columns = self._columns.get(key)
        if columns is None:
            columns = self._columns[key] = Columns()
        columns.extend(rows)
        self._size += len(rows)
        self._rows_in_memory += len(rows)
        if self._rows_in_memory > self._rows_max:
            self._spill()

    def _spill(self) -> None:
        if self._file is None:
            self._file = cast(BinaryIO, tempfile.TemporaryFile(prefix="paxoskv-check-"))  # noqa: SIM115
            weakref.finalize(self, self._file.close)
        self._file.seek(0, os.SEEK_END)
        for key, columns in self._columns.items():
            if len(columns):
                data = marshal.dumps(columns.lists())
                self._segments.setdefault(key, []).append((self._file.tell(), len(data)))
                self._file.write(data)
                self._columns[key] = Columns()
        self._rows_in_memory = 0

    @property
    def keys(self) -> list[bytes]:
        """All keys, in order of first appearance."""
        return list(self._columns)

    def columns(self, key: bytes) -> Columns:
        """Return one key's operations as columns, which the caller must not modify.

        :meta private:
        """
        in_memory = self._columns[key]
        segments = self._segments.get(key)
        if segments is None:
            return in_memory
        assert self._file is not None
        columns = Columns()
        for offset, size in segments:
            self._file.seek(offset)
            columns.extend_lists(marshal.loads(self._file.read(size)))
        columns.extend_lists(in_memory.lists())
        return columns

    def operations(self, key: bytes) -> list[Operation]:
        """List the operations on one key.

        Args:
            key: One of `keys`.

        Returns:
            A new list, in the order in which the operations were added.

        Raises:
            KeyError: The history has no operation on this key.
        """
        columns = self.columns(key)
        return [columns.operation(key, index) for index in range(len(columns))]

    def __iter__(self) -> Iterator[Operation]:
        """Every operation, key by key."""
        for key in self.keys:
            yield from self.operations(key)
