"""Runs the layer's routines, which are generators, in a deterministic order.

A routine yields the time by which it must be resumed. It may be resumed earlier, so every wait is a loop over a
condition. Nothing is ever cancelled: a routine ends by itself, or is lost with its process.
"""

import heapq
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Final

from paxoskv.core.guard import without_value
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result

type Routine[T] = Generator[float, None, T]

NEVER: Final = float("inf")
_STALE_TIMERS_MAX: Final = 4096


def _nothing() -> Routine[None]:
    yield NEVER


_ENDED: Final = _nothing()


class Task:
    """A running routine."""

    __slots__ = ("attempt", "behind", "busy_since", "is_ready", "read_bytes", "routine", "wake_at")

    def __init__(self, routine: Routine[None]) -> None:
        self.routine = routine
        self.is_ready = False
        self.wake_at = NEVER
        self.busy_since = NEVER
        """When it began to wait for the engine or for an evaluation. Waiting for another node's lock does not count."""
        self.behind: Sequence[Task] = ()
        """While it waits for another task of this node, that task is first here."""
        self.read_bytes = 0
        self.attempt = 0
        """The number of earlier attempts, if it runs a transaction."""

    @property
    def stalled_since(self) -> float:
        """The `busy_since` of this task, or of the one that it ultimately waits for. Waits form no cycle (X13)."""
        task = self
        while task.behind and task.behind[0] is not task:
            task = task.behind[0]
        return task.busy_since


class PendingResults:
    """The `reply` of operations that one task waits for."""

    __slots__ = ("keeps_values", "results", "size", "task")

    def __init__(self, task: Task, size: int, keeps_values: bool) -> None:
        self.task = task
        self.keeps_values = keeps_values
        self.size = size
        self.results: dict[Operation, Result] = {}


class Scheduler:
    """The time, the runnable tasks, and the output of the current iteration."""

    def __init__(self) -> None:
        self.now = 0.0
        self.wall_ms = 0
        self.operations: list[Operation] = []
        """Operations for the engine, in order."""
        self.answers: list[tuple[Operation, Result]] = []
        """Results for clients."""
        self.answer_bytes = 0
        """The size of the values that the layer has added to `answers`."""
        self.ready: deque[Task] = deque()
        self.latency_s = 0.0
        """A moving average of the time that the engine needs for a batch."""
        self.task_count = 0
        self.read_bytes = 0
        """The size of the values that all transactions have read or computed, and still need."""
        self._current: Task | None = None
        self._timers: list[tuple[float, int, Task]] = []
        self._timer_number = 0

    @property
    def current(self) -> Task:
        """The task that is running."""
        assert self._current is not None
        return self._current

    def spawn(self, routine: Routine[None]) -> Task:
        """Start a routine after those that are ready."""
        task = Task(routine)
        self.task_count += 1
        self.wake(task)
        return task

    def wake(self, task: Task) -> None:
        """Let a task check its condition."""
        if not task.is_ready:
            task.is_ready = True
            self.ready.append(task)

    def run(self) -> None:
        """Run tasks until all are waiting."""
        while self.deadline() <= self.now:
            self.wake(heapq.heappop(self._timers)[2])
        while self.ready:
            task = self._current = self.ready.popleft()
            task.is_ready = False
            wake_at = next(task.routine, None)
            if wake_at is None:
                if task.is_ready:  # It was woken during its last step.
                    self.ready.remove(task)
                task.is_ready, task.wake_at = True, NEVER  # An ended task is never queued again.
                task.routine = _ENDED  # A compiled generator keeps its locals, which often refer to its task.
                self.task_count -= 1
                self.read_bytes -= task.read_bytes
            elif wake_at <= self.now:
                self.wake(task)
            elif wake_at != task.wake_at:
                self._set_timer(task, wake_at)
        self._current = None

    def _set_timer(self, task: Task, wake_at: float) -> None:
        task.wake_at = wake_at
        if wake_at == NEVER:
            return
        if len(self._timers) > 2 * self.task_count + _STALE_TIMERS_MAX:
            self._timers = sorted([timer for timer in self._timers if timer[0] == timer[2].wake_at])
        self._timer_number += 1
        heapq.heappush(self._timers, (wake_at, self._timer_number, task))

    def deadline(self) -> float:
        """Return when the next timer is due."""
        timers = self._timers
        while timers and timers[0][0] != timers[0][2].wake_at:
            heapq.heappop(timers)
        return timers[0][0] if timers else NEVER

    def wait(self, condition: Callable[[], object], until: float) -> Routine[bool]:
        """Wait for a condition, and return False if the time comes first. Whoever makes it true must wake the task."""
        while not condition():
            if self.now >= until:
                return False
            yield until
        return True

    def wait_behind(self, tasks: Sequence[Task], condition: Callable[[], object], until: float) -> Routine[bool]:
        """Like `wait`, for a condition that depends on whichever task is first in `tasks`."""
        task = self.current
        task.behind = tasks
        is_met = yield from self.wait(condition, until)
        task.behind = ()
        return is_met

    def sleep(self, seconds: float) -> Routine[None]:
        """Wait for this long."""
        until = self.now + seconds
        while self.now < until:
            yield until

    def execute_all(self, operations: Sequence[Operation], keeps_values: bool = True) -> Routine[list[Result]]:
        """Submit operations together, and wait for all results. Their deadlines bound the wait.

        Without `keeps_values`, they must be gets. Their values then take no memory while the slowest is waited for.
        """
        if not operations:
            return []
        task, began = self.current, self.now
        pending = PendingResults(task, len(operations), keeps_values)
        for operation in operations:
            operation.reply = pending
        self.operations += operations
        task.busy_since = began
        while len(pending.results) < pending.size:
            yield NEVER
        task.busy_since = NEVER
        # One pause must not dominate the average.
        self.latency_s += (min(self.now - began, 4 * self.latency_s + 0.01) - self.latency_s) / 8
        results, pending.results = pending.results, {}  # Breaks a reference cycle.
        return [results[operation] for operation in operations]

    def execute(self, operation: Operation) -> Routine[Result]:
        """Submit one operation, and wait for its result."""
        return (yield from self.execute_all((operation,)))[0]

    def record_result(self, pending: PendingResults, operation: Operation, result: Result) -> None:
        """Take the engine's answer to an operation of the layer."""
        pending.results[operation] = result if pending.keeps_values else without_value(result)
        if len(pending.results) == pending.size:
            self.wake(pending.task)

    def retain(self, read_bytes: int) -> None:
        """Set the size of the values that the current task keeps."""
        task = self.current
        self.read_bytes += read_bytes - task.read_bytes
        task.read_bytes = read_bytes

    def answer(self, operation: Operation, result: Result) -> None:
        """Answer a client's operation."""
        operation.done = True
        self.answer_bytes += len(result.value) if type(result.value) is bytes else 0
        self.answers.append((operation, result))
