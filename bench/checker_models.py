"""Models and histories for the checker's benchmarks of the model search."""

import heapq
import itertools
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from paxoskv.check import Model, ModelOperation

_CLIENTS: Final = 5
_VALUES: Final = 5
_TIMEOUT_SHARE: Final = 0.25
"""Of writes and compare-and-sets, which makes a sixth of all calls."""


class Register(Model[int | None]):
    """A compare-and-set register with only the required methods."""

    def initial(self) -> int | None:
        return None

    def step(self, state: int | None, operation: ModelOperation) -> Iterator[int | None]:
        if operation.kind == "write":
            yield operation.argument
        elif operation.kind == "cas":
            if state == operation.argument[0]:
                yield operation.argument[1]
        elif operation.may_return(state):
            yield state


class HintedRegister(Register):
    """The same with both hints."""

    anonymous = True

    def is_read_only(self, operation: ModelOperation) -> bool:
        return operation.kind == "read"


class PlainSet(Model[frozenset[int]]):
    """A grow-only set that copies its state in every step."""

    def initial(self) -> frozenset[int]:
        return frozenset()

    def step(self, state: frozenset[int], operation: ModelOperation) -> Iterator[frozenset[int]]:
        if operation.kind == "add":
            yield state | {operation.argument}
        elif operation.may_return(state):
            yield state


class Stream(Model[tuple[int, int]]):
    """A log whose state is its length and a checksum. An append returns the new length, and a read the state."""

    def initial(self) -> tuple[int, int]:
        return 0, 0

    def step(self, state: tuple[int, int], operation: ModelOperation) -> Iterator[tuple[int, int]]:
        length, checksum = state
        if operation.kind == "append":
            if operation.may_return(length + 1):
                yield length + 1, (31 * checksum + operation.argument) % 2**61
        elif operation.may_return(state):
            yield state


def _schedule(rng: random.Random, calls: int, clients: int) -> list[ModelOperation]:
    """Calls without a kind, in the order in which they take effect. Every client is busy all the time."""
    free_at = [(rng.random(), client) for client in range(clients)]
    heapq.heapify(free_at)
    planned = []
    for number in range(calls):
        start, client = heapq.heappop(free_at)
        finish = start + 0.05 + rng.expovariate(1)
        planned.append((rng.uniform(start, finish), ModelOperation(number, client, "", start, finish, "ok")))
        heapq.heappush(free_at, (finish + 0.001, client))
    return [operation for _, operation in sorted(planned, key=lambda pair: pair[0])]


def multi_register_history(seed: int, calls: int, clients: int = 10) -> list[ModelOperation]:
    """Transactions that read or write one to three of five registers, which hold five values."""
    rng = random.Random(seed)
    registers: dict[str, int] = {}
    operations = []
    for operation in _schedule(rng, calls, clients):
        steps: list[tuple[str, str, int | None]] = []
        for register in rng.sample("abcde", rng.randint(1, 3)):
            action = rng.choice(("read", "write"))
            if action == "write":
                registers[register] = rng.randrange(_VALUES)
            steps.append((action, register, registers.get(register)))
        request = tuple((action, register, value if action == "write" else None) for action, register, value in steps)
        operations.append(replace(operation, kind="txn", argument=request, result=tuple(steps)))
    return operations


def stream_history(seed: int, calls: int, clients: int = 10) -> list[ModelOperation]:
    """Appends to a `Stream` and reads of it. One call in a hundred times out, and takes effect."""
    rng, model = random.Random(seed), Stream()
    state = model.initial()
    operations = []
    for planned in _schedule(rng, calls, clients):
        kind = rng.choice(("append", "read"))
        operation = replace(planned, kind=kind, argument=planned.number, outcome="unknown")
        [state] = model.step(state, operation)
        if rng.random() >= 0.01:
            operation = replace(operation, outcome="ok", result=state if kind == "read" else state[0])
        operations.append(operation)
    return operations


def register_history(seed: int, calls: int, stale_share: float) -> list[ModelOperation]:
    """Five clients read, write and compare-and-set five values, as in Jepsen's etcd test.

    After the first third, `stale_share` of the reads return one of the last six values.
    """
    rng = random.Random(seed)
    values: list[int | None] = [None]
    operations: list[ModelOperation] = []
    clients = list(range(_CLIENTS))
    idle_since = [-1.0] * _CLIENTS
    for moment in range(calls):
        thread = rng.choice([each for each in range(_CLIENTS) if idle_since[each] < moment])
        start = max((idle_since[thread] + moment) / 2, moment - rng.expovariate(1.5))
        idle_since[thread] = finish = moment + min(3.5, rng.expovariate(1.5))
        kind, old, new = rng.choice(("read", "write", "cas")), rng.randrange(_VALUES), rng.randrange(_VALUES)
        argument: Any = {"read": None, "write": new, "cas": (old, new)}[kind]
        operation = ModelOperation(moment, clients[thread], kind, start, finish, "ok", argument)
        applies = kind == "write" or (kind == "cas" and values[-1] == old)
        if kind == "read":
            is_stale = moment > calls // 3 and rng.random() < stale_share
            operation = replace(operation, result=rng.choice(values[-6:]) if is_stale else values[-1])
        elif rng.random() < _TIMEOUT_SHARE:
            operation = replace(operation, finish=None, outcome="unknown")
            applies = applies and rng.random() < 0.5
            clients[thread] += _CLIENTS
        elif not applies:
            operation = replace(operation, outcome="failed")
        if applies:
            values.append(new)
        operations.append(operation)
    return operations


def set_history(adds: int, clients: int, lost: int = 0) -> list[ModelOperation]:
    """Each add overlaps one of every other client. A final read returns all elements except the first `lost`."""
    operations = [
        ModelOperation(element, client, "add", element, element + clients - 0.5, "ok", element)
        for element, client in zip(range(adds), itertools.cycle(range(clients)))
    ]
    end = adds + clients
    return [*operations, ModelOperation(adds, 0, "read", end, end + 1, "ok", None, frozenset(range(lost, adds)))]
