"""Converts Jepsen calls to key-value operations on bytes.

A register value becomes its EDN text, and nil an absent key. A list becomes its elements, each followed by a space, so
that appending an element is appending bytes. If strings are appended to strings, values are the strings themselves.

No key-value operation deletes a key only if it holds a given value. In a history with a compare-and-set to nil, nil is
therefore an ordinary value, which every key holds at first.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen import knossos, workloads
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording, is_pair
from paxoskv.check.formats.jepsen.workloads import DECREMENTS, KIND_BY_FUNCTION, KINDS_BY_MODEL
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import (
    APPEND,
    CAS,
    DELETE,
    FAILED,
    GET,
    INCR,
    OK,
    PUT,
    SWAP,
    UNKNOWN,
    Answer,
    Argument,
    History,
    Row,
    Value,
)
from paxoskv.check.model.tagging import is_same
from paxoskv.check.stored_values import NIL, NOT_A_STRING, PLAIN_STRING

_BATCH_CALLS: Final = 50_000


def add_calls(recording: Recording, history: History, model: str, initial: Value, nil_reads: str = "absent") -> None:
    """Move calls that have their keys into `history`. `initial` is every key's initial value, in EDN."""
    workloads.split_versions(recording)
    if nil_reads == "any":
        knossos.ignore_nil_reads(recording)
    converter = _Converter(recording, model, workloads.find_kinds(recording, model, initial is not None))
    _skip_writes_of_unknown_values(recording)
    calls = recording.calls
    encode_key = key_encoder(calls)
    # Calls are released in batches, so that a large history is never in memory twice.
    while calls:
        rows: defaultdict[bytes, list[Row]] = defaultdict(list)
        for call in calls[:_BATCH_CALLS]:
            try:
                rows[encode_key(call.key) or b""].append(converter.to_row(call))
            except UnicodeEncodeError:
                raise recording.error(call.invoked, "the operation's key or value is not valid UTF-8") from None
        del calls[:_BATCH_CALLS]
        for key, batch in rows.items():
            history.extend(key, batch)
    value = converter.encode_initial(b"nil" if initial is None else initial)
    if value is not None:
        history.initial.update(dict.fromkeys(history.keys, (value, None)))
    history.notation = converter.notation


def _skip_writes_of_unknown_values(recording: Recording) -> None:
    """Where writes report their value on completion, a crashed write of nil is not a delete: its value is unknown."""
    writes = [call for call in recording.calls if call.argument is None and KIND_BY_FUNCTION[call.function] == PUT]
    crashed = [call for call in writes if call.outcome == UNKNOWN and call.operand() is None]
    if crashed and any(call.outcome == OK and call.result is not None for call in writes):
        recording.skip(crashed, "crashed writes without a value")
        recording.warnings.append(
            f"line {recording.lines[crashed[0].invoked]}: a crashed write has no value and was skipped, so a read of "
            "its value is reported as a violation; record values in invocations"
        )


def key_encoder(calls: list[JepsenCall]) -> Callable[[Any], Value]:
    """Keys are plain text if all are strings. Otherwise they are EDN, which keeps 1 and "1" apart."""
    return _encode_string if {type(call.key) for call in calls} <= {str, type(None)} else _encode_value


