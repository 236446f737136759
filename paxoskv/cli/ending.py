"""Makes SIGTERM behave like Ctrl-C, so that long commands clean up and report partial results."""

import asyncio
import contextlib
import signal
from collections.abc import Coroutine, Iterator
from typing import Any


@contextlib.contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Raise KeyboardInterrupt within this block on SIGTERM, and on SIGHUP unless it is ignored."""

    def on_terminate(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    before = {signal.SIGTERM: signal.signal(signal.SIGTERM, on_terminate)}
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        before[signal.SIGHUP] = signal.signal(signal.SIGHUP, on_terminate)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def terminate_on_hangup() -> Iterator[None]:
    """Treat the first SIGHUP within this block as SIGTERM, unless it is ignored. A closing terminal may send two."""

    def on_hangup(number: int, frame: object) -> None:
        signal.signal(signal.SIGHUP, lambda *_: None)
        signal.raise_signal(signal.SIGTERM)

    before = signal.getsignal(signal.SIGHUP)
    if before is signal.SIG_DFL:
        signal.signal(signal.SIGHUP, on_hangup)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


def run_until_sigterm[T](main: Coroutine[Any, Any, T]) -> T:
    """Like asyncio.run, but SIGTERM cancels the main task. A second SIGTERM interrupts immediately.

    Cancellation lets tasks clean up, which a KeyboardInterrupt inside the event loop does not.
    """
    tasks: list[asyncio.Task[Any] | None] = []

    async def outer() -> T:
        tasks.append(asyncio.current_task())
        return await main

    def on_terminate(number: int, frame: object) -> None:
        task = tasks.pop() if tasks else None
        if task is None or task.done():
            raise KeyboardInterrupt
        # Cancel now, or a task with no await left would finish normally. Then wake the loop.
        task.cancel()
        task.get_loop().call_soon_threadsafe(lambda: None)

    before = signal.signal(signal.SIGTERM, on_terminate)
    try:
        return asyncio.run(outer())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        signal.signal(signal.SIGTERM, before)
