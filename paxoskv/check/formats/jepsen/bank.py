"""Converts the calls of Jepsen's bank workload to transactions."""

import re
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording
from paxoskv.check.formats.jepsen.elle import from_calls, to_atom
from paxoskv.check.history import FAILED, OK
from paxoskv.check.transactions.history import BANK, Step, TransactionHistory

_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,30}")


def to_history(recording: Recording) -> TransactionHistory:
    """Raises Unreadable if a call is neither a transfer nor a read."""
    steps = [_to_steps(recording, call) for call in recording.calls]
    # A read that found no accounts has no steps, and would not count as a read.
    account = next((key if action == "r" else key[0] for each in steps for action, key, _ in each), 0)
    for index, call in enumerate(recording.calls):
        if call.outcome == OK and not steps[index]:
            steps[index] = (("r", account, None),)
    return from_calls(recording, BANK, steps)


def to_account(name: Any) -> Any:
    """JSON turns the account numbers in a read into strings, but not those in a transfer."""
    return int(name) if type(name) is str and _INTEGER.fullmatch(name) else to_atom(name)


def _to_steps(recording: Recording, call: JepsenCall) -> tuple[Step, ...]:
    if call.key is not None:
        raise recording.error(call.invoked, "the bank model has no keys; check each bank's history separately")
    if call.function not in ("transfer", "read"):
        raise recording.error(call.invoked, f"the bank model has :transfer and :read, but not :{call.function}")
    if call.outcome == FAILED or (call.function == "read" and call.outcome != OK):
        return ()
    if call.function == "transfer":
        transfers = {_to_transfer(value) for value in (call.argument, call.result) if _is_transfer(value)}
        if not transfers:
            shown = edn.show(call.argument)[:60]
            raise recording.error(call.invoked, f"the :value is {shown}, expected a map with :from, :to and :amount")
        if len(transfers) > 1:
            invoked = recording.lines[call.invoked]
            raise recording.error(call.completed, f"the transfer differs from its invocation on line {invoked}")
        return tuple(transfers)
    if not isinstance(call.result, dict | tuple):
        raise recording.error(call.completed, f"the :value is {edn.show(call.result)[:60]}, expected all balances")
    balances = call.result.items() if isinstance(call.result, dict) else enumerate(call.result)
    return tuple([("r", to_account(account), to_atom(balance)) for account, balance in balances])


def _is_transfer(value: Any) -> bool:
    return isinstance(value, dict) and {"from", "to", "amount"} <= value.keys()


def _to_transfer(value: dict[Any, Any]) -> Step:
    return "transfer", (to_account(value["from"]), to_account(value["to"])), to_atom(value["amount"])
