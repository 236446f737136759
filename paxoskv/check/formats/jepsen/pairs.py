"""Unwraps values of the form [key value], as jepsen.independent writes them. `formats.keys` decides when to do so."""

import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Literal

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording, is_pair, key_mismatch
from paxoskv.check.history import FAILED, OK
from paxoskv.check.model.tagging import is_same
from paxoskv.check.models import EMPTY_QUEUE

Form = Literal["wrapped", "bare", "either"]
"""Whether the completions of a function are [key value], the value alone, or fit both."""


def is_wrapped(call: JepsenCall) -> bool:
    """Whether the call's argument could be [key value]."""
    value = call.argument
    if type(value) is not tuple or len(value) != 2 or value[0] is None:
        return False
    return call.function != "cas" or is_pair(value[1])


def unwrap(recording: Recording, calls: Sequence[JepsenCall], collection_reads: Collection[str]) -> dict[str, Form]:
    """Move the key of each call to its `inner_key`, and return the form of each function that has results.

    Results that fit either form are left as they are. `collection_reads` are the functions that return collections.
    """
    answered: defaultdict[str, list[JepsenCall]] = defaultdict(list)
    for call in calls:
        call.inner_key, call.argument = call.argument
        if call.outcome != OK:
            # The word that says that a queue was empty may come without the key.
            is_empty = call.function == "dequeue" and call.outcome == FAILED and call.result in EMPTY_QUEUE
            call.result = call.result[1] if is_pair(call.result) else call.result if is_empty else None
        elif call.result is not None:
            answered[call.function].append(call)
    answers = _Answers(calls, collection_reads)
    forms = {function: answers.find_form(each) for function, each in answered.items()}
    for function, form in forms.items():
        if form == "wrapped":
            unwrap_results(recording, answered[function])
    return forms


def unwrap_results(recording: Recording, calls: Iterable[JepsenCall]) -> None:
    """Remove the key from each result of two elements. Raises Unreadable if it is not the call's key."""
    for call in calls:
        if call.outcome == OK and is_pair(call.result):
            key, call.result = call.result
            if not is_same(key, call.inner_key):
                raise key_mismatch(call, key, call.inner_key, recording.lines)


class _Answers:
    """Tells completions of the form [key value] from bare values that happen to have two elements."""

    def __init__(self, calls: Sequence[JepsenCall], collection_reads: Collection[str]) -> None:
        self._calls = calls
        self._collection_reads = collection_reads

    def find_form(self, calls: list[JepsenCall]) -> Form:
        """The form of one function's results."""
        doubtful = [call for call in calls if is_pair(call.result)]
        if not doubtful:
            return "bare"
        has_other_first = False
        for call in doubtful:
            key, value = call.result
            if not is_same(key, call.inner_key):
                has_other_first = True
            elif is_same(value, call.argument) or not self._may_be_bare(call):
                return "wrapped"
        if has_other_first:
            # Without a sign of bare values, the other first element is a wrong key, which `unwrap_results` reports.
            return "bare" if len(doubtful) < len(calls) or all(map(self._may_be_bare, doubtful)) else "wrapped"
        # The value in a wrapped collection is a collection itself, or an appended string.
        if calls[0].function in self._collection_reads and not all(
            isinstance(call.result[1], tuple | frozenset | str | None) for call in doubtful
        ):
            return "bare"
        return "either"

    def _may_be_bare(self, call: JepsenCall) -> bool:
        """Whether the call's key was given its result as one value, or both elements of it."""
        if call.function == "cas":
            return is_same(call.result, call.argument)
        if not self._written:
            return False
        written = self._written.get(edn.show(call.inner_key), set())
        if call.function in self._collection_reads and written.issuperset(map(edn.show, call.result)):
            return True
        return edn.show(call.result) in written

    @functools.cached_property
    def _written(self) -> dict[str, set[str]]:
        """By key, the arguments that a result of two elements could consist of."""
        written: defaultdict[str, set[str]] = defaultdict(set)
        for call in self._calls:
            value = call.argument[1] if call.function == "cas" else call.argument
            if value is None and call.function in ("add", "append") and not is_pair(call.result):
                value = call.result  # The client chose the element.
            if is_pair(value) or (self._collection_reads and value is not None):
                written[edn.show(call.inner_key)].add(edn.show(value))
        return written
