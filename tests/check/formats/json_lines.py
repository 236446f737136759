"""Writing and checking small histories in JSON Lines."""

import io
import json

from check.formats.jepsen_lines import call
from paxoskv.check import Model, check, read
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import load_model


def load(text, model=None, **options):
    source = io.BytesIO(text.encode())
    if model is None:
        return read(source, **options)
    return read_for_model(source, load_model(model) if isinstance(model, str) else model, **options)


def outcome(text, model=None, **options):
    history = load(text, model, **options)
    return history.keying.source, check(history).verdict.value


def failed(function, argument="nil"):
    return call(function, argument, process=7).replace(":ok", ":fail")


def line(kind, start, **fields):
    return json.dumps({"client": 1, "kind": kind, "start": start, "finish": start + 1, **fields}) + "\n"


class Echo(Model):
    def initial(self):
        return None

    def step(self, state, operation):
        if operation.argument == 5:
            yield state
