"""Keeps the failure of an application's background task from going unnoticed.

asyncio counts the exception of a dead task as retrieved once the task is cancelled, and most clean-up code cancels its
tasks, directly or through a callback. In a simulation, a task that the application created keeps its exception until
the application really retrieves it. The tasks of paxoskv's client behave as usual, because the client cancels a task
to discard an error that it has no use for.

`gather` and `shield` pass a task's exception on to a future of their own. The application may retrieve it from either.
"""

import abc
import asyncio
import itertools
import sys
from types import FrameType
from typing import Any, Final

from paxoskv.sim.system.loop import ProcessLoop

_PLAIN_TASK: Final = asyncio.Task
"""asyncio's own class. During a simulation, `asyncio.Task` is `WatchedTask`."""
_INTERMEDIARIES: Final = ("asyncio.", "paxoskv.testing.", ProcessLoop.__module__)
"""The modules that create tasks for their callers."""


class WatchedFuture(asyncio.Future[Any]):
    """A future whose exception the application's clean-up does not hide. It is a plain future until it has carriers.

    asyncio's `_log_traceback` is true for as long as a future has an exception that nobody has retrieved.
    """

    _carriers: list[WatchedFuture] | None = None
    """An application's task and the futures to which its exception was passed on. They all share this list."""
    _is_gathered = False
    _was_cancelled_too_late = False

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        self._is_gathered |= getattr(callback, "__qualname__", "") == "gather.<locals>._done_callback"
        super().add_done_callback(callback, **options)

    def cancel(self, msg: Any = None) -> bool:
        if self._carriers is None or not self._log_traceback:
            return super().cancel(msg)
        # A `gather` that was already waiting is no part of the clean-up, so its caller does look at the results.
        self._was_cancelled_too_late |= not self._is_gathered
        return False

    def exception(self) -> BaseException | None:
        caller = sys._getframe(1)
        if self._carriers is not None and self._log_traceback and _module_of(caller) == "asyncio.tasks":
            # The caller is a callback of `gather` or `shield`, and only its variables show what it will do.
            variables = caller.f_locals
            if variables.get("return_exceptions"):
                if self._was_cancelled_too_late:  # The usual way to wait for cancelled tasks discards the results.
                    return self._exception
            elif isinstance(outer := variables.get("outer"), WatchedFuture) and not outer.done():
                self._carriers.append(outer)
                outer._carriers = self._carriers
                return self._exception
        return super().exception()


class WatchedGathering(WatchedFuture, asyncio.tasks._GatheringFuture):  # type: ignore[name-defined, misc]
    """What `gather` returns during a simulation."""


class _StandIn(abc.ABCMeta):
    """Makes every task an instance of `asyncio.Task` while that name is replaced."""

    def __instancecheck__(cls, instance: object) -> bool:
        return issubclass(type(instance), cls)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return type.__subclasscheck__(_PLAIN_TASK if cls is WatchedTask else cls, subclass)


class WatchedTask(WatchedFuture, asyncio.Task[Any], metaclass=_StandIn):
    """A task that is watched if the application has created it. On any other loop, it is a plain task.

    It hashes by order of creation, because asyncio keeps tasks in sets, whose order would otherwise follow addresses.
    """

    def __init__(self, coro: Any, *, loop: Any = None, **options: Any) -> None:
        loop = loop or asyncio.get_event_loop()
        is_simulated = isinstance(loop, WatchingLoop)
        self._number: int = next(loop.task_numbers) if is_simulated else id(self)
        if is_simulated and not _is_created_by_client():
            self._carriers = [self]
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class WatchingLoop(ProcessLoop):
    """A loop whose `kill` reports every exception of a task that nobody has retrieved."""

    task_class = WatchedTask

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.task_numbers = itertools.count()
        self._built_tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks that were built with their class instead of `create_task`."""

    def create_task(self, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coroutine, **options)
        self._built_tasks.pop(task, None)
        return task

    def call_soon(self, callback: Any, *arguments: Any, **options: Any) -> Any:
        # A task that is built directly makes itself known only by scheduling its steps.
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, _PLAIN_TASK) and owner not in self._tasks and not owner.done():
            self._built_tasks[owner] = None
        return super().call_soon(callback, *arguments, **options)

    def _report_ignored_failures(self) -> None:
        for task in [*(task for _, task in self._failed_tasks), *self._tasks, *self._built_tasks]:
            carriers = getattr(task, "_carriers", None) or [task]
            if all(each._log_traceback for each in carriers) and (error := task.exception()) is not None:
                self._on_error(error)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _is_created_by_client() -> bool:
    """Whether the code that is asking asyncio for a task belongs to paxoskv's client."""
    frame = sys._getframe()
    while frame.f_back is not None and _module_of(frame).startswith(_INTERMEDIARIES):
        frame = frame.f_back
    return _module_of(frame).startswith("paxoskv.client.")
