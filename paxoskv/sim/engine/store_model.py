"""The whole store as one sequential object, against which the checker searches for a serial order of transactions.

An operation's argument is a tuple of actions, and its result an `Answer`. The state has each key's value, version and
whether it has an expiry. Clocks are arbitrary, so such a value may vanish before any operation.

The model does not know which version a write gets. It knows the versions that clients saw, which must appear in
ascending order. So a write gets either the next of those, or one that nobody saw. That also prunes the search.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from paxoskv.check import Model, ModelOperation
from paxoskv.core import operations
from paxoskv.core.operations import ABSENT, CONDITION_FAILED, GET, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.text import words
from paxoskv.core.transaction import CHECK, Action, Answer
from paxoskv.sim.engine.mode import VALUE_BYTES_MAX
from paxoskv.sim.engine.transaction_calls import describe_action, describe_result

_UNSEEN: Final = -1


class _Key(NamedTuple):
    value: bytes | None = None
    version: int = 0
    is_expiring: bool = False
    seen: int = 0
    """How many of the versions that clients saw have been written."""
    gap: int = 0
    """How many versions have been written since the last of those. It stays 0 unless the model limits it."""


_State = tuple[_Key, ...]


def results_of(operation: ModelOperation) -> Iterator[tuple[Action, Result]]:
    """Yield the actions whose results the client got."""
    answer: Answer | None = operation.result
    if answer is not None:
        actions = operation.argument if answer.failed is None else operation.argument[answer.failed :]
        yield from zip(actions, answer.results, strict=False)


class StoreModel(Model[_State]):
    """The model for one history. A `gap_max` limits consecutive unseen versions, which may reject a valid history."""

    anonymous = True

    def __init__(self, keys: Sequence[bytes], history: Iterable[ModelOperation], gap_max: int | None) -> None:
        self._gap_max = gap_max
        self._positions = {key: position for position, key in enumerate(keys)}
        self._expiring: set[bytes] = set()
        self._values: dict[tuple[bytes, int], bytes | None] = {}
        """By key and version, if a client has read it."""
        self._claimed: set[tuple[bytes, int]] = set()
        """The keys and versions whose writer is known."""
        versions: dict[bytes, set[int]] = defaultdict(set)
        for operation in history:
            self._expiring.update(action.key for action in operation.argument if action.lifetime_ms is not None)
            for action, result in results_of(operation):
                versions[action.key].add(result.version)
                if action.writes and result.status == OK:
                    self._claimed.add((action.key, result.version))
                elif (action.kind == GET or result.status != OK) and not isinstance(result.value, int):
                    self._values[action.key, result.version] = result.value
        self._versions = {key: sorted(versions[key] - {0}) for key in keys}

    def initial(self) -> _State:
        return (_Key(),) * len(self._positions)

    def step(self, state: _State, operation: ModelOperation) -> Iterator[_State]:
        actions: tuple[Action, ...] = operation.argument
        answer: Answer | None = operation.result
        failed = None if answer is None else answer.failed
        results: Sequence[Result | None] = [None] * len(actions)
        if answer is not None and answer.results:
            results = answer.results if failed is None else [*results[:failed], answer.results[0]]
            if len(results) != (len(actions) if failed is None else failed + 1):
                return
        # The keys are independent, so each has its own possible outcomes.
        options: dict[int, list[_Key]] = {}
        for action, result in zip(actions, results, strict=False):
            position = self._positions[action.key]
            if position not in options:
                found = state[position]
                options[position] = [found, _Key(seen=found.seen, gap=found.gap)] if found.is_expiring else [found]
            options[position] = [
                before if failed is not None else after
                for before in options[position]
                for after in self._apply(before, action, result)
            ]
            if not options[position]:
                return
        for choice in itertools.product(*map(dict.fromkeys, options.values())):
            changed = list(state)
            for position, after in zip(options, choice, strict=True):
                changed[position] = after
            yield tuple(changed)

    def _apply(self, before: _Key, action: Action, result: Result | None) -> Iterator[_Key]:
        """Yield the states after an action that has this result. Without one, the action must not fail."""
        value, version, expires_at = before.value, before.version, int(before.is_expiring)
        if action.kind == CHECK:
            if action.condition is None:
                yield before
            elif operations.holds(action.condition, value, version, expires_at, None):
                yield from _matching(result, OK, None, [before])
            else:
                yield from _matching(result, CONDITION_FAILED, value, [before])
            return
        expiry = None if action.lifetime_ms is None else 1
        request = Operation(action.kind, action.key, action.argument, action.condition, expiry=expiry)
        done = operations.evaluate(request, value, version, expires_at, VALUE_BYTES_MAX)
        if not done.effect:
            states = [before]
        elif done.value is None:
            states = [_Key(seen=before.seen, gap=before.gap)]
        else:
            gap = 0 if self._gap_max is None else before.gap + 1
            unseen = _Key(done.value, _UNSEEN, bool(done.expires_at), before.seen, gap)
            states = [unseen] if gap <= (self._gap_max or 0) else []
            for following in self._versions[action.key][before.seen : before.seen + 1]:
                is_free = result is not None or (action.key, following) not in self._claimed
                if is_free and self._values.get((action.key, following), done.value) == done.value:
                    states.insert(0, _Key(done.value, following, bool(done.expires_at), before.seen + 1))
        yield from _matching(result, done.status, done.result, states)

    def is_read_only(self, operation: ModelOperation) -> bool:
        answer: Answer | None = operation.result
        if answer is None or (answer.failed is None and any(action.writes for action in operation.argument)):
            return False
        # Finding a key absent may be what reveals its expiry.
        present = {action.key for action, result in results_of(operation) if result.version}
        return all(action.key in present or action.key not in self._expiring for action in operation.argument)

    def describe_operation(self, operation: ModelOperation) -> str:
        results = {id(action): f" -> {describe_result(result)}" for action, result in results_of(operation)}
        actions = ", ".join(describe_action(action) + results.get(id(action), "") for action in operation.argument)
        return f"{operation.kind} [{actions}]"

    def describe_state(self, state: _State) -> str:
        return "; ".join(self._describe_key(key, found) for key, found in zip(self._positions, state, strict=True))

    def _describe_key(self, key: bytes, found: _Key) -> str:
        version = "a version that nobody saw" if found.version == _UNSEEN else f"version {found.version}"
        now = words(key, "absent") if found.value is None else words(key, "=", found.value, "at", version)
        following = self._versions[key][found.seen :]
        return f"{now}, next seen at version {following[0]}" if following else now


def _matching(result: Result | None, status: int, value: bytes | int | None, states: list[_Key]) -> list[_Key]:
    """Return the states that agree with the result that the client got, if an action computes this status and value."""
    if result is None:
        return states if status in (OK, ABSENT) else []
    if (result.status, result.value) != (status, value):
        return []
    return [each for each in states if (each.version, each.is_expiring) == (result.version, bool(result.expires_at))]
