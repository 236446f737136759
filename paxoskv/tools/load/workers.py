"""Load from pre-fork workers, as under Gunicorn or Celery: forked processes, each with its own blocking client.

A worker has one call in flight, and has no thread, event loop or timer besides those of its client. Its CPU time
within the measurement window is therefore the client's, including any wake-ups between calls, plus the loop's own.

To keep the loop's share small, calls are drawn beforehand and recorded afterwards, in batches. After a pause, the
processor's caches are cold, so doing that for each call separately would add tens of microseconds to it.
"""

import functools
import gc
import random
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from paxoskv.client.blocking.client import BlockingClient, connect
from paxoskv.tools.load import children
from paxoskv.tools.load.blocking_calls import BlockingCalls, Call, Store
from paxoskv.tools.load.children import Parent, Show
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.recorder import Recorder
from paxoskv.tools.load.values import Values

WORKERS_MAX: Final = 256
"""The parent holds three descriptors for each worker, and processes are often limited to 1,024."""
_BATCH_CALLS_MAX: Final = 32
# Each drawn put holds its own value, so batches of large values are shorter.
_BATCH_BYTES_MAX: Final = 64 << 10

Connect = Callable[[Plan], AbstractContextManager[Store]]
"""Creates a worker's client after the fork. Raises PaxosKVError."""


def _connect_to_paxoskv(plan: Plan) -> BlockingClient:
    return connect(plan.endpoints, timeout=plan.timeout_s, retry_writes=plan.retry_writes)


def run(plan: Plan, show: Show, connect: Connect = _connect_to_paxoskv) -> Outcome:
    """Fork a worker for each client of the plan, without preloading keys. Raises PaxosKVError, such as ChildFailed."""
    return children.run(plan, plan.clients, functools.partial(_work, connect), show, start_method="fork")


def _work(connect: Connect, plan: Plan, parent: Parent) -> Outcome:
    # A full collection would copy the pages that the worker shares with its parent, at the cost of some call.
    gc.freeze()
    with connect(plan) as store:
        return _Worker(store, plan, parent).measure()


class _Worker:
    """The loop of one worker."""

    def __init__(self, store: Store, plan: Plan, parent: Parent) -> None:
        self._plan = plan
        self._parent = parent
        self._recorder = Recorder(plan)
        rng = random.Random(plan.seed)
        keys, values = Keys(plan, rng), Values(plan.value_size, rng)
        self._calls = BlockingCalls(store, plan, rng=rng, keys=keys, values=values, recorder=self._recorder)
        self._batch_calls = max(1, min(_BATCH_CALLS_MAX, _BATCH_BYTES_MAX // max(1, plan.value_size)))
        self._drawn: deque[Call] = deque()
        self._unrecorded: list[Call] = []
        self._next_call = 0.0
        """When the current pause ends."""

    def measure(self) -> Outcome:
        """Wait for the other workers, warm up and measure."""
        plan, recorder = self._plan, self._recorder
        began = self._parent.wait_for_start()
        recorder.schedule_window(began)
        # Spread the first calls over one pause. Otherwise all workers would call in bursts, at the same moments.
        self._next_call = began + plan.pause_s * plan.part / plan.parts
        self._call_until(recorder.start)
        self._record_calls()
        cpu_before_s = time.process_time()
        self._call_until(recorder.end)
        recorder.outcome.client_cpu_s = time.process_time() - cpu_before_s
        recorder.close_window()
        self._record_calls()
        return recorder.finish()

    def _call_until(self, limit: float) -> None:
        """Make calls until that time, or until the parent stops the load."""
        parent, pause_s = self._parent, self._plan.pause_s
        next_report = 0.0
        while (now := time.perf_counter()) < limit:
            if not self._drawn:
                self._record_calls()
                self._drawn.extend([self._calls.draw() for _ in range(self._batch_calls)])
            # Calls without a pause ask the parent only now and then, because that takes a system call.
            if now < self._next_call or now >= next_report:
                if now >= next_report:
                    next_report = now + children.REPORT_S
                    if now >= self._recorder.start:
                        parent.report_progress(self._recorder.outcome.histogram.total + len(self._unrecorded))
                if parent.wait_for_stop(max(0.0, min(self._next_call, limit) - now)) or self._next_call >= limit:
                    return
            call = self._drawn.popleft()
            call.make()
            self._unrecorded.append(call)
            self._next_call = call.ended + pause_s

    def _record_calls(self) -> None:
        for call in self._unrecorded:
            self._calls.record(0, call)
        self._unrecorded.clear()
