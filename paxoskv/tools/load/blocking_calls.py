"""The calls that threads and pre-fork workers make on a blocking client."""

import random
import threading
import time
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


class BlockingCalls:
    """Draws gets and puts or increments, makes them and records them. Threads may share it."""

    def __init__(
        self, store: Store, plan: Plan, *, rng: random.Random, keys: Keys, values: Values, recorder: Recorder
    ) -> None:
        self._store = store
        self._plan = plan
        self._rng = rng
        self._keys = keys
        self._values = values
        self._recorder = recorder
        self._lock = threading.Lock()
        """Guards the key sampler and the recorder."""

    def make_call(self, caller: int) -> None:
        """Make one call, and pause briefly if it fails."""
        plan, keys, recorder = self._plan, self._keys, self._recorder
        began = time.perf_counter()
        with self._lock:
            is_read = self._rng.random() < plan.read_ratio
            key = keys.names[keys.insert() if plan.distribution == "latest" and not is_read else keys.draw()]
        is_increment = plan.op == "incr" and not is_read
        try:
            if is_read:
                self._store.get(key)
            elif is_increment:
                self._store.incr(key)
            else:
                self._store.put(key, self._values.draw())
        except PaxosKVError as error:
            with self._lock:
                recorder.outcome.unknown_increments += is_increment and not error.definite
                recorder.record_error(error, began)
            time.sleep(PAUSE_AFTER_ERROR_S)
        else:
            with self._lock:
                recorder.outcome.acknowledged_increments += is_increment
                recorder.record_success(caller, began)
