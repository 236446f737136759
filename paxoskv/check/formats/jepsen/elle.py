"""Converts Jepsen entries whose values are Elle's vectors of [f key value] steps to transactions."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording, is_bare_read, is_pair, to_name
from paxoskv.check.formats.jepsen.entries import Entry
from paxoskv.check.formats.keys import decide_by_field
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import FAILED, OK, OUTCOMES, UNKNOWN
from paxoskv.check.keying import Keying
from paxoskv.check.transactions.history import (
    LIST_APPEND,
    RW_REGISTER,
    Literal,
    Step,
    Transaction,
    TransactionHistory,
)

_ACTIONS: Final = {"r": "r", "read": "r", "w": "w", "write": "w", "append": "append"}
_PLAIN_TYPES: Final = frozenset((int, str))
_OUTCOME_BY_TYPE: Final = {"ok": "ok", "fail": "failed", "info": "unknown"}


class Completions:
    """The entries of a history without invocations, which Elle accepts. `lines` and `numbers` are as in `Recording`."""

    def __init__(self, entries: list[Entry], warnings: list[str]) -> None:
        self.entries = entries
        self.warnings = warnings
        self.lines = [entry[0] for entry in entries]
        self.numbers: Sequence[int] = self.lines if len(set(self.lines)) == len(entries) else range(1, len(entries) + 1)


def detect_completions(entries: Iterator[Entry]) -> tuple[bool, Iterator[Entry]]:
    """Whether a history has transactions but no invocations; and all its entries.

    The first client entry other than :info decides, because an :info without an invocation can occur in any history.
    """
    head, found = [], False
    for entry in entries:
        head.append(entry)
        _, process, type_, function, value, *_ = entry
        if process != "nemesis":
            is_completion = function == "txn" and type_ in ("ok", "fail", "info") and _has_steps(value)
            if type_ != "info":
                found = is_completion
                break
            found = found or is_completion
    return found, itertools.chain(head, entries)


def with_default_function(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Elle does not need :f. Give it to transactions that lack it, and to their completions."""
    omitting = set()
    for entry in entries:
        if entry[3] is None:
            line, process, type_, _, value, *rest = entry
            if isinstance(process, int | str | None) and (process in omitting or _has_steps(value)):
                omitting.add(process)
                entry = line, process, type_, "txn", value, *rest
        yield entry


