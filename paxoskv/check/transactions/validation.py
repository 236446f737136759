"""Checks that a history fits its model, and indexes its writes by value."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

from paxoskv.check.transactions.history import (
    BANK,
    LIST_APPEND,
    WRITE_BY_MODEL,
    Atom,
    Literal,
    Step,
    Transaction,
    TransactionHistory,
)
from paxoskv.check.transactions.text import describe_step, label, show

_ATOMS = frozenset((int, str, Literal))


class InvalidTransaction(ValueError):
    """A transaction does not fit the model, so there is no verdict. `number` is 0 if the initial state does not."""

    def __init__(self, number: int, problem: str) -> None:
        super().__init__(f"transaction {number}: {problem}" if number else problem)
        self.number = number
        self.problem = problem


class Write(NamedTuple):
    """Where a value comes from."""

    writer: int
    """The transaction's index in the history."""
    previous: Atom | None
    """What the same transaction had written to the key just before."""
    is_final: bool
    """Whether it is the transaction's last write to the key."""


Writes = dict[Atom, dict[Atom, Write]]
"""By key, then by value."""


def check_step(model: str, step: Step) -> None:
    """Raise ValueError unless `model` has such a step."""
    action, key, value = step
    if action == "r":
        _require_atom(key, "a key")
        check_state(model, value)
    elif action != WRITE_BY_MODEL[model]:
        raise ValueError(f'the {model} model has the steps "r" and "{WRITE_BY_MODEL[model]}", but not {show(action)}')
    elif model != BANK:
        _require_atom(key, "a key")
        _require_atom(value, "a written value")
    elif type(key) is not tuple or len(key) != 2 or not _ATOMS.issuperset(map(type, key)):
        raise ValueError(f"a transfer needs two accounts, not {show(key)}")
    elif type(value) is not int:
        raise ValueError(f"the amount of a transfer must be an integer, not {show(value)}")


def check_state(model: str, value: Any) -> None:
    """Raise ValueError unless a key of `model` can hold `value`."""
    if value is None:
        return
    if model == LIST_APPEND:
        if type(value) is not tuple or not _ATOMS.issuperset(map(type, value)):
            raise ValueError(f"the {model} model needs a list of integers or strings, not {show(value)}")
    elif model != BANK:
        _require_atom(value, "a register's value")
    elif type(value) is not int:
        raise ValueError(f"a balance must be an integer, not {show(value)}")


def _require_atom(value: Any, what: str) -> None:
    if type(value) not in _ATOMS:
        raise ValueError(f"{what} must be an integer or a string, not {show(value)}")


def check_history(history: TransactionHistory, transactions: Iterable[Transaction]) -> None:
    """Raise InvalidTransaction unless the initial state and all steps fit the model."""
    model, number = history.model, 0
    numbers = set()
    try:
        for key, value in history.initial.items():
            check_step(model, ("r", key, value))
            if model == LIST_APPEND and value and len(set(value)) < len(value):
                raise ValueError(f"the elements of {show(value)} must be distinct")
        for transaction in transactions:
            number = transaction.number
            if number in numbers:
                raise ValueError("another transaction has the same number")
            numbers.add(number)
            for step in transaction.steps:
                check_step(model, step)
            if model == BANK:
                _check_bank_transaction(transaction)
    except ValueError as error:
        raise InvalidTransaction(number, str(error) if numbers else f"the initial state is invalid: {error}") from None


def _check_bank_transaction(transaction: Transaction) -> None:
    if transaction.outcome == "ok" and not transaction.steps:
        raise ValueError("it committed without a step; if a read found no accounts, record a balance of null or None")
    accounts = [key for action, key, _ in transaction.steps if action == "r"]
    if accounts and len(accounts) < len(transaction.steps):
        raise ValueError("a bank transaction either transfers or reads all accounts; leave out a transfer's own reads")
    if len(set(accounts)) < len(accounts):
        raise ValueError("it reads an account twice; record each pass over the accounts as a transaction")


def index_writes(history: TransactionHistory, transactions: Iterable[Transaction]) -> Writes:
    """Raises InvalidTransaction if a value is not unique. Only a failed attempt may share one with its retry."""
    writes: Writes = defaultdict(dict)
    everything = history.transactions
    for index, transaction in enumerate(transactions):
        latest: dict[Atom, Atom] = {}
        for step in transaction.steps:
            action, key, value = step
            if action == "r":
                continue
            by_value = writes[key]
            other = by_value.get(value)
            if transaction.outcome == "failed":
                if other is None:
                    by_value[value] = Write(index, None, True)
                continue
            if other is not None and everything[other.writer].outcome != "failed":
                raise _not_unique(history, transaction, step, f"{label(everything[other.writer])} does too")
            previous = latest.get(key)
            if previous is not None:
                by_value[previous] = by_value[previous]._replace(is_final=False)
            by_value[value], latest[key] = Write(index, previous, True), value
    for key, state in history.initial.items():
        for value in (state or ()) if history.model == LIST_APPEND else (state,):
            if (write := writes.get(key, {}).get(value)) and everything[write.writer].outcome != "failed":
                step = (WRITE_BY_MODEL[history.model], key, value)
                raise _not_unique(history, everything[write.writer], step, "the initial state has that value too")
    return dict(writes)


def _not_unique(history: TransactionHistory, transaction: Transaction, step: Step, other: str) -> InvalidTransaction:
    remedy = "" if history.model == LIST_APPEND else ", or check strict serializability with --model multi-register"
    return InvalidTransaction(
        transaction.number,
        f'it has the step "{describe_step(step, False)}", and {other}, so a read would not identify its writer; '
        f"write each value only once per key{remedy}",
    )
