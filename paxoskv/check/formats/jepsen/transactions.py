"""Converts Jepsen entries to transactions: Elle's vectors of [f key value] steps, and the bank workload."""

import itertools
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import Call, Recording, is_pair
from paxoskv.check.formats.jepsen.entries import Entry
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import FAILED, OK, OUTCOMES, UNKNOWN
from paxoskv.check.transactions.history import (
    BANK,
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
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,30}")


def has_steps(value: Any) -> bool:
    """Whether a value is a vector of [f key value], possibly wrapped in a key by jepsen.independent."""
    steps = _unwrap(value)[1]
    return type(steps) is tuple and all(
        type(step) is tuple and len(step) == 3 and isinstance(step[0], str) and step[0] in _ACTIONS for step in steps
    )


def _unwrap(value: Any) -> tuple[Any, Any]:
    return value if is_pair(value) and type(value[0]) is not tuple else (None, value)


def with_default_function(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Elle does not need :f. Give it to transactions that lack it, and to their completions."""
    omitting = set()
    for entry in entries:
        line, process, type_, function, value, *rest = entry
        if function is None and isinstance(process, int | str) and (process in omitting or has_steps(value)):
            omitting.add(process)
            entry = line, process, type_, "txn", value, *rest
        yield entry


def starts_with_completion(entries: Iterator[Entry]) -> tuple[bool, Iterator[Entry]]:
    """Whether the first entry completes a transaction, as in a history without invocations; and all entries."""
    head = list(itertools.islice(entries, 1))
    is_completion = any(entry[2] in ("ok", "fail", "info") and entry[4] and has_steps(entry[4]) for entry in head)
    return is_completion, itertools.chain(head, entries)


def detect_model(values: Iterable[Any]) -> str | None:
    """The model of these transactions if Elle's own names for steps identify it."""
    actions = {step[0] for value in values if has_steps(value) for step in _unwrap(value)[1]}
    if "append" in actions:
        return LIST_APPEND
    # :read and :write are the names in Knossos' multi-register workload, whose registers need not start empty.
    return RW_REGISTER if "w" in actions and actions <= {"r", "w"} else None


def has_only_single_steps(recording: Recording) -> bool:
    """Whether no call needs the transaction checker. A :txn of one step is a plain key-value operation."""
    return not any(
        call.argument and has_steps(call.argument) and (call.function != "txn" or len(_unwrap(call.argument)[1]) > 1)
        for call in recording.calls
        if call.function in ("txn", "read")
    )


def to_history(recording: Recording, model: str) -> TransactionHistory:
    """Raises Unreadable if a call is not a transaction of `model`."""
    history = TransactionHistory(model, faults=recording.faults)
    history.time_unit, history.ignored = recording.time_unit, recording.ignored
    converter = _Converter(model)
    for call in recording.calls:
        if call.argument is None and call.outcome == FAILED:
            steps: tuple[Step, ...] = ()
        elif model == BANK:
            steps = _bank_steps(recording, call)
        else:
            steps = converter.call_steps(recording, call)
        finish = None if call.outcome == UNKNOWN else recording.times[call.completed]
        number, start = recording.numbers[call.invoked], recording.times[call.invoked]
        history.transactions.append(Transaction(number, call.client, start, finish, OUTCOMES[call.outcome], steps))
    if model == BANK:
        _fill_empty_reads(history, recording.calls)
    return history


def completions_to_history(entries: list[Entry], model: str) -> TransactionHistory:
    """Read a history without invocations, in which no transaction is known to precede another."""
    history = TransactionHistory(model)
    history.time_unit = "line"
    history.warnings.append("the history has no invocations, so real time is not checked: all transactions overlap")
    converter = _Converter(model)
    has_own_lines = len({entry[0] for entry in entries}) == len(entries)
    for position, (line, process, type_, _, value, _, key, *_) in enumerate(entries, 1):
        if process == "nemesis":
            history.ignored["nemesis entries"] += 1
            continue
        if type_ == "invoke":
            raise Unreadable(entries[0][0], f"a completion without an invocation, although line {line} has one")
        if not isinstance(type_, str) or type_ not in _OUTCOME_BY_TYPE:
            raise Unreadable(line, f":type is {edn.show(type_)}, expected :ok, :fail or :info")
        number, outcome = line if has_own_lines else position, _OUTCOME_BY_TYPE[type_]
        client = process if type(process) is int else edn.show(process)
        steps = converter.to_steps(line, key, value, is_answered=outcome == "ok")
        history.transactions.append(Transaction(number, client, 1, None if type_ == "info" else number, outcome, steps))
    return history


def to_atom(value: Any) -> Any:
    """Keep apart the values that Python takes for equal: :a and "a", or 1, 1.0 and true."""
    return value if value is None or type(value) in _PLAIN_TYPES else Literal(edn.show(value))


def to_state(model: str, value: Any) -> Any:
    """What a key holds. A value of the wrong type is left for validation to report."""
    if model != LIST_APPEND or type(value) is not tuple:
        return to_atom(value)
    return value if _PLAIN_TYPES.issuperset(map(type, value)) else tuple(map(to_atom, value))


def to_account(name: Any) -> Any:
    """JSON turns the account numbers in a read into strings, but not those in a transfer."""
    return int(name) if type(name) is str and _INTEGER.fullmatch(name) else to_atom(name)


class _Converter:
    def __init__(self, model: str) -> None:
        self._model = model
        self._first: tuple[int, bool] | None = None
        """The line of the first transaction, and whether it has a key of jepsen.independent."""

    def call_steps(self, recording: Recording, call: Call) -> tuple[Step, ...]:
        invoked = recording.lines[call.invoked]
        if call.argument is None and call.outcome != OK and not has_steps(call.result):
            raise Unreadable(invoked, "the transaction has no :value, so what it may have written is unknown")
        if call.argument is None:
            return self.to_steps(recording.lines[call.completed], call.key, call.result, call.outcome == OK)
        requested = self.to_steps(invoked, call.key, call.argument, is_answered=False)
        if call.outcome != OK or (call.result is None and all(step[0] != "r" for step in requested)):
            return requested
        steps = self.to_steps(recording.lines[call.completed], call.key, call.result, is_answered=True)
        if tuple([(step[0], step[1], None) if step[0] == "r" else step for step in steps]) != requested:
            raise recording.error(call.completed, f"the transaction differs from its invocation on line {invoked}")
        return steps

    def to_steps(self, line: int, outer_key: Any, value: Any, is_answered: bool) -> tuple[Step, ...]:
        if not has_steps(value):
            raise Unreadable(line, f"the :value is {edn.show(value)[:60]}, expected a vector of [f key value] steps")
        wrapper, steps = _unwrap(value)
        prefix = (
            () if outer_key is wrapper is None else tuple(each for each in (outer_key, wrapper) if each is not None)
        )
        self._first = self._first or (line, bool(prefix))
        if bool(prefix) != self._first[1]:
            raise Unreadable(line, f"only one of this transaction and that on line {self._first[0]} is under a key")
        converted = []
        for name, key, operand in steps:
            action = _ACTIONS[name]
            if action == "r":
                operand = to_state(self._model, operand) if is_answered else None
            else:
                operand = to_atom(operand)
            converted.append((action, to_atom((*prefix, key) if prefix else key), operand))
        return tuple(converted)


def _bank_steps(recording: Recording, call: Call) -> tuple[Step, ...]:
    if call.key is not None:
        raise recording.error(call.invoked, "the bank model has no keys; check each bank's history separately")
    if call.function == "transfer":
        value = call.result if _is_transfer(call.result) and call.outcome != FAILED else call.argument
        if not _is_transfer(value):
            raise recording.error(
                call.invoked, f"the :value is {edn.show(value)[:60]}, expected :from, :to and :amount"
            )
        return (("transfer", (to_account(value["from"]), to_account(value["to"])), to_atom(value["amount"])),)
    if call.function != "read":
        raise recording.error(call.invoked, f"the bank model has :transfer and :read, but not :{call.function}")
    if call.outcome != OK:
        return ()
    if not isinstance(call.result, dict | tuple):
        raise recording.error(call.completed, f"the :value is {edn.show(call.result)[:60]}, expected all balances")
    balances = call.result.items() if isinstance(call.result, dict) else enumerate(call.result)
    return tuple([("r", to_account(account), to_atom(balance)) for account, balance in balances])


def _is_transfer(value: Any) -> bool:
    return isinstance(value, dict) and {"from", "to", "amount"} <= value.keys()


def _fill_empty_reads(history: TransactionHistory, calls: list[Call]) -> None:
    """A read that found no accounts has no steps, and would not count as a read."""
    keys = (key if action == "r" else key[0] for each in history for action, key, _ in each.steps)
    absent = (("r", next(keys, 0), None),)
    for index, call in enumerate(calls):
        if call.function == "read" and call.outcome == OK and not call.result:
            history.transactions[index] = replace(history.transactions[index], steps=absent)
