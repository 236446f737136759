"""Tells whether any call of a history observed the state. If none did, even a store that loses every write passes."""

from typing import Any

from paxoskv.check.history import CAS, FAILED, GET, OK, SWAP, UNKNOWN, Columns, History
from paxoskv.check.model import Model, ModelHistory, ModelOperation
from paxoskv.check.models import MultiRegister, Queue, Set


def is_blind(history: History | ModelHistory) -> bool:
    """Whether it is known that no answered call depends on the state."""
    if isinstance(history, History):
        return not any(_has_observation(history.columns(key)) for key in history.keys)
    try:
        return _is_model_blind(history)
    except Exception:
        # A model need not expect the failed calls that it is asked about here, and a warning must not cost the verdict.
        return False


def _is_model_blind(history: ModelHistory) -> bool:
    model = history.model
    if isinstance(model, Set | Queue | MultiRegister):
        return not any(each.answered and _observes(model, each) for each in history)
    # Any operation of another model may observe the state, as an acquire does. Only its declared reads are known to.
    if any(each.answered and (each.result is not None or model.is_read_only(each)) for each in history):
        return False
    return any(map(model.is_read_only, history))


def _has_observation(columns: Columns) -> bool:
    rows = zip(columns.kinds, columns.outcomes, columns.conditions, columns.results, strict=True)
    return any(
        outcome not in (FAILED, UNKNOWN)
        and (outcome != OK or kind in (GET, CAS, SWAP) or condition is not None or result is not None)
        for kind, outcome, condition, result in rows
    )


def _observes(model: Model[Any], operation: ModelOperation) -> bool:
    if isinstance(model, MultiRegister) and operation.kind == "txn":
        steps = operation.result or operation.argument or ()
        return any(action in ("read", "r") for action, _, _ in steps)
    if operation.kind in ("add", "remove"):
        return isinstance(operation.result, bool)
    return operation.kind != "enqueue"
