"""Detects multi-register histories that fail only because their registers did not start empty.

Knossos' multi-register model has no default initial state, and a history does not record the one that its test chose.
A read that ends before any write of its value starts can only have seen the initial value. If such reads agree on each
register, the history is checked again with their values.
"""

import copy
import math
import shlex
import time
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from paxoskv.check.checker import check
from paxoskv.check.formats.jepsen.model_values import apply_initial
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.key_value.normal import Tick
from paxoskv.check.model.model import UNSET, ModelHistory, ModelOperation
from paxoskv.check.model.notation import abbreviate, format_edn, printing_in
from paxoskv.check.model.tagging import tag_types
from paxoskv.check.model.values import FrozenMap
from paxoskv.check.models import MultiRegister, accesses
from paxoskv.check.sentences import printable
from paxoskv.check.verdict import Result, Verdict


@dataclass(frozen=True, slots=True)
class Suggestion:
    """Initial values that explain a failure."""

    initial: str
    """The argument for `--initial`."""
    refusal: str | None
    """Why the failure must not be reported as a violation. None if the history writes the values too: a read that comes
    before such a write may well be a violation."""


class _Read(NamedTuple):
    operation: ModelOperation
    register: Hashable
    value: Hashable
    is_written: bool
    """Whether any call, even a failed or a later one, writes this value to this register."""


def suggest_registers(
    history: ModelHistory, result: Result, *, budget: int, timeout: float, tick: Tick | None = None
) -> Suggestion | None:
    """Initial values with which a failed multi-register history has no violation, if its reads suggest any."""
    if not result.violations or history.initial is not UNSET or not _is_multi_register(type(history.model)):
        return None
    reads: dict[Hashable, _Read] = {}
    unwritten: dict[Hashable, _Read] = {}
    for read in sorted(_early_reads(history), key=lambda each: each.operation.number):
        if reads.setdefault(read.register, read).value != read.value:
            return None
        if read.value is not None and not read.is_written:
            unwritten.setdefault(read.value, read)
    values = {register: read.value for register, read in reads.items() if read.value is not None}
    if not values:
        return None
    is_ambiguous = all(value in unwritten for value in values.values())
    deadline = time.perf_counter() + timeout
    suggestion = None
    for candidate in _candidates(values, len(reads)):
        initial = format_edn(candidate, history.notation)
        assumed = copy.copy(history)
        try:
            apply_initial(assumed, initial, "jepsen-edn")
        except Unreadable:
            continue
        verdict = check(assumed, budget=budget, timeout=max(0.0, deadline - time.perf_counter()), tick=tick).verdict
        if is_ambiguous and verdict is not Verdict.ILLEGAL:
            suggestion = Suggestion(initial, _refusal(next(iter(unwritten.values())), initial, verdict))
        if verdict is Verdict.OK:
            return suggestion or Suggestion(initial, None)
    return suggestion


def _is_multi_register(kind: type) -> bool:
    return all(getattr(kind, name) is getattr(MultiRegister, name) for name in ("initial", "validate", "step"))


def _candidates(values: dict[Hashable, Hashable], registers_read: int) -> Iterator[Any]:
    """One value for all registers if the reads allow that, then a map."""
    first, *others = set(values.values())
    if not others and len(values) == registers_read and not isinstance(first, FrozenMap):
        yield first
    yield values


def _early_reads(history: ModelHistory) -> Iterator[_Read]:
    """The reads that no write can explain."""
    first_written: dict[Hashable, float] = {}
    for operation in history:
        start = math.inf if operation.outcome == "failed" else operation.start
        for is_write, register, value in accesses(operation):
            if is_write:
                write = operation.key, *tag_types((register, value))
                first_written[write] = min(start, first_written.get(write, math.inf))
    for operation in history:
        if operation.answered and operation.finish is not None:
            for is_write, *access in accesses(operation):
                register, value = map(tag_types, access)
                write = operation.key, register, value
                if not is_write and operation.finish < first_written.get(write, math.inf):
                    yield _Read(operation, register, value, write in first_written)


def _refusal(read: _Read, initial: str, verdict: Verdict) -> str:
    operation = read.operation
    with printing_in(operation.notation):
        seen = f"register {abbreviate(read.register)} is read as {abbreviate(read.value)}"
    outcome = "passes" if verdict is Verdict.OK else "may pass (that check was undecided)"
    return printable(
        f"line {operation.lines[-1] if operation.lines else operation.number}: {seen}, which nothing wrote to it, and "
        f"the history does not say how the registers start. It {outcome} with --initial {shlex.quote(initial)}. "
        "If the registers start empty, pass --initial nil"
    )
