"""Keeps the failure of an application's background task from going unnoticed.

asyncio counts the exception of a dead task as retrieved once the task is cancelled, and most clean-up code cancels its
tasks, directly or through a callback. In a simulation, a task that the application created keeps its exception until
the application really retrieves it. The tasks of paxoskv's client behave as usual, because the client cancels a task
to discard an error that it has no use for.

`gather` and `shield` pass a task's exception on to a future of their own, which then takes the place of the task.
"""

import asyncio
import itertools
import math
import sys
from types import FrameType
from typing import Any, Final

from paxoskv.sim.system.loop import ProcessLoop

_PLAIN_TASK: Final = asyncio.Task
"""asyncio's own class. During a simulation, `asyncio.Task` is `WatchedTask`."""
_INTERMEDIARIES: Final = ("asyncio.", "paxoskv.testing.", ProcessLoop.__module__)
"""The modules that create tasks for their callers."""


class WatchingLoop(ProcessLoop):
    """A loop whose `kill` reports every exception of a background task that nobody has retrieved."""

    retrieval_s = -math.inf

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.task_class = WatchedTask
        self.task_numbers = itertools.count()
        self._watched: dict[asyncio.Future[Any], None] = {}

    def watch(self, future: "asyncio.Future[Any]") -> None:
        """Include a future that `create_task` has not made. This schedules nothing, so it does not change the run."""
        self._watched[future] = None

    def call_soon(self, callback: Any, *arguments: Any, **options: Any) -> Any:
        # A task of a class that was imported before the run makes itself known only by scheduling its steps.
        owner = getattr(callback, "__self__", None)
        if type(owner) is _PLAIN_TASK:
            self.watch(owner)
        return super().call_soon(callback, *arguments, **options)

    def create_shield(self) -> "asyncio.Future[Any]":
        """Create the future that `asyncio.shield` returns."""
        if _is_created_by_client():
            return super().create_future()
        self.watch(future := _WatchedFuture(loop=self))  # type: ignore[arg-type]
        return future

    def _report_ignored_failures(self) -> None:
        super()._report_ignored_failures()
        for future in self._watched:
            if future._log_traceback and (error := future.exception()) is not None:
                self._on_error(error)


class _WatchedFuture(asyncio.Future[Any]):
    def cancel(self, msg: Any = None) -> bool:
        return not self._log_traceback and super().cancel(msg)


class _StandIn(type):
    """Makes `isinstance(task, asyncio.Task)` true of every task while `asyncio.Task` is replaced."""

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _PLAIN_TASK) if cls is WatchedTask else super().__instancecheck__(instance)


class WatchedTask(asyncio.Task[Any], metaclass=_StandIn):
    """A task that keeps its exception if the application has created it. On any other loop, it is a plain task.

    It hashes by order of creation, because asyncio keeps tasks in sets, whose order would otherwise follow addresses.
    """

    _was_cancelled_too_late = False

    def __init__(self, coro: Any, *, loop: Any = None, **options: Any) -> None:
        loop = loop or asyncio.get_event_loop()
        is_simulated = isinstance(loop, WatchingLoop)
        self._number: int = next(loop.task_numbers) if is_simulated else id(self)
        self._is_watched = is_simulated and not _is_created_by_client()
        super().__init__(coro, loop=loop, **options)
        if self._is_watched and sys._getframe(1).f_code is not ProcessLoop.create_task.__code__:
            loop.watch(self)

    def __hash__(self) -> int:
        return self._number

    def cancel(self, msg: Any = None) -> bool:
        if not (self._is_watched and self._log_traceback):
            return super().cancel(msg)
        # A cancelled `gather` also cancels a task that has just failed. That is no clean-up after an unnoticed failure:
        # the `gather` was waiting for the task.
        self._was_cancelled_too_late |= _module_of(sys._getframe(1)) != "asyncio.tasks"
        return False

    def exception(self) -> BaseException | None:
        caller = sys._getframe(1)
        if self._log_traceback and self._is_watched and _module_of(caller) == "asyncio.tasks":
            # The caller may be the callback of a `gather`, which tells of itself only through its variables.
            variables = caller.f_locals
            if variables.get("return_exceptions") and self._was_cancelled_too_late:
                return self._exception
            if variables.get("return_exceptions") is False and not variables["outer"].done():
                self.get_loop().watch(variables["outer"])  # type: ignore[attr-defined]
        return super().exception()


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _is_created_by_client() -> bool:
    """Whether the code that is asking asyncio for a task or a future belongs to paxoskv's client."""
    frame = sys._getframe()
    while frame.f_back is not None and _module_of(frame).startswith(_INTERMEDIARIES):
        frame = frame.f_back
    return _module_of(frame).startswith("paxoskv.client.")