class _Converter:
    """Converts calls to rows, with the conventions that the history as a whole follows."""

    def __init__(self, recording: Recording, model: str, kinds: set[int]) -> None:
        self._recording = recording
        calls = recording.calls
        self._unwritten: Value = None
        if APPEND in kinds and _appends_strings(calls):
            self.notation, self._encode, self._unwritten = "edn-string", _encode_string, b""
        elif APPEND in kinds or model == "append" or kinds == {GET}:
            self.notation, self._encode = "edn-list", _encode_list
        else:
            self.notation, self._encode = "edn", _encode_value
        if kinds <= KINDS_BY_MODEL["counter"] and (INCR in kinds or model == "counter"):
            self._unwritten = b"0"
        self._nil_is_value = self._unwritten is None and CAS in kinds and any(map(self._swaps_to_nil, calls))
        if self._nil_is_value:
            self._unwritten = NIL if self.notation == "edn" else b""
            self._refuse_tests_for_absence()
        self._returning_totals = {call.function for call in calls if _returns_total(call)} if INCR in kinds else set()

    def _swaps_to_nil(self, call: JepsenCall) -> bool:
        if call.function != "cas" or call.outcome == FAILED:
            return False
        value = call.written_value()
        value = value if is_pair(value) else call.argument
        return is_pair(value) and not value[1] and self._encode(value[1]) is None

    def _refuse_tests_for_absence(self) -> None:
        """Refuse the operations that need nil to be an absent key."""
        for call in self._recording.calls:
            kind = KIND_BY_FUNCTION[call.function]
            if kind == INCR or (kind == DELETE and call.outcome == OK and isinstance(call.result, bool)):
                what = "an increment" if kind == INCR else "the result of a delete"
                raise self._recording.error(call.invoked, f"{what} cannot be checked in a history with a :cas to nil")

    def encode_initial(self, text: bytes) -> Value:
        try:
            [value] = edn.parse(text.decode())
            return self._encode_state(value)
        except Unreadable, ValueError:
            shown = text.decode(errors="backslashreplace")[:60]
            raise Unreadable(
                0, f"the initial value is {shown}, expected one value in EDN: 1, [1 2], or text in double quotes"
            ) from None

    def to_row(self, call: JepsenCall) -> Row:
        kind, outcome = KIND_BY_FUNCTION[call.function], call.outcome
        argument: Argument = None
        condition: Argument = None
        result: Answer = None
        if kind == GET:
            result = self._encode_state(call.result) if outcome == OK else None
        elif kind in (PUT, DELETE):
            value = call.operand() if kind == PUT else None
            if outcome == OK and kind == DELETE and isinstance(call.result, bool):
                result = call.result
            elif (
                outcome == OK
                and call.result is not None
                and not (is_same(call.result, value) or is_same(call.result, call.argument))
            ):
                self._recording.ignored[f":{call.function} results that are not the written value"] += 1
            argument = self._encode_state(value)
            kind = DELETE if argument is None else PUT
        elif kind == CAS:
            condition, argument = self._convert_cas(call)
        elif kind == INCR:
            argument, result = self._convert_increment(call)
        elif kind == APPEND:
            argument = self._convert_append(call)
        else:
            assert kind == SWAP
            argument = self._encode(call.argument)
            if argument is None:
                raise self._invalid(call, call.argument, "the value to write")
            result = self._encode_state(call.result) if outcome == OK else None
        times = self._recording.times
        number, start = self._recording.numbers[call.invoked], times[call.invoked]
        finish = math.inf if outcome == UNKNOWN else times[call.completed]
        # Version 0 means an absent key, which does not exist if nil is a value.
        version = None if self._nil_is_value and not call.version else call.version
        return number, call.client, kind, start, finish, outcome, argument, condition, result, version

    def _encode_state(self, value: Any) -> Value:
        encoded = self._encode(value)
        return self._unwritten if encoded is None else encoded

    def _convert_cas(self, call: JepsenCall) -> tuple[Value, bytes]:
        value = call.written_value()
        if value is not False and not is_pair(value) and is_pair(call.argument):
            self._recording.ignored[":cas results that are not [old new]"] += 1
            value = call.argument
        if not is_pair(value):
            raise self._invalid(call, value, "[old new]")
        new = self._encode_state(value[1])
        return self._encode_state(value[0]), NIL if new is None else new

    def _convert_increment(self, call: JepsenCall) -> tuple[int, int | None]:
        if call.function in self._returning_totals:
            amount, total = call.argument, call.result if call.outcome == OK else None
        else:
            amount, total = call.written_value(), None
        for value in (amount, total):
            if value is not None and type(value) is not int:
                raise self._invalid(call, value, "an integer")
        amount = 1 if amount is None else amount
        return -amount if call.function in DECREMENTS else amount, total

    def _convert_append(self, call: JepsenCall) -> bytes:
        value = call.operand()
        if call.outcome == OK and call.result is not None and not is_same(value, call.result):
            self._recording.ignored[":append results that are not the appended value"] += 1
        text: str = value if self.notation == "edn-string" else edn.show(value) + " "
        return text.encode()

    def _invalid(self, call: JepsenCall, value: Any, expected: str) -> Unreadable:
        entry = call.invoked if value == call.argument else call.completed
        return self._recording.error(entry, f"the :value of :{call.function} is {edn.show(value)}, expected {expected}")


def _returns_total(call: JepsenCall) -> bool:
    """Whether an increment completes with the counter's new value instead of repeating its amount."""
    if KIND_BY_FUNCTION[call.function] != INCR or call.outcome != OK or call.result in (None, call.argument):
        return False
    return call.argument is not None or call.function != "add"


def _appends_strings(calls: list[JepsenCall]) -> bool:
    """Whether appends extend a string rather than add elements to a list."""
    if not all(type(call.operand()) is str for call in calls if call.function == "append"):
        return False
    results = (
        call.result if call.function == "cas" and is_pair(call.result) else (call.result,)
        for call in calls
        if call.outcome == OK
    )
    return not any(isinstance(value, tuple) for values in results for value in values)


def _encode_value(value: Any) -> Value:
    """Encode as EDN, leaving out the quotes of a string that needs none."""
    if type(value) is int:
        return b"%d" % value
    if value is None:
        return None
    return (value if type(value) is str and PLAIN_STRING.match(value) else edn.show(value)).encode()


def _encode_list(value: Any) -> Value:
    """Encode a list as its elements. An empty list is an absent key."""
    if isinstance(value, tuple):
        return "".join([f"{each} " if type(each) is int else edn.show(each) + " " for each in value]).encode() or None
    return _encode_value(value)


def _encode_string(value: Any) -> Value:
    if type(value) is str:
        return value.encode()
    # A symbol may be a string that a log printed without quotes.
    return (
        _encode_value(value)
        if value is None or type(value) is edn.Symbol
        else (NOT_A_STRING + edn.show(value)).encode()
    )
