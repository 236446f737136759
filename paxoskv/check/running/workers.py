"""Checks keys in worker processes.

Workers are spawned rather than forked, because a caller that has just recorded a history usually has threads. They
share a stop flag with the parent, and one progress counter per batch in flight. Each has a single writer, so there is
no lock that a killed worker could leave held.

Once the flag is set, a worker's search stops at its next tick. If a call into the model keeps it from ticking, the
worker interrupts itself, and still returns the verdicts that its batch has reached. A worker that is stuck in native
code is killed, and its batch is lost. A worker therefore returns as soon as it finds a violation, and the parent sends
the rest of the batch again.
"""

import contextlib
import ctypes
import math
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Future, ProcessPoolExecutor, wait
from multiprocessing.context import SpawnContext, SpawnProcess
from typing import Any, Final

from paxoskv.check.key_value.normal import Tick
from paxoskv.check.model.model import ModelError
from paxoskv.check.running.runner import STOPPED, SearchJob, run_here, undecided
from paxoskv.check.running.stopping import GRACE_S, interrupt
from paxoskv.check.verdict import KeyVerdict, Verdict

_BATCH_BUDGET: Final = 30_000
"""Small attempts are sent together until their budgets, or their operations, add up to this."""
_POLL_S: Final = 0.05
_KILL_AFTER_S: Final = 6 * GRACE_S
_KILL: Final = signal.SIGUSR2
"""Ignored between batches: the pool would wait forever for the rest of a result that was partly sent."""
_WORKER_DIED: Final = "A worker process exited before this key was decided. It may have run out of memory."
_NOT_PICKLABLE: Final = "with more than one job, the model must be importable and its operations picklable"

# Set in each worker process.
_stop: ctypes.c_bool
_states: ctypes.Array[ctypes.c_int64]


class _Context(SpawnContext):
    """Remembers the pool's processes, which the pool does not expose."""

    def __init__(self) -> None:
        self.processes: list[SpawnProcess] = []

    def Process(self, *args: Any, **kwargs: Any) -> SpawnProcess:  # type: ignore[override]
        self.processes.append(SpawnProcess(*args, **kwargs))
        return self.processes[-1]


class Workers:
    """A pool of up to `jobs` processes."""

    def __init__(self, jobs: int) -> None:
        context = self._context = _Context()
        self._stop = context.RawValue(ctypes.c_bool)
        self._states = context.RawArray(ctypes.c_int64, 2 * jobs)
        self._reported = 0
        self._kill_at = math.inf
        self._running: dict[Future[list[KeyVerdict]], tuple[int, list[SearchJob]]] = {}
        self._pool = ProcessPoolExecutor(jobs, context, _start_worker, (self._stop, self._states))

    def close(self) -> None:
        """Stop all searches and wait for the processes to exit."""
        self._stop_searches()
        while wait(self._running, _POLL_S).not_done:
            self._stop_searches()
        self._pool.shutdown(cancel_futures=True)

    def run(self, attempts: Iterable[SearchJob], should_stop: Callable[[], bool], tick: Tick) -> Iterator[KeyVerdict]:
        """A `Runner`. It loads only two batches per process at a time, as a history may not fit in memory."""
        batches = _batches(attempts)
        free = list(range(len(self._states)))
        running = self._running
        while True:
            if should_stop():
                self._stop_searches()
                yield from (undecided(task, STOPPED) for batch in batches for task, _ in batch)
            while free and (batch := next(batches, None)):
                slot = free.pop()
                running[self._submit(batch, slot)] = slot, batch
            if not running:
                return
            done, _ = wait(running, _POLL_S, FIRST_COMPLETED)
            if states := sum(self._states) - self._reported:
                self._reported += states
                tick(states)
            for future in done:
                slot, batch = running.pop(future)
                try:
                    verdicts = future.result()
                except BrokenExecutor:
                    reason = (STOPPED, "") if self._stop.value else ("a worker process exited", _WORKER_DIED)
                    verdicts = [undecided(task, *reason) for task, _ in batch]
                if rest := batch[len(verdicts) :]:
                    running[self._submit(rest, slot)] = slot, rest
                else:
                    free.append(slot)
                yield from verdicts

    def _stop_searches(self) -> None:
        """Call this repeatedly until no batch is running."""
        self._stop.value = True
        self._kill_at = min(self._kill_at, time.monotonic() + _KILL_AFTER_S)
        if self._running and time.monotonic() >= self._kill_at:
            for process in self._context.processes:
                if process.pid is not None and process.is_alive():
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(process.pid, _KILL)

    def _submit(self, batch: list[SearchJob], slot: int) -> Future[list[KeyVerdict]]:
        try:
            data = pickle.dumps(batch)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise ModelError(f"{_NOT_PICKLABLE}: {error}") from error
        try:
            return self._pool.submit(_run_batch, data, slot)
        except BrokenExecutor as error:
            failed: Future[list[KeyVerdict]] = Future()
            failed.set_exception(error)
            return failed


def _batches(attempts: Iterable[SearchJob]) -> Iterator[list[SearchJob]]:
    batch, total = [], 0
    for attempt in attempts:
        batch.append(attempt)
        total += max(attempt.budget, len(attempt.task))
        if total >= _BATCH_BUDGET:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


def _start_worker(stop: ctypes.c_bool, states: ctypes.Array[ctypes.c_int64]) -> None:
    global _stop, _states
    _stop, _states = stop, states
    # A model may print, and the parent's standard output may be JSON.
    sys.stdout = sys.stderr
    # The parent handles Ctrl-C and sets the stop flag.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(_KILL, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, interrupt)
    threading.Thread(target=_watch_parent, args=(threading.get_ident(),), daemon=True).start()


def _watch_parent(main_thread: int) -> None:
    """Interrupt the main thread while the stop flag is set, and exit with the parent."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    while parent.is_alive():
        was_stopped = _stop.value
        parent.join(GRACE_S)
        if was_stopped:
            signal.pthread_kill(main_thread, signal.SIGALRM)
    os._exit(1)


def _run_batch(data: bytes, slot: int) -> list[KeyVerdict]:
    def tick(states: int) -> None:
        _states[slot] += states

    signal.signal(_KILL, signal.SIG_DFL)
    try:
        verdicts = []
        for verdict in run_here(_load_batch(data), lambda: _stop.value, tick):
            verdicts.append(verdict)
            if verdict.verdict is Verdict.ILLEGAL:
                break
        return verdicts
    finally:
        signal.signal(_KILL, signal.SIG_IGN)


def _load_batch(data: bytes) -> list[SearchJob]:
    try:
        batch: list[SearchJob] = pickle.loads(data)
    except (AttributeError, ImportError, TypeError) as error:
        raise ModelError(f"{_NOT_PICKLABLE}: {error}") from error
    return batch
