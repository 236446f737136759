"""The oracle: an independent, brute-force definition of linearizability that tries every order.

It shares only the operation type with the checker. Versions are arbitrary numbers that increase with every effect. An
unreported version can be any number, even one between two consecutive integers.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paxoskv.check.history import Operation, Value


class State(NamedTuple):
    """The state of a key.

    `version` is None until a response reports it, and `refuted` holds the versions ruled out meanwhile. `version_floor`
    is the highest version reported.
    """

    value: Value = None
    version: int | None = 0
    version_floor: int = 0
    refuted: frozenset[int] = frozenset()


def initial_state(value: Value, version: int | None) -> State:
    """The state before a history."""
    if value is None:
        return State(None, version or 0, version or 0)
    return State(value, version, version or 0)


def number(value: Value) -> int | None:
    """The value as incr parses it, or None if it is not a signed 64-bit integer."""
    if value is None:
        return 0
    try:
        found = int(value)
    except ValueError:
        return None
    return found if b"%d" % found == value and -(2**63) <= found < 2**63 else None


def observe(state: State, value: Value, version: int | None) -> State | None:
    """The state after a read of `value` at `version`, or None if that read is impossible in `state`."""
    if state.value != value:
        return None
    if value is not None and version == 0:
        return None
    if not version or version == state.version:
        return state
    if state.version is None and version > state.version_floor and version not in state.refuted:
        return State(value, version, version)
    return None


def require_version(state: State, version: int) -> State | None:
    """The state if it has this version, or None."""
    if version == 0 or state.value is None:
        return state if version == 0 and state.value is None else None
    if state.version is None and version > state.version_floor and version not in state.refuted:
        return State(state.value, version, version)
    return state if state.version == version else None


def change(state: State, value: Value, operation: Operation) -> State | None:
    """The state after an effect."""
    reported = operation.version if operation.outcome == "ok" else None
    if value is not None and reported == 0:
        return None
    if not reported:
        return State(value, None, state.version_floor)
    return State(value, reported, reported) if reported > state.version_floor else None


def step(state: State, operation: Operation) -> State | None:
    """The state after an operation with its recorded outcome, or None if that is impossible."""
    kind, argument, condition, result = operation.kind, operation.argument, operation.condition, operation.result
    answered = operation.outcome == "ok"
    value = state.value
    if operation.outcome not in ("ok", "unknown"):
        if operation.outcome == "condition-failed":
            if kind == "cas":
                holds = value == condition
            elif condition == 0:
                holds = value is None
            else:
                holds = value is not None and condition in (state.version, operation.version)
        elif operation.outcome == "not-an-integer":
            holds = number(value) is not None
        elif operation.outcome == "integer-overflow":
            assert isinstance(argument, int)
            found = number(value)
            holds = found is None or -(2**63) <= found + argument < 2**63
        else:
            holds = False
        assert result is None or isinstance(result, bytes)
        seen = None if holds else observe(state, result, operation.version)
        if seen is None or seen.value is None or seen.version is not None:
            return seen
        if kind != "cas" and isinstance(condition, int):
            return seen._replace(refuted=seen.refuted | {condition})
        return seen
    if kind == "get":
        assert result is None or isinstance(result, bytes)
        return observe(state, result, operation.version) if answered else state
    if kind == "delete" and answered and result is False:
        return None if condition else observe(state, None, operation.version)
    if kind in ("put", "delete") and condition is not None:
        assert isinstance(condition, int)
        required = require_version(state, condition)
        if required is None:
            return None
        state = required
    if kind == "delete":
        if value is None:
            if answered and result is None and condition is None and operation.version not in (None, 0, state.version):
                return change(state, None, operation)
            if answered and result is None and not condition:
                return observe(state, None, operation.version)
            return None if answered else state
        return change(state, None, operation) if condition != 0 else None
    after: Value
    if kind == "put":
        assert isinstance(argument, bytes)
        after = argument
    elif kind == "cas":
        if value != condition:
            return None
        assert isinstance(argument, bytes)
        after = argument
    elif kind == "swap":
        if answered and result != value:
            return None
        assert isinstance(argument, bytes)
        after = argument
    elif kind == "incr":
        assert isinstance(argument, int)
        found = number(value)
        if found is None or not -(2**63) <= found + argument < 2**63:
            return None
        if answered and result is not None and result != found + argument:
            return None
        after = b"%d" % (found + argument)
    else:
        assert isinstance(argument, bytes)
        after = (value or b"") + argument
        if answered and result is not None and result != len(after):
            return None
    return change(state, after, operation)


def precedes(first: Operation, second: Operation) -> bool:
    """Whether `first` was answered before `second` was called."""
    return first.outcome != "unknown" and first.finish is not None and first.finish < second.start


def has_order(operations: Iterable[Operation], initial: State) -> bool:
    """Whether any order explains every answer."""
    candidates = [each for each in operations if each.outcome != "failed"]
    required_bits = sum(1 << at for at, each in enumerate(candidates) if each.outcome != "unknown")
    predecessors = [
        sum(1 << later for later, other in enumerate(candidates) if precedes(other, each))
        for at, each in enumerate(candidates)
    ]
    tried: set[tuple[int, State]] = set()

    def search(done: int, state: State) -> bool:
        if done & required_bits == required_bits:
            return True
        if (done, state) in tried:
            return False
        tried.add((done, state))
        for at, operation in enumerate(candidates):
            if done >> at & 1 or predecessors[at] & ~done & required_bits:
                continue
            reached = step(state, operation)
            if reached is not None and search(done | 1 << at, reached):
                return True
        return False

    return search(0, initial)


def replay(operations: Sequence[Operation], order: Sequence[int], initial: State) -> str:
    """The reason why an order of operation numbers is invalid, or the empty string."""
    by_number = {each.number: each for each in operations}
    if len(set(order)) != len(order):
        return "an operation appears in the order twice"
    missing = {each.number for each in operations if each.outcome not in ("failed", "unknown")} - set(order)
    if missing:
        return f"operations {sorted(missing)} are missing from the order"
    state = initial
    latest = -math.inf
    for operation_number in order:
        operation = by_number[operation_number]
        if operation.outcome == "failed":
            return f"operation {operation_number} failed, but is in the order"
        latest = max(latest, operation.start)
        if operation.outcome != "unknown" and operation.finish is not None and operation.finish < latest:
            return f"operation {operation_number} finished before an earlier one in the order started"
        reached = step(state, operation)
        if reached is None:
            return f"operation {operation_number} cannot follow {state}"
        state = reached
    return ""
