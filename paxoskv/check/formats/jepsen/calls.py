"""Pairs invocations with completions by process, and gives every entry a distinct time."""

import copy
import itertools
import math
import operator
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.entries import Entry
from paxoskv.check.formats.jepsen.nemesis import find_faults
from paxoskv.check.formats.source import TIME_MAX
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import FAILED, OK, UNKNOWN, Fault
from paxoskv.check.model.tagging import is_same
from paxoskv.check.sentences import printable

_OUTCOMES: Final = {"ok": OK, "fail": FAILED, "info": UNKNOWN}
USE_FILE_ORDER: Final = "if the file is in chronological order, pass --order file"


class BadClock(Unreadable):
    """:time cannot order the entries."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(line, f"{problem}; {USE_FILE_ORDER}")
        self.problem = problem


class JepsenCall(msgspec.Struct, gc=False):
    """An invocation and its completion. `invoked` and `completed` are entry indexes; see `Recording`."""

    client: int | str
    function: str
    key: Any
    argument: Any
    invoked: int
    completed: int = -1
    outcome: int = UNKNOWN
    result: Any = None
    version: int | None = None
    inner_key: Any = None
    """The key that was inside the value, until `formats.keys` has combined it with the :key field in `key`."""

    def written_value(self) -> Any:
        """The completion's value if it has one, as in Knossos; otherwise the invocation's."""
        if self.argument is None and self.outcome == UNKNOWN and not isinstance(self.result, edn.Keyword | edn.Symbol):
            return self.result  # A keyword such as :timed-out would be an error, not a value.
        return self.result if self.outcome == OK and self.result is not None else self.argument

    def operand(self) -> Any:
        """Like `written_value`, but ignores a completion that is "OK", another type or the whole appended string."""
        value = self.written_value()
        if self.argument is not None and value in ("OK", "ok"):
            return self.argument
        if self.function == "append" and type(value) is type(self.argument) is str and value.endswith(self.argument):
            return self.argument
        return value if self.argument is None or type(value) is type(self.argument) else self.argument


@dataclass(slots=True)
class Recording:
    """The calls of a history in invocation order. `lines`, `numbers` and `times` are indexed by entry."""

    calls: list[JepsenCall]
    lines: Sequence[int]
    numbers: Sequence[int]
    """Line numbers, or positions from 1 if entries share a line."""
    times: Sequence[float]
    time_unit: str
    faults: list[Fault]
    ignored: Counter[str]
    warnings: list[str] = field(default_factory=list)
    is_reordered: bool = False
    """Whether `times` puts some entries in another order than the file. `clocks` deals with that."""
    strays: list[tuple[int, Any]] = field(default_factory=list)
    """The line and value of each :info entry without an invocation, other than those of the nemesis."""

    def error(self, entry: int, message: str) -> Unreadable:
        """An error at the line of an entry."""
        return Unreadable(self.lines[entry], message)

    def skip(self, calls: Iterable[JepsenCall], reason: str) -> None:
        """Remove calls, and count them as ignored."""
        if skipped := {call.invoked for call in calls}:
            self.calls[:] = [call for call in self.calls if call.invoked not in skipped]
            self.ignored[reason] += len(skipped)

    def copy(self, calls: Iterable[JepsenCall]) -> Recording:
        """A recording of these calls that can be converted without changing this one."""
        copies = list(map(copy.copy, calls))
        return replace(self, calls=copies, ignored=self.ignored.copy(), warnings=self.warnings.copy())


def is_pair(value: Any) -> bool:
    """Whether a value is a vector of two elements."""
    return type(value) is tuple and len(value) == 2


def is_bare_read(step: Any) -> bool:
    """Whether a step is [:r key], which Elle accepts for a read that has no result yet."""
    return is_pair(step) and step[0] in ("r", "read")


def pair_entries(entries: Iterable[Entry], ignored: Counter[str], order: str = "time", keys: str = "auto") -> Recording:
    """Validate and pair entries, counting those that are not client operations in `ignored`. Raises Unreadable.

    If `order` is "file", :time is ignored. If `keys` is "none", :key is.
    """
    calls: list[JepsenCall] = []
    pending: dict[int | str, JepsenCall] = {}
    nemesis: list[tuple[int, str, Any]] = []
    strays: list[tuple[int, Any]] = []
    lines = array("q")
    times: list[float] = []
    timed = False
    untimed_line = 0
    for index, (line, process, type_, function, value, time, key) in enumerate(entries):
        if type(process) is not int:
            process = to_name(process, "process", line)
        if not isinstance(function, str):
            function = to_name(function, "f", line)
        if not isinstance(type_, str):
            type_ = to_name(type_, "type", line)
        if order == "file":
            time = None
        elif time is not None and not (type(time) in (int, float) and abs(time) < TIME_MAX):
            raise Unreadable(line, f":time is {edn.show(time)}, expected nanoseconds")
        lines.append(line)
        times.append(time if time is not None else times[-1] if times else 0)
        call = pending.pop(process, None)
        if process == "nemesis" or (call is None and type_ == "info"):
            if process != "nemesis":
                strays.append((line, value))
            if type(process) is int:
                ignored[":info entries without an invocation"] += 1
            else:
                ignored["nemesis entries"] += 1
                if type_ != "invoke":
                    nemesis.append((index, str(function), value))
            continue
        if time is None:
            untimed_line = untimed_line or line
        else:
            timed = True
        if type_ == "invoke":
            if call is not None:
                earlier = f":{call.function} of line {lines[call.invoked]}"
                raise Unreadable(line, f"process {process} invokes :{function} while its {earlier} is still open")
            pending[process] = call = JepsenCall(process, function, key, value, index)
            calls.append(call)
            continue
        outcome = _OUTCOMES.get(type_)
        if outcome is None:
            raise Unreadable(line, f":type is {edn.show(type_)}, expected :invoke, :ok, :fail or :info")
        if call is None:
            raise Unreadable(line, f"process {process} completes :{function} without an invocation")
        if call.function != function:
            earlier = f"line {lines[call.invoked]} invoked :{call.function}"
            raise Unreadable(line, f"process {process} completes :{function}, but {earlier}")
        call.completed, call.outcome, call.result = index, outcome, value
        if key is not None and outcome == OK and keys != "none" and not is_same(key, call.key):
            raise key_mismatch(call, key, call.key, lines)
        if outcome != UNKNOWN and not untimed_line and time < times[call.invoked]:
            invoked = lines[call.invoked]
            raise BadClock(line, f"the :time of process {process} is earlier than on line {invoked}")
    if timed and untimed_line:
        raise BadClock(untimed_line, "the entry has no :time, but others have one")
    share_lines = any(map(operator.eq, lines, itertools.islice(lines, 1, None), strict=False))
    numbers: Sequence[int] = range(1, len(lines) + 1) if share_lines else lines
    is_reordered = timed and any(map(operator.gt, times, itertools.islice(times, 1, None), strict=False))
    distinct = _to_distinct_seconds(times, is_reordered) if timed else array("d", map(float, numbers))
    faults = find_faults((distinct[index], function, value) for index, function, value in nemesis)
    unit = "s" if timed else "entry" if share_lines else "line"
    return Recording(calls, lines, numbers, distinct, unit, faults, ignored, is_reordered=is_reordered, strays=strays)


def to_name(value: Any, name: str, line: int) -> str:
    """The text of the field `name`, which is required. Raises Unreadable."""
    if value is None:
        raise Unreadable(line, f"the entry has no :{name}")
    return printable(str(value) if isinstance(value, str) else edn.show(value))


def key_mismatch(call: JepsenCall, completed: Any, invoked: Any, lines: Sequence[int]) -> Unreadable:
    """The error for a completion that names another key than its invocation."""
    return Unreadable(
        lines[call.completed],
        f"process {call.client} completes an operation on key {edn.show(completed)}, "
        f"but line {lines[call.invoked]} invoked it on key {edn.show(invoked)}; "
        "if these are not keys, pass --keys none",
    )


def _to_distinct_seconds(nanoseconds: list[float], is_reordered: bool) -> Sequence[float]:
    """Convert times to seconds without losing their order. File order decides between equal times.

    The checker treats equal times as concurrent, so a tie, whether recorded or caused by rounding, could hide a
    violation. The later entry of a tie gets the next larger float.
    """
    order: Iterable[int] = range(len(nanoseconds))
    if is_reordered:
        order = sorted(order, key=nanoseconds.__getitem__)
    seconds = array("d", [0.0]) * len(nanoseconds)
    previous = -math.inf
    for index in order:
        time = nanoseconds[index] / 1e9
        seconds[index] = previous = time if time > previous else math.nextafter(previous, math.inf)
    return seconds
