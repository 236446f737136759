"""Converts Jepsen calls to the operations of a `Model`, with plain, hashable Python values."""

from typing import Any

from paxoskv.check.formats.jepsen.calls import Call, Recording
from paxoskv.check.formats.jepsen.key_value import key_encoder
from paxoskv.check.history import OK, OUTCOMES, UNKNOWN
from paxoskv.check.model import Model, ModelHistory, ModelOperation
from paxoskv.check.models import BUILT_IN, Mutex, Set


def to_history(recording: Recording, model: Model[Any]) -> ModelHistory:
    """Raises Unreadable if the model rejects an operation."""
    calls, times = recording.calls, recording.times
    # A user's model gets values as recorded, because only it knows what a pair or a completion means.
    built_in = type(model) in BUILT_IN.values()
    if built_in and all(_has_wrapped_key(call, model) for call in calls):
        recording.split_keys(calls)
    encode_key = key_encoder(calls)
    history = ModelHistory(model, faults=recording.faults)
    history.time_unit, history.ignored = recording.time_unit, recording.ignored
    for call in calls:
        takes_element = built_in and call.function in ("add", "remove", "enqueue")
        argument = call.written_value() if takes_element and call.argument is None else call.argument
        is_checked = isinstance(model, Set) and isinstance(call.result, bool)
        if takes_element and call.outcome == OK and call.result not in (None, argument) and not is_checked:
            history.ignored[f":{call.function} results that are not the element"] += 1
        try:
            operation = ModelOperation(
                number=recording.numbers[call.invoked],
                client=call.client,
                kind=_to_plain(call.function),
                start=times[call.invoked],
                finish=None if call.outcome == UNKNOWN else times[call.completed],
                outcome=OUTCOMES[call.outcome],
                argument=_to_plain(argument),
                result=_to_plain(call.result) if call.outcome == OK else None,
                key=encode_key(call.key) or b"",
            )
            history.add(operation)
        except ValueError as error:
            raise recording.error(call.invoked, str(error)) from None
    return history


def _has_wrapped_key(call: Call, model: Model[Any]) -> bool:
    if call.key is not None or not call.has_pairs() or type(call.argument[0]) is tuple:
        return False
    # Lock operations take no argument, so only [key nil] names a lock.
    return not isinstance(model, Mutex) or call.argument[1] is None


def _to_plain(value: Any) -> Any:
    """Convert keywords and symbols to strings, and maps to frozensets of (key, value) pairs."""
    if isinstance(value, str):
        return value.encode().decode()  # Also rejects input that was not UTF-8.
    if isinstance(value, dict):
        return frozenset(map(_to_plain, value.items()))
    if isinstance(value, tuple | frozenset):
        return type(value)(map(_to_plain, value))
    return value