def with_default_process(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Elle does not need :process. Give each transaction that lacks it a client of its own, which implies no session.

    Raises Unreadable if two of them overlap, because nothing says which one a completion belongs to.
    """
    clients = 0
    open_line = None
    for entry in entries:
        if entry[1] is None:
            line, _, type_, function, value, *_ = entry
            if open_line is not None and type_ == "invoke":
                problem = f"the invocation has no :process, and that of line {open_line} is still open"
                raise Unreadable(line, f"{problem}; overlapping transactions each need a :process")
            if open_line is not None or function == "txn" or (value and _has_steps(value)):
                clients += open_line is None
                open_line = line if type_ == "invoke" else None
                entry = line, f"unnamed-{clients}", *entry[2:]
        yield entry


def needs_transactions(recording: Recording, initial: bytes | None) -> bool:
    """Whether a history needs the transaction checker. A :txn of one step is a plain key-value operation."""
    if initial is not None and initial.lstrip().startswith(b"{") and _has_only_scalars(recording):
        return True  # The map cannot be a register's value, so it gives each key its own.
    for call in recording.calls:
        if call.function in ("txn", "read") and call.argument and _has_steps(call.argument):
            key, steps = _unwrap(call.argument)
            if call.function == "txn" and (key is not None or len(steps) > 1):
                return True
            # The long-fork workload. A register's value could have the same shape, but is not known to an invocation.
            if call.function == "read" and steps and all(step[0] == "r" and _operand(step) is None for step in steps):
                return True
    return False


def to_history(recording: Recording, model: str, keys: str) -> TransactionHistory:
    """`model` may be "auto", and `keys` is the option. Raises Unreadable."""
    for line, value in recording.strays:
        if value and _has_steps(value):
            raise Unreadable(line, "the transaction has no invocation, but it may have committed; add one")
    if model == "auto":
        calls = recording.calls
        model = _detect_model((recording.lines[call.invoked], call.argument or call.result) for call in calls)
    converter = _Converter(model, keys)
    history = from_calls(recording, model, (converter.call_steps(recording, call) for call in recording.calls))
    history.keying = converter.keying()
    return history


def from_calls(recording: Recording, model: str, steps: Iterable[tuple[Step, ...]]) -> TransactionHistory:
    """The history in which each call has these steps."""
    history = TransactionHistory(model, faults=recording.faults)
    history.time_unit, history.ignored, history.warnings = recording.time_unit, recording.ignored, recording.warnings
    for call, its_steps in zip(recording.calls, steps, strict=True):
        finish = None if call.outcome == UNKNOWN else recording.times[call.completed]
        number, start = recording.numbers[call.invoked], recording.times[call.invoked]
        history.transactions.append(Transaction(number, call.client, start, finish, OUTCOMES[call.outcome], its_steps))
    return history


def completions_to_history(completions: Completions, model: str, keys: str) -> TransactionHistory:
    """Like `to_history`. Without invocations, no transaction is known to precede another."""
    entries = completions.entries
    history = TransactionHistory(_detect_model((each[0], each[4]) for each in entries) if model == "auto" else model)
    history.time_unit = "line" if completions.numbers is completions.lines else "entry"
    history.warnings = completions.warnings
    history.has_real_time = False
    converter = _Converter(history.model, keys)
    for number, (line, process, type_, function, value, _, key) in zip(completions.numbers, entries, strict=True):
        is_named = type(process) is not int
        if process == "nemesis" or (is_named and type_ == "info" and function != "txn" and not _has_steps(value)):
            history.ignored["nemesis entries"] += 1
            continue
        if type_ == "invoke":
            first = completions.lines[completions.numbers.index(history.transactions[0].number)]
            raise Unreadable(first, f"a completion without an invocation, although line {line} has one")
        if not isinstance(type_, str) or type_ not in _OUTCOME_BY_TYPE:
            raise Unreadable(line, f":type is {edn.show(type_)}, expected :ok, :fail or :info")
        client = to_name(process, "process", line) if is_named else process
        steps = converter.to_steps(line, key, value, is_answered=type_ == "ok")
        finish = None if type_ == "info" else number
        history.transactions.append(Transaction(number, client, 1, finish, _OUTCOME_BY_TYPE[type_], steps))
    history.keying = converter.keying()
    return history


def to_atom(value: Any) -> Any:
    """Keep apart the values that Python takes for equal: :a and "a", or 1, 1.0 and true."""
    return value if value is None or type(value) in _PLAIN_TYPES else Literal(edn.show(value))


def to_state(model: str, value: Any) -> Any:
    """What a key holds. A value of the wrong type is left for validation to report."""
    if model != LIST_APPEND or type(value) is not tuple:
        return to_atom(value)
    return value if _PLAIN_TYPES.issuperset(map(type, value)) else tuple(map(to_atom, value))


def _unwrap(value: Any) -> tuple[Any, Any]:
    """The key in which jepsen.independent has wrapped the steps, or None; and the steps."""
    return value if is_pair(value) and type(value[0]) is not tuple else (None, value)


def _has_steps(value: Any) -> bool:
    steps = _unwrap(value)[1]
    if type(steps) is not tuple:
        return False
    for step in steps:
        if type(step) is not tuple or not step or not isinstance(step[0], str) or step[0] not in _ACTIONS:
            return False
        if len(step) != 3 and not is_bare_read(step):
            return False
    return True


def _operand(step: tuple[Any, ...]) -> Any:
    return step[2] if len(step) == 3 else None


def _has_only_scalars(recording: Recording) -> bool:
    """Whether all calls are transactions, and none writes or reads a map."""
    values = (
        call.result if call.outcome == OK else call.argument for call in recording.calls if call.outcome != FAILED
    )
    return all(_has_steps(value) and dict not in map(type, map(_operand, _unwrap(value)[1])) for value in values)


def _detect_model(values: Iterable[tuple[int, Any]]) -> str:
    """The model that Elle's own names for steps identify. `values` are line numbers and transactions."""
    first_line, actions = 0, set()
    for line, value in values:
        if _has_steps(value):
            first_line = first_line or line
            actions.update([step[0] for step in _unwrap(value)[1]])
            if "append" in actions:
                return LIST_APPEND
    # :read and :write are the names in Knossos' multi-register workload, whose registers need not start empty.
    if "w" in actions and actions <= {"r", "w"}:
        return RW_REGISTER
    if not first_line:
        raise Unreadable(0, "no :value is a vector of [f key value] steps; for a bank workload, use --model bank")
    raise Unreadable(
        first_line,
        "the steps do not show the workload; use --model multi-register, or rw-register or list-append if every "
        "written value is unique",
    )


class _Converter:
    def __init__(self, model: str, keys: str) -> None:
        self._model = model
        self._keys = keys
        self._first_lines: dict[tuple[bool, bool], int] = {}
        """By whether a transaction has a key field, and whether it is wrapped in a key."""

    def keying(self) -> Keying | None:
        """Where the keys of whole transactions came from, if they have any. Raises Unreadable if only some do."""
        forms = sorted(self._first_lines, key=sum, reverse=True)
        if not forms or not any(forms[0]):
            return None
        line, *others = (self._first_lines[form] for form in forms)
        keying = decide_by_field(self._keys, line, next(iter(others), 0))
        return Keying("pairs", f"line {line} is [key steps]") if self._keys == "auto" and forms[0][1] else keying

    def call_steps(self, recording: Recording, call: JepsenCall) -> tuple[Step, ...]:
        invoked = recording.lines[call.invoked]
        if call.argument is None:
            if _has_steps(call.result):
                return self.to_steps(recording.lines[call.completed], call.key, call.result, call.outcome == OK)
            if call.outcome == FAILED:
                return ()
        requested = self.to_steps(invoked, call.key, call.argument, is_answered=False)
        if call.outcome != OK or (call.result is None and all(step[0] != "r" for step in requested)):
            return requested
        steps = self.to_steps(recording.lines[call.completed], call.key, call.result, is_answered=True)
        if tuple([(step[0], step[1], None) if step[0] == "r" else step for step in steps]) != requested:
            raise recording.error(call.completed, f"the transaction differs from its invocation on line {invoked}")
        return steps

    def to_steps(self, line: int, field: Any, value: Any, is_answered: bool) -> tuple[Step, ...]:
        if not _has_steps(value):
            raise Unreadable(line, f"the :value is {edn.show(value)[:60]}, expected a vector of [f key value] steps")
        wrapper, steps = _unwrap(value)
        form = field is not None, wrapper is not None
        self._first_lines.setdefault(form, line)
        prefix = tuple(itertools.compress((field, wrapper), form)) if self._keys != "none" else ()
        converted = []
        for step in steps:
            action, key = _ACTIONS[step[0]], step[1]
            if action != "r":
                operand = to_atom(step[2])
            elif not is_answered:
                operand = None
            elif len(step) == 3:
                operand = to_state(self._model, step[2])
            else:
                raise Unreadable(line, f"the read {edn.show(step)[:60]} has no result; write nil for an absent key")
            converted.append((action, to_atom((*prefix, key) if prefix else key), operand))
        return tuple(converted)
