"""Knossos' reading of nil: in its register and multi-register models, a read that returns nil fits any state."""

from typing import Any

from paxoskv.check.formats.jepsen.calls import Recording
from paxoskv.check.formats.jepsen.workloads import KIND_BY_FUNCTION
from paxoskv.check.history import GET, OK, UNKNOWN


def ignore_nil_reads(recording: Recording) -> None:
    """Treat reads of nil as unanswered, and remove them from transactions. Values must be unwrapped."""
    for call in recording.calls:
        if call.outcome != OK:
            continue
        if call.function == "txn":
            steps = call.result
            call.argument, call.result = without_nil_steps(call.argument, steps)
            if call.result != steps:
                recording.ignored["reads of nil"] += len(steps) - len(call.result)
        elif call.result is None and KIND_BY_FUNCTION.get(call.function) == GET:
            call.outcome = UNKNOWN
            recording.ignored["reads of nil"] += 1


def without_nil_steps(argument: Any, result: Any) -> tuple[Any, Any]:
    """A transaction's invocation and completion without the steps that read nil. A malformed one is left as it is."""
    if type(result) is not tuple or not all(type(step) is tuple and len(step) == 3 for step in result):
        return argument, result
    kept = [at for at, (action, _, value) in enumerate(result) if value is not None or action not in ("r", "read")]
    if type(argument) is tuple and len(argument) == len(result):
        argument = tuple(argument[at] for at in kept)
    elif argument is not None:
        return argument, result
    return argument, tuple(result[at] for at in kept)
