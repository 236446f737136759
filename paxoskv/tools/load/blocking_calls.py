"""The calls that threads and pre-fork workers make on a blocking client."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Plan
from paxoskv.tools.load.recorder import PAUSE_AFTER_ERROR_S, Recorder
from paxoskv.tools.load.values import Values


class Store(Protocol):
    """A blocking client of any system. A call that fails raises PaxosKVError."""

    def get(self, key: bytes, /) -> object: ...
    def put(self, key: bytes, value: bytes, /) -> object: ...
    def incr(self, key: bytes, /) -> object: ...


@dataclass(slots=True)
class Call:
    """One call of a store's method and, once it is made, its times and error."""

    method: Callable[..., object]
    arguments: tuple[bytes, ...]
    is_increment: bool = False
    began: float = 0.0
    ended: float = 0.0
    error: PaxosKVError | None = None

    def make(self) -> None:
        """Make the call, and pause briefly if it fails."""
        self.began = time.perf_counter()
        try:
            self.method(*self.arguments)
        except PaxosKVError as error:
            self.ended, self.error = time.perf_counter(), error.with_traceback(None)
            time.sleep(PAUSE_AFTER_ERROR_S)
        else:
            self.ended = time.perf_counter()


class BlockingCalls:
    """Draws gets and puts or increments, and records them once they are made. It is not thread-safe."""

    def __init__(
        self, store: Store, plan: Plan, *, rng: random.Random, keys: Keys, values: Values, recorder: Recorder
    ) -> None:
        self._store = store
        self._plan = plan
        self._rng = rng
        self._keys = keys
        self._values = values
        self._recorder = recorder

    def draw(self) -> Call:
        """Choose the next operation, key and value."""
        plan, keys = self._plan, self._keys
        if self._rng.random() < plan.read_ratio:
            return Call(self._store.get, (keys.names[keys.draw()],))
        key = keys.names[keys.insert() if plan.distribution == "latest" else keys.draw()]
        if plan.op == "incr":
            return Call(self._store.incr, (key,), is_increment=True)
        return Call(self._store.put, (key, self._values.draw()))

    def record(self, caller: int, call: Call) -> None:
        """Record a call that has been made."""
        recorder = self._recorder
        if call.error is None:
            recorder.outcome.acknowledged_increments += call.is_increment
            recorder.record_success(caller, call.began, call.ended)
        else:
            recorder.outcome.unknown_increments += call.is_increment and not call.error.definite
            recorder.record_error(call.error, call.began, call.ended)
