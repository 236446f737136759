"""Small histories for tests of models."""

import io
import json
from typing import Any

from paxoskv.check import Model, ModelOperation, check
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import Queue, Set


class SearchedQueue(Queue):
    """A subclass gets the general search, even if its elements are distinct."""


class SearchedSet(Set):
    """The same for a set."""


def sequence(*calls: tuple[str, Any, Any], origin: int = 0) -> list[ModelOperation]:
    """Answered calls that do not overlap, each given as (kind, argument, result)."""
    return [
        ModelOperation(at, at % 3, kind, origin + 2 * at, origin + 2 * at + 1, "ok", argument, result)
        for at, (kind, argument, result) in enumerate(calls, 1)
    ]


class Anything(Model):
    def initial(self):
        return 0

    def step(self, state, operation):
        yield state


def history_of(model, text, **options):
    return read_for_model(io.BytesIO(text.encode()), model, **options)


def passes(model, text, **options):
    return check(history_of(model, text, **options)).verdict.value == "ok"


def json_call(function, argument, result):
    entries = (("invoke", argument), ("ok", result))
    return "".join(json.dumps({"process": 0, "type": t, "f": function, "value": v}) + "\n" for t, v in entries)
