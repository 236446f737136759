"""The last stage of reading transactions in any format: the initial state from --initial, and validation."""

import json
from collections.abc import Mapping
from typing import Any

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.bank import to_account
from paxoskv.check.formats.jepsen.elle import to_atom, to_state
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.transactions.history import BANK, TransactionHistory
from paxoskv.check.transactions.text import show
from paxoskv.check.transactions.validation import InvalidTransaction, check_history, index_writes


def complete(history: TransactionHistory, initial: bytes | None, lines: Mapping[int, int]) -> None:
    """Apply `initial` and validate. `lines` maps transaction numbers to line numbers. Raises Unreadable."""
    try:
        check_history(history, history)
        if initial is not None:
            history.initial = _parse_initial(history, initial) | history.initial
            check_history(history, ())
        if history.model != BANK:
            index_writes(history, history)
    except InvalidTransaction as error:
        raise Unreadable(lines.get(error.number, error.number), error.problem) from None


def _parse_initial(history: TransactionHistory, text: bytes) -> dict[Any, Any]:
    """A map gives each key its own state. Any other value is the state of every key."""
    steps = (step for transaction in history for step in transaction.steps)
    keys = dict.fromkeys(each for action, key, _ in steps for each in (key if action == "transfer" else (key,)))
    value = _parse_value(text)
    if not isinstance(value, dict):
        return dict.fromkeys(keys, to_state(history.model, value))
    initial = {}
    for name, state in value.items():
        # JSON can only have strings as names.
        key = next((each for each in (to_atom(name), to_account(name)) if each in keys), None)
        if key is None:
            raise Unreadable(0, f"--initial has the key {show(to_atom(name))}, which no transaction uses")
        initial[key] = to_state(history.model, state)
    return initial


def _parse_value(text: bytes) -> Any:
    try:
        value = json.loads(text)
        if isinstance(value, dict):
            return {name: tuple(state) if isinstance(state, list) else state for name, state in value.items()}
    except (ValueError, RecursionError):
        pass
    try:
        [value] = edn.parse(text.decode())
    except (Unreadable, ValueError):
        value = edn.Symbol()
    if type(value) is edn.Symbol:
        shown = text.decode(errors="backslashreplace")[:60]
        raise Unreadable(0, f"--initial is {shown}, expected one value for all keys, or a map such as {{0 50, 1 50}}")
    return value
