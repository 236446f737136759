"""The tasks that a client runs for its locks, leases and watches.

A caller can be cancelled at any await, but its request may still take effect. Work that has to be completed or undone
therefore runs in a task of the client, and the caller only waits for that task.
"""

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Final

CLOSE_S: Final = 0.5
"""How long closing the client waits for clean-up tasks."""


class Background:
    """Keeps the tasks from being collected, and ends them when the client closes."""

    def __init__(self) -> None:
        self.is_closing = False
        # Not sets: their order depends on addresses, so a simulation would cancel the tasks differently in each run.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._cleanups: dict[asyncio.Task[Any], None] = {}

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run open-ended work. Closing the client cancels it at once, even before its first step."""
        task = _spawn(work, self._tasks)
        if self.is_closing:
            task.cancel()
        return task

    def finish[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a write or its clean-up. Closing the client waits up to `CLOSE_S` for it, and then cancels it."""
        return _spawn(work, self._cleanups)

    async def close(self) -> None:
        """End all tasks. This does not suspend if there are none."""
        self.is_closing = True
        for task in self._tasks:
            task.cancel()
        try:
            await _wait_until_empty(self._tasks, self._cleanups)  # A task may start its clean-up as it ends.
        finally:
            for task in self._cleanups:
                task.cancel()

    async def wait_for_cleanups(self) -> None:
        """Wait up to `CLOSE_S` for the clean-up tasks."""
        await _wait_until_empty(self._cleanups)


async def _wait_until_empty(*groups: dict[asyncio.Task[Any], None]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_S):
            while pending := [task for group in groups for task in group]:
                await asyncio.wait(pending)


def _spawn[T](work: Coroutine[Any, Any, T], tasks: dict[asyncio.Task[Any], None]) -> asyncio.Task[T]:
    task = asyncio.create_task(work)
    tasks[task] = None
    task.add_done_callback(tasks.pop)
    return task
