"""Converts Jepsen calls to the operations of a `Model`, with hashable values."""

from typing import Any

from paxoskv.check.formats.jepsen.calls import Recording
from paxoskv.check.formats.jepsen.key_value import key_encoder
from paxoskv.check.formats.jepsen.model_values import notation_of, to_model_value
from paxoskv.check.history import OK, OUTCOMES, UNKNOWN
from paxoskv.check.model import Model, ModelHistory, ModelOperation
from paxoskv.check.models import BUILT_IN, Set
from paxoskv.check.tagging import is_same


def to_history(recording: Recording, model: Model[Any], format: str) -> ModelHistory:
    """Raises Unreadable if the model rejects an operation."""
    calls, times = recording.calls, recording.times
    # A user's model gets values as recorded, because only it knows what a pair or a completion means.
    built_in = type(model) in BUILT_IN.values()
    encode_key = key_encoder(calls)
    history = ModelHistory(model, faults=recording.faults)
    history.time_unit, history.ignored = recording.time_unit, recording.ignored
    lines, notation = recording.lines, notation_of(format)
    for call in calls:
        takes_element = built_in and call.function in ("add", "remove", "enqueue")
        argument = call.written_value() if takes_element and call.argument is None else call.argument
        is_checked = isinstance(model, Set) and isinstance(call.result, bool)
        has_result = call.outcome == OK and call.result is not None
        if takes_element and has_result and not is_checked and not is_same(call.result, argument):
            history.ignored[f":{call.function} results that are not the element"] += 1
        try:
            operation = ModelOperation(
                number=recording.numbers[call.invoked],
                client=call.client,
                kind=str(to_model_value(call.function, format)),
                start=times[call.invoked],
                finish=None if call.outcome == UNKNOWN else times[call.completed],
                outcome=OUTCOMES[call.outcome],
                argument=to_model_value(argument, format),
                result=to_model_value(call.result, format) if call.outcome == OK else None,
                key=encode_key(call.key) or b"",
                lines=(lines[call.invoked],)
                if call.outcome == UNKNOWN
                else (lines[call.invoked], lines[call.completed]),
                notation=notation,
            )
            history.add(operation)
        except ValueError as error:
            raise recording.error(call.invoked, str(error)) from None
    return history
