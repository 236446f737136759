"""Makes SIGTERM behave like Ctrl-C, so that long commands clean up and report partial results."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Coroutine, Iterator
from typing import Any

import click


def require_main_thread() -> None:
    """Raise a usage error in any other thread, where Python cannot install signal handlers.

    The functions below call this. A command calls it too if it has handlers of its own, or changes files before them.
    """
    if threading.current_thread() is not threading.main_thread():
        raise click.UsageError(
            "this command handles signals, so it needs the main thread; run it as a process of its own. "
            "To start nodes in a test, use paxoskv.testing.start_cluster"
        )


@contextlib.contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Raise KeyboardInterrupt within this block on SIGTERM, and on SIGHUP unless it is ignored."""

    def on_terminate(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    require_main_thread()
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

    require_main_thread()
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

    try:
        require_main_thread()
    except click.UsageError:
        main.close()  # Python would warn that it was never awaited.
        raise
    before = signal.signal(signal.SIGTERM, on_terminate)
    try:
        return asyncio.run(outer())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        signal.signal(signal.SIGTERM, before)
