"""Makes a request through a client, and records how it ended."""

import itertools
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from paxoskv.check.history import Answer, History, Operation
from paxoskv.check.recording.recorder import Recorder
from paxoskv.client.key_operations import KeyOperations
from paxoskv.core import operations
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.sim.workload import Request


class Completion(NamedTuple):
    """How a call ended, in the terms of `check.Operation`, and the error that the client raised."""

    outcome: str
    result: Answer = None
    version: int | None = None
    error: PaxosKVError | None = None

    @property
    def is_answered(self) -> bool:
        """Whether the request was evaluated, even if it was refused."""
        return self.outcome not in ("failed", "unknown")

    def state_after(self, request: Request) -> tuple[bytes | None, int] | None:
        """Return the key's value and version, if the call has read or replaced the value."""
        kind, _, argument, _ = request
        value: Any
        if self.version is None:
            return None
        if self.error is not None or kind == operations.GET:
            value = self.result
        elif kind in (operations.PUT, operations.CAS, operations.SWAP):
            value = argument
        else:
            return None
        return value, self.version


def classify(error: PaxosKVError) -> Completion:
    """Return what an error says about its call."""
    if isinstance(error, ConditionFailed):
        return Completion(error.code, error.value, error.version, error)
    return Completion("failed" if error.definite else "unknown", error=error)


async def perform(kv: KeyOperations, request: Request, timeout: float | None) -> Completion:
    """Make the client call that a request stands for. Its error is returned, not raised."""
    try:
        result, version = await _send(kv, request, timeout)
    except PaxosKVError as error:
        return classify(error)
    return Completion("ok", result, version)


async def _send(kv: KeyOperations, request: Request, timeout: float | None) -> tuple[Answer, int]:
    kind, key = request[:2]
    argument: Any = request[2]
    condition: Any = request[3]
    match kind:
        case operations.GET:
            return await kv.get(key, timeout=timeout)
        case operations.PUT:
            return None, await kv.put(key, argument, if_version=condition, timeout=timeout)
        case operations.DELETE:
            return await kv.delete(key, if_version=condition, timeout=timeout), 0
        case operations.CAS:
            return None, await kv.cas(key, condition, argument, timeout=timeout)
        case operations.INCR:
            return await kv.incr(key, argument, timeout=timeout)
        case operations.APPEND:
            return await kv.append(key, argument, timeout=timeout)
        case operations.SWAP:
            return await kv.swap(key, argument, timeout=timeout)
    raise ValueError(f"no client call is defined for the operation kind {operations.KIND_NAMES[kind]!r}")


class CallRecorder(Recorder):
    """Makes and records calls in real time. A call that is cancelled stays unanswered.

    Unlike a `Recorder`, it serves one event loop and adds each call to one `History`, which bounds a long run's memory.
    """

    def __init__(self) -> None:
        super().__init__(time.monotonic)
        self.began = self._origin
        """The monotonic time at which the history's time is 0."""
        self._clients = itertools.count(1)
        self._numbers = itertools.count(1)
        self._unanswered: dict[int, Operation] = {}
        self._history = History()

    def history(self) -> History:
        """Return the history itself, not a copy. Calls that are still in progress stay unanswered in it."""
        for call in list(self._unanswered.values()):
            self._end(call)
        self._history.faults = list(self._faults)
        self._history.initial.update(self._initial)
        return self._history

    def _begin(self, create: Callable[[int, float], Operation]) -> Operation:
        call = create(next(self._numbers), self.now())
        self._unanswered[call.number] = call
        return call

    def _end(self, operation: Operation) -> None:
        if self._unanswered.pop(operation.number, None) is not None:
            self._history.add(operation)

    def new_client(self) -> int:
        """Return an unused client id. A client takes a new id after an unknown outcome."""
        return next(self._clients)

    async def execute(
        self, kv: KeyOperations, client: int | str, request: Request, timeout: float | None = None
    ) -> Completion:
        """Make one call and record it."""
        kind, key = operations.KIND_NAMES[request[0]], request[1]
        call = self._begin(lambda number, now: Operation(number, client, kind, key, now, None, "unknown", *request[2:]))
        done = await perform(kv, request, timeout)
        if done.outcome != "unknown":
            call = replace(call, finish=self.now(), outcome=done.outcome, result=done.result, version=done.version)
        self._end(call)
        return done

    def record_read(self, client: int | str, key: bytes, start: float, value: bytes | None, version: int) -> None:
        """Record that a watch has seen a key's state at some time since `start`."""
        self._end(
            self._begin(
                lambda number, now: Operation(number, client, "get", key, start, now, "ok", None, None, value, version)
            )
        )
