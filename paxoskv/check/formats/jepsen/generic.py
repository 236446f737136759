"""Converts Jepsen calls to the operations of a `Model`, with hashable values."""

from typing import Any

from paxoskv.check.formats.jepsen.calls import Recording
from paxoskv.check.formats.jepsen.key_value import key_encoder
from paxoskv.check.formats.jepsen.model_values import ValueConverter, apply_initial, find_notation, parse_initial
from paxoskv.check.history import FAILED, OK, OUTCOMES, UNKNOWN
from paxoskv.check.model.model import Model, ModelHistory, ModelOperation
from paxoskv.check.model.notation import printing_in
from paxoskv.check.model.tagging import is_same
from paxoskv.check.models import BUILT_IN, EMPTY_QUEUE, Set, TotalQueue


def to_history(recording: Recording, model: Model[Any], format: str, initial: str | bytes | None) -> ModelHistory:
    """`initial` is the text of `--initial`. Raises Unreadable if the model rejects it or an operation."""
    history = ModelHistory(model, faults=recording.faults)
    history.time_unit, history.ignored = recording.time_unit, recording.ignored
    values = [value for call in recording.calls for value in (call.argument, call.result)]
    history.notation = find_notation(values if initial is None else [*values, parse_initial(initial)], format)
    with printing_in(history.notation):
        _add_calls(history, recording, ValueConverter(history, format))
    if initial is not None:
        apply_initial(history, initial, format)
    return history


def _add_calls(history: ModelHistory, recording: Recording, converter: ValueConverter) -> None:
    model, calls, times, lines = history.model, recording.calls, recording.times, recording.lines
    # A user's model gets values as recorded, because only it knows what a pair or a completion means.
    built_in = type(model) in BUILT_IN.values()
    encode_key = key_encoder(calls)
    for call in calls:
        takes_element = built_in and call.function in ("add", "remove", "enqueue")
        argument = call.written_value() if takes_element and call.argument is None else call.argument
        is_checked = isinstance(model, Set) and isinstance(call.result, int) and call.result in (0, 1)
        has_result = call.outcome == OK and call.result is not None
        if takes_element and has_result and not is_checked and not is_same(call.result, argument):
            history.ignored[f":{call.function} results that are not the element"] += 1
        result = call.result if call.outcome == OK else None
        if isinstance(model, TotalQueue) and call.result in EMPTY_QUEUE:
            if call.function == "drain":
                result = None
            elif call.function == "dequeue" and call.outcome == FAILED:
                result = call.result
        try:
            ambiguities = converter.ambiguities
            values = converter.for_model(argument), converter.for_model(result)
            is_ambiguous = converter.ambiguities > ambiguities
            operation = ModelOperation(
                number=recording.numbers[call.invoked],
                client=call.client,
                kind=call.function.encode().decode(),
                start=times[call.invoked],
                finish=None if call.outcome == UNKNOWN else times[call.completed],
                outcome=OUTCOMES[call.outcome],
                argument=values[0],
                result=values[1],
                key=encode_key(call.key) or b"",
                lines=(lines[call.invoked],)
                if call.outcome == UNKNOWN
                else (lines[call.invoked], lines[call.completed]),
                notation=history.notation,
                written=(converter.as_written(argument), converter.as_written(result)) if is_ambiguous else None,
            )
            history.add(operation)
        except ValueError as error:
            raise recording.error(call.invoked, str(error)) from None
