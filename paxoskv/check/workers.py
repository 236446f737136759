"""Checks keys in worker processes.

Workers are spawned rather than forked, because a caller that has just recorded a history usually has threads. They
share a stop flag with the parent, and one progress counter per batch in flight. Each has a single writer, so there is
no lock that a killed worker could leave held.
"""

import ctypes
import multiprocessing
import os
import pickle
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Future, ProcessPoolExecutor, wait
from typing import Final

from paxoskv.check.model import ModelError
from paxoskv.check.normal import Tick
from paxoskv.check.runner import Attempt, run_here, undecided
from paxoskv.check.verdict import KeyVerdict

_BATCH_BUDGET: Final = 30_000
"""Small attempts are sent together until their budgets, or their operations, add up to this."""
_POLL_S: Final = 0.05
_WORKER_DIED: Final = "A worker process exited before this key was decided. It may have run out of memory."
_NOT_PICKLABLE: Final = "with more than one job, the model must be importable and its operations picklable"

# Set in each worker process.
_stop: ctypes.c_bool
_states: "ctypes.Array[ctypes.c_int64]"


class Workers:
    """A pool of up to `jobs` processes."""

    def __init__(self, jobs: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._stop = context.RawValue(ctypes.c_bool)
        self._states = context.RawArray(ctypes.c_int64, 2 * jobs)
        self._reported = 0
        self._pool = ProcessPoolExecutor(jobs, context, _start_worker, (self._stop, self._states))

    def close(self) -> None:
        """Stop all searches and wait for the processes to exit."""
        self._stop.value = True
        self._pool.shutdown(cancel_futures=True)

    def run(self, attempts: Iterable[Attempt], should_stop: Callable[[], bool], tick: Tick) -> Iterator[KeyVerdict]:
        """A `Runner`. It loads only two batches per process at a time, as a history may not fit in memory."""
        batches = _batches(attempts)
        free = list(range(len(self._states)))
        running: dict[Future[list[KeyVerdict]], tuple[int, list[Attempt]]] = {}
        while True:
            self._stop.value = should_stop()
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
                free.append(slot)
                try:
                    yield from future.result()
                except BrokenExecutor:
                    yield from (undecided(task, "a worker process exited", _WORKER_DIED) for task, _ in batch)

    def _submit(self, batch: list[Attempt], slot: int) -> Future[list[KeyVerdict]]:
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


def _batches(attempts: Iterable[Attempt]) -> Iterator[list[Attempt]]:
    batch, total = [], 0
    for attempt in attempts:
        batch.append(attempt)
        total += max(attempt.budget, len(attempt.task))
        if total >= _BATCH_BUDGET:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


def _start_worker(stop: ctypes.c_bool, states: "ctypes.Array[ctypes.c_int64]") -> None:
    global _stop, _states
    _stop, _states = stop, states
    # The parent handles Ctrl-C and sets the stop flag.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _run_batch(data: bytes, slot: int) -> list[KeyVerdict]:
    def tick(states: int) -> None:
        _states[slot] += states

    try:
        batch = pickle.loads(data)
    except (AttributeError, ImportError, TypeError) as error:
        raise ModelError(f"{_NOT_PICKLABLE}: {error}") from error
    return list(run_here(batch, lambda: _stop.value, tick))
