"""The last stage of reading transactions in any format: the initial state from --initial, and validation."""

from collections.abc import Mapping
from typing import Any

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.bank import to_account
from paxoskv.check.formats.jepsen.elle import to_atom, to_state
from paxoskv.check.formats.jepsen.model_values import parse_initial
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.transactions.history import BANK, TransactionHistory
from paxoskv.check.transactions.text import show
from paxoskv.check.transactions.validation import InvalidTransaction, check_history, index_writes


def complete(history: TransactionHistory, initial: str | bytes | None, lines: Mapping[int, int]) -> None:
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


def _parse_initial(history: TransactionHistory, text: str | bytes) -> dict[Any, Any]:
    """A map gives each key its own state. Any other value is the state of every key."""
    steps = (step for transaction in history for step in transaction.steps)
    keys = dict.fromkeys(each for action, key, _ in steps for each in (key if action == "transfer" else (key,)))
    value = parse_initial(text)
    if not isinstance(value, dict):
        return dict.fromkeys(keys, _to_initial_state(history.model, value))
    initial = {}
    for name, state in value.items():
        # JSON can only have strings as names.
        key = next((each for each in (to_atom(name), to_account(name)) if each in keys), None)
        if key is None:
            raise Unreadable(0, f"--initial has the key {show(to_atom(name))}, which no transaction uses")
        initial[key] = _to_initial_state(history.model, state)
    return initial


def _to_initial_state(model: str, value: Any) -> Any:
    if type(value) is edn.Symbol:
        raise Unreadable(0, f"--initial has the symbol {value}; write text in double quotes")
    return to_state(model, value)
