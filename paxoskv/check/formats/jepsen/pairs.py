"""Unwraps values of the form [key value], as jepsen.independent writes them. `formats.keys` decides when to do so."""

import functools
from collections.abc import Sequence
from typing import Any

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import Call, Recording, is_pair, key_mismatch
from paxoskv.check.history import OK
from paxoskv.check.tagging import is_same


def is_wrapped(call: Call) -> bool:
    """Whether the call's argument could be [key value]."""
    value = call.argument
    if type(value) is not tuple or len(value) != 2 or value[0] is None:
        return False
    return call.function != "cas" or is_pair(value[1])


def unwrap(recording: Recording, calls: Sequence[Call], *, reads_collections: bool) -> None:
    """Move the key of each call to its `inner_key`. A completion may repeat the key or leave it out."""
    for call in calls:
        call.inner_key, call.argument = call.argument
    answers = _Answers(calls, reads_collections)
    for call in calls:
        result = call.result
        if type(result) is not tuple or len(result) != 2:
            if call.outcome != OK:
                call.result = None
        elif call.outcome != OK:
            call.result = result[1]
        elif not answers.is_bare(result):
            if not is_same(result[0], call.inner_key):
                raise key_mismatch(call, result[0], call.inner_key, recording.lines)
            call.result = result[1]


class _Answers:
    """Tells a completion of the form [key value] from a bare value that happens to have two elements."""

    def __init__(self, calls: Sequence[Call], reads_collections: bool) -> None:
        self._calls = calls
        self._reads_collections = reads_collections
        self._some_lack_keys = any(
            call.outcome == OK
            and (result := call.result) is not None
            and (type(result) is not tuple or len(result) != 2 or not is_same(result[0], call.inner_key))
            for call in calls
        )

    def is_bare(self, pair: tuple[Any, Any]) -> bool:
        """Whether the pair was written as one value, or is a collection of two elements that were added."""
        if self._some_lack_keys and edn.show(pair) in self._written:
            return True
        # The value in [key value] would be a collection or an appended string, and never a number.
        if self._reads_collections and (self._some_lack_keys or type(pair[1]) is int):
            return all(edn.show(element) in self._written for element in pair)
        return False

    @functools.cached_property
    def _written(self) -> set[str]:
        written = {edn.show(call.argument) for call in self._calls if call.argument is not None}
        return written | {edn.show(call.argument[1]) for call in self._calls if call.function == "cas"}
