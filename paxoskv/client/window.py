"""The window of a bulk operation: how many of its calls may be in flight.

A call's timeout also runs while it waits behind the operation's other calls, on the link or in a node. The window
therefore admits only as much as has recently ended within the *target time*, a small share of the timeout.

    A call                                   The window
    succeeds within the target time          may grow, to at most eight times what has ended during that call
    succeeds later                           shrinks to what would have ended within the target time
    is refused as `Overloaded`               halves, and repeats the call after a pause
    times out behind other data              lets that data pass, and repeats the call if it had no effect
    fails in any other temporary way         grows by that call, so that a failed shard does not hold up the others

Calls and bytes have separate limits, because many small calls prove little about a link's bandwidth. The size of a read
is unknown until it ends, so it counts as the average of recent replies. That estimate fails when large values follow
many small ones, which is the reason for the fourth row. A write whose outcome is unknown is never repeated.
"""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.client.direct_writes import helper_context
from paxoskv.client.nodes.routing import Router
from paxoskv.client.store import is_transient
from paxoskv.core.errors import Overloaded, PaxosKVError
from paxoskv.wire.net.machine import current_machine

Job = tuple[Callable[[], Awaitable[Any]], int, Callable[[Any], object]]
"""A call, the bytes that it is known to move, and the function that gets its result or its final PaxosKVError."""

CALLS_MAX: Final = 256
"""Calls that have begun and not ended, including those that wait to be repeated."""
# Nothing is known about the link at first. At 0.5 Mbit/s, this much passes within the default timeout.
_FIRST_BYTES: Final = 256 * 1024
_FIRST_READS: Final = 32
# The share of the timeout, beyond the fastest call's time, that calls may spend waiting for each other.
_QUEUE_SHARE: Final = 0.25
# The most that the window grows in one round trip: usually, and for one timeout after it has been cut.
_GROWTH: Final = 8.0
_GROWTH_AFTER_CUT: Final = 1.25
_AVERAGED_REPLIES: Final = 16
# The pause after a refusal doubles with each halving of the window, until a call succeeds.
_PAUSE_S_MIN: Final = 0.01
_PAUSE_S_MAX: Final = 0.1
# How often a call is repeated after it has timed out behind other data.
_REPEATS_MAX: Final = 2
_POLL_S: Final = 0.02
# For this long after a bulk operation, the next one starts with its limits.
_REMEMBERED_S: Final = 2.0
_REMEMBERED_MAX: Final = 64


async def until_admitted[T](call: Callable[[], Awaitable[T]], patience_s: float) -> T:
    """Run one step of a long operation, and repeat it for up to `patience_s` while it is refused as `Overloaded`."""
    now, pause_s = asyncio.get_running_loop().time, _PAUSE_S_MIN
    deadline = now() + patience_s
    while True:
        try:
            return await call()
        except Overloaded:
            if now() >= deadline:
                raise
        pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        await _pause(pause_s)


async def _pause(seconds: float) -> None:
    await asyncio.sleep(seconds * current_machine().rng.uniform(0.5, 1.0))


@dataclass(eq=False)
class _Limits:
    """What a window has learned."""

    is_read: bool
    timeout_s: float
    """The limits suit only calls with this timeout."""
    calls: float
    size: float = _FIRST_BYTES
    fastest_s: float = math.inf
    reply_size: float = 0.0
    """The average over the last `replies` reads."""
    replies: int = 0
    cut_at: float = -math.inf
    """When a refusal or a timeout last cut the limits."""
    succeeded_at: float = -math.inf


