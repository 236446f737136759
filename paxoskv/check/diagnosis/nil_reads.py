"""Detects histories that fail only on reads of nil, which fit any state in Knossos' register models."""

from dataclasses import replace
from typing import Final

from paxoskv.check.checker import check
from paxoskv.check.formats.jepsen.knossos import without_nil_steps
from paxoskv.check.history import GET, OK, History
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.models import MultiRegister
from paxoskv.check.stored_values import NIL
from paxoskv.check.verdict import Result, Verdict

_NILS: Final = (None, NIL)


def fails_only_on_nil_reads(history: History | ModelHistory, result: Result, *, budget: int, timeout: float) -> bool:
    """Whether a Jepsen history of registers with a violation is verified to pass with `--nil-reads any`."""
    if not result.violations:
        return False
    # Ignoring reads cannot break a key that passed.
    keys = [each.key for each in result.keys if each.verdict is not Verdict.OK]
    relaxed = _relax_registers(history, keys) if isinstance(history, History) else _relax_transactions(history, keys)
    if relaxed is None:
        return False
    return all(each.verdict is Verdict.OK for each in check(relaxed, budget=budget, timeout=timeout).keys)


def _relax_registers(history: History, keys: list[bytes]) -> History | None:
    if history.notation != "edn":
        return None
    relaxed = History()
    relaxed.initial = history.initial
    changed = False
    for key in keys:
        columns = history.columns(key)
        cells = zip(zip(*columns.lists(), strict=True), columns.kinds, columns.outcomes, columns.results, strict=True)
        rows = [row for row, kind, outcome, value in cells if not (kind == GET and outcome == OK and value in _NILS)]
        changed = changed or len(rows) < len(columns)
        if rows:
            relaxed.extend(key, rows)
    return relaxed if changed else None


def _relax_transactions(history: ModelHistory, keys: list[bytes]) -> ModelHistory | None:
    if not isinstance(history.model, MultiRegister) or type(history.model).step is not MultiRegister.step:
        return None
    relaxed = ModelHistory(history.model)
    relaxed.initial = history.initial
    changed = False
    for key in keys:
        for operation in history.operations(key):
            argument, result = without_nil_steps(operation.argument, operation.result)
            changed = changed or result != operation.result
            relaxed.add(replace(operation, argument=argument, result=result))
    return relaxed if changed else None