@dataclass(eq=False)
class Windows:
    """Opens a client's windows. They inherit the limits of closed ones, so a series of batches starts slowly once."""

    _router: Router | None = None
    _unused: list[_Limits] = field(default_factory=list)
    """Each is used by one window at a time, so it describes a share of the link."""

    @contextlib.asynccontextmanager
    async def open(
        self,
        timeout_s: float,
        reply_size: Callable[[Any], int] | None = None,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> AsyncIterator[Window]:
        """Yield a window, and then wait for its calls. An exception in the block or in a call cancels the others.

        `timeout_s` is that of each call. `reply_size` measures the result of a read whose size is unknown beforehand.
        Once `is_stopping` returns True, calls that are not in flight are dropped.
        """
        limits = self._take_limits(reply_size is not None, timeout_s)
        tasks = asyncio.TaskGroup()
        window = Window(tasks, limits, reply_size, is_stopping, self._router)
        try:
            async with tasks:
                yield window
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            window.cancel_drain()
        self._unused = [limits, *self._unused[: _REMEMBERED_MAX - 1]]

    def _take_limits(self, is_read: bool, timeout_s: float) -> _Limits:
        now = asyncio.get_running_loop().time()
        for limits in self._unused:
            if (limits.is_read, limits.timeout_s) == (is_read, timeout_s) and now < limits.succeeded_at + _REMEMBERED_S:
                self._unused.remove(limits)
                return limits
        return _Limits(is_read, timeout_s, _FIRST_READS if is_read else CALLS_MAX)


class Window:
    """Starts the calls of one bulk operation, from one task. Times are the event loop's."""

    def __init__(
        self,
        tasks: asyncio.TaskGroup,
        limits: _Limits,
        reply_size: Callable[[Any], int] | None,
        is_stopping: Callable[[], bool],
        router: Router | None,
    ) -> None:
        self._tasks = tasks
        self._limits = limits
        self._timeout_s = limits.timeout_s
        self._reply_size = reply_size
        self._is_stopping = is_stopping
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._context = helper_context()
        self._begun = 0
        """The calls that count towards `CALLS_MAX`."""
        self._calls = self._size = 0
        """The calls that have a place in the window, and the sum of their known sizes."""
        self._ended_calls = self._ended_size = 0
        """Running totals of the successful calls."""
        self._jobs: Iterator[Job] = iter(())
        self._fed: asyncio.Future[None] = self._loop.create_future()
        """Done once `_jobs` must no longer be read."""
        self._next: Job | None = None
        """The new call that waits for a place. It goes before the repeats, since it may be for another shard."""
        self._repeats: deque[tuple[asyncio.Future[None], int]] = deque()
        self._pause_s = _PAUSE_S_MIN
        self._refused_since = math.inf
        """Since when calls have been refused without any success."""
        self._given_up_at = -math.inf
        """Calls that were first refused before this time are not repeated again."""
        self._draining: asyncio.TimerHandle | None = None
        """Set while abandoned calls occupy the link."""

    async def feed(self, jobs: Iterator[Job]) -> None:
        """Start each job once it has a place, and return when all have started. Other tasks may advance `jobs`."""
        self._jobs, self._fed = jobs, self._loop.create_future()
        self._admit_waiting()
        await self._fed

    def cancel_drain(self) -> None:
        """Stop waiting for abandoned calls to pass."""
        if self._draining is not None:
            self._draining.cancel()

    def _has_room(self, size: int) -> bool:
        if self._draining is not None:
            return False
        limits, calls = self._limits, self._calls
        expected = self._size + size + (calls + 1) * limits.reply_size
        return not calls or (calls < limits.calls and expected <= limits.size)

    def _enter(self, size: int) -> None:
        self._calls += 1
        self._size += size

    def _leave(self, size: int) -> None:
        self._calls -= 1
        self._size -= size

    def _take_job(self) -> Job | None:
        """Give the next new call a place, if there is one."""
        if self._begun == CALLS_MAX or self._fed.done():
            return None
        try:
            job = None if self._is_stopping() else self._next or next(self._jobs, None)
        except Exception as error:
            self._fed.set_exception(error)
            return None
        self._next = None
        if job is None:
            self._fed.set_result(None)
        elif self._has_room(job[1]):
            self._begun += 1
            self._enter(job[1])
            return job
        else:
            self._next = job
        return None

    def _admit_waiting(self) -> None:
        while (job := self._take_job()) is not None:
            self._tasks.create_task(self._work(job), context=self._context.copy())
        while self._repeats and self._next is None and self._has_room(self._repeats[0][1]):
            waiter, size = self._repeats.popleft()
            if not waiter.cancelled():
                self._enter(size)
                waiter.set_result(None)

    async def _work(self, job: Job | None) -> None:
        """Run calls while there is a place for them. A task for each would slow down small calls."""
        while job is not None:
            await self._run(*job)
            self._begun -= 1
            self._leave(job[1])
            job = self._take_job()
            self._admit_waiting()

    async def _run[T](
        self, call: Callable[[], Awaitable[T]], size: int, on_end: Callable[[T | PaxosKVError], object]
    ) -> None:
        """Run a call that has a place, as often as needed. Cancellation ends the whole window, so it frees nothing."""
        first_refused_at, repeats = math.inf, 0
        while not self._is_stopping():
            began_at, ended_calls, ended_size = self._loop.time(), self._ended_calls, self._ended_size
            was_alone = self._calls == 1
            try:
                result = await call()
            except Overloaded as error:
                first_refused_at = min(first_refused_at, self._loop.time())
                if not await self._back_off(began_at, first_refused_at):
                    on_end(error.with_traceback(None))
                    break
            except PaxosKVError as error:
                was_crowded_out = is_transient(error) and self._record_failure(began_at, size)
                if not (was_crowded_out and error.definite) or repeats == _REPEATS_MAX or (repeats and was_alone):
                    on_end(error.with_traceback(None))
                    break
                repeats += 1
            else:
                self._ended_calls += 1
                self._ended_size += size if self._reply_size is None else self._record_reply(self._reply_size(result))
                self._record_success(began_at, self._ended_calls - ended_calls, self._ended_size - ended_size)
                on_end(result)
                break
            self._leave(size)
            self._repeats.append((waiter := self._loop.create_future(), size))
            self._admit_waiting()
            await waiter

    def _record_reply(self, size: int) -> int:
        limits = self._limits
        limits.replies = min(limits.replies + 1, _AVERAGED_REPLIES)
        limits.reply_size += (size - limits.reply_size) / limits.replies
        return size

    def _record_success(self, began_at: float, calls: int, size: int) -> None:
        """Adjust the limits to the `calls` and bytes that have ended while one call was in flight."""
        limits, now = self._limits, self._loop.time()
        limits.succeeded_at, self._refused_since = now, math.inf
        self._pause_s = _PAUSE_S_MIN
        took_s = now - began_at
        if took_s < limits.fastest_s:
            limits.fastest_s = took_s
        target_s = limits.fastest_s + abs(self._timeout_s - limits.fastest_s) * _QUEUE_SHARE
        if took_s > target_s:
            limits.calls, limits.size = calls * target_s / took_s, size * target_s / took_s
        elif began_at >= limits.cut_at and (calls * _GROWTH > limits.calls or size * _GROWTH > limits.size):
            growth = _GROWTH if now > limits.cut_at + self._timeout_s else _GROWTH_AFTER_CUT
            factor = min(growth, target_s / took_s) if took_s > 0 else growth
            limits.calls, limits.size = max(limits.calls, calls * factor), max(limits.size, size * factor)

    async def _back_off(self, began_at: float, first_refused_at: float) -> bool:
        """Shrink the window after a refusal. Pause and return True, unless only refusals have come for a timeout."""
        limits, now = self._limits, self._loop.time()
        if began_at > limits.cut_at:  # Calls that were in flight together count as one refusal.
            limits.calls, limits.cut_at = min(limits.calls, self._calls) / 2, now
            self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        self._refused_since = min(self._refused_since, max(began_at, limits.succeeded_at))
        if now >= self._refused_since + self._timeout_s:
            self._given_up_at = now
        if first_refused_at <= self._given_up_at:
            return False
        await _pause(self._pause_s)  # The call keeps its place, so that no other is sent instead.
        return True

    def _record_failure(self, began_at: float, size: int) -> bool:
        """Adjust the limits after a temporary error. Returns whether the call has timed out behind other data."""
        limits = self._limits
        if self._loop.time() < began_at + self._timeout_s or not (abandoned := self._count_abandoned()):
            limits.calls += 1
            limits.size += size + limits.reply_size
            return False
        limits.calls = limits.size = limits.replies = 0
        self.cancel_drain()
        self._poll_drain(abandoned)
        return True

    def _poll_drain(self, before: int) -> None:
        """Admit no call until the abandoned ones have passed. If other callers add to them, that may never happen."""
        abandoned, self._limits.cut_at = self._count_abandoned(), self._loop.time()
        if abandoned and (abandoned <= before or self._calls):
            self._draining = self._loop.call_later(_POLL_S, self._poll_drain, abandoned)
        else:
            self._draining = None
            self._admit_waiting()

    def _count_abandoned(self) -> int:
        """Count the unanswered requests that nobody waits for, on the connections that are transferring data."""
        since = self._loop.time() - self._timeout_s * _QUEUE_SHARE
        links = [] if self._router is None else self._router.links
        connections = [link.connection for link in links if link.connection is not None]
        return sum([max(each.owed - len(each.in_flight), 0) for each in connections if each.transferred_at > since])
