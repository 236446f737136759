"""Runs a load in one or more processes. Ctrl-C or SIGTERM stops it early and keeps the results."""

import asyncio
import contextlib
import dataclasses
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from multiprocessing.connection import Connection as Pipe
from types import FrameType
from typing import Any, Final

from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.application import Application
from paxoskv.tools.load.generator import Generator
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.threads import ThreadedApplication
from paxoskv.wire.net import loops

_PROGRESS_S: Final = 0.25
_POLL_S: Final = 0.05
_START_POLL_S: Final = 0.005
_START_S_MAX: Final = 60.0
_ENDING: Final = (signal.SIGINT, signal.SIGTERM)

Show = Callable[[int], None]
"""Called when the load begins, and then about four times a second, with the number of operations measured so far."""


def run(plan: Plan, processes: int, show: Show) -> Outcome:
    """Run the plan, dividing its clients and rate among the processes. Each process needs at least one client.

    The first SIGINT or SIGTERM ends the measurement; a second has its default effect. Raises like `Generator.run`.
    """
    if processes == 1:
        return _run_here(plan, show)
    if plan.load:
        loops.run(lambda: _load(plan))
    return _run_in_processes(_divide(plan, processes), show)


async def _load(plan: Plan) -> int:
    await Generator(plan).prepare()
    return 0


def _driver_of(plan: Plan) -> Generator | Application:
    if plan.driver == "generator":
        return Generator(plan)
    return ThreadedApplication(plan) if plan.driver == "blocking" else Application(plan)


def _run_loop(plan: Plan, main: Callable[[], Coroutine[Any, Any, int]]) -> None:
    """Run the generator on uvloop, and the Python client on the loop that an application gets by default."""
    if plan.driver == "generator":
        loops.run(main)
    else:
        asyncio.run(main())


def _run_here(plan: Plan, show: Show) -> Outcome:
    found: list[Outcome] = []

    async def main() -> int:
        generator = _driver_of(plan)
        loop = asyncio.get_running_loop()
        showing: list[asyncio.Task[None]] = []

        def restore() -> None:
            for number in _ENDING:
                loop.remove_signal_handler(number)

        def on_interrupt() -> None:
            generator.stop()
            restore()

        async def begin() -> None:
            for number in _ENDING:
                loop.add_signal_handler(number, on_interrupt)
            showing.append(loop.create_task(_show(generator, show)))
            await asyncio.sleep(0)  # Let the progress task start.

        try:
            found.append(await generator.run(begin))
        finally:
            for task in showing:
                task.cancel()
            restore()
        return 0

    _run_loop(plan, main)
    return found[0]


async def _show(generator: Generator | Application, show: Show) -> None:
    while True:
        show(generator.outcome.histogram.total)
        await asyncio.sleep(_PROGRESS_S)


def _divide(plan: Plan, processes: int) -> list[Plan]:
    return [
        dataclasses.replace(
            plan,
            clients=plan.clients // processes + (part < plan.clients % processes),
            rate=plan.rate / processes,
            seed=plan.seed * 1000 + part,
            load=False,
            part=part,
            parts=processes,
        )
        for part in range(processes)
    ]


def _run_in_processes(plans: list[Plan], show: Show) -> Outcome:
    # Spawn, because a forked worker would inherit the state of threads and event loops.
    context = multiprocessing.get_context("spawn")
    started = context.Barrier(len(plans))
    stop = context.Event()
    begun = context.Event()
    progress = context.Array("Q", len(plans), lock=False)
    workers = []
    merged = Outcome()
    failure: PaxosKVError | None = None
    with _stopping_on_interrupt(stop.set):
        with _signals_blocked():
            for plan in plans:
                ours, theirs = context.Pipe(duplex=False)
                arguments = (plan, started, begun, stop, progress, theirs, os.getpid())
                worker = context.Process(target=_work, args=arguments, name=f"paxoskv bench {plan.part}", daemon=True)
                worker.start()
                theirs.close()
                workers.append((worker, ours))
        # Report the start promptly, because `paxoskv compare` counts the nodes' CPU time from then on.
        interval_s = _START_POLL_S
        for worker, pipe in workers:
            while not pipe.poll(interval_s):
                if begun.is_set():
                    interval_s = _PROGRESS_S
                    show(sum(progress))
            try:
                result = pipe.recv()
            except EOFError:
                worker.join()
                raise RuntimeError(f"{worker.name} ended with exit code {worker.exitcode}") from None
            if isinstance(result, PaxosKVError):
                failure = failure or result
            else:
                merged.merge(result)
            worker.join()
    if failure is not None:
        raise failure
    return merged


@contextlib.contextmanager
def _stopping_on_interrupt(stop: Callable[[], None]) -> Iterator[None]:
    def on_interrupt(number: int, frame: FrameType | None) -> None:
        stop()
        restore()

    def restore() -> None:
        for number, handler in before.items():
            signal.signal(number, handler)

    before = {number: signal.signal(number, on_interrupt) for number in _ENDING}
    try:
        yield
    finally:
        restore()


@contextlib.contextmanager
def _signals_blocked() -> Iterator[None]:
    """Block both signals while spawning, so that a signal to the process group cannot interrupt a child's imports."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _work(plan: Plan, started: Any, begun: Any, stop: Any, progress: Any, pipe: Pipe, parent: int) -> None:
    """Run one worker, and send its Outcome or error through the pipe."""
    results: list[Outcome | PaxosKVError] = []

    async def main() -> int:
        generator = _driver_of(plan)

        async def begin_together() -> None:
            # Rates can be summed only if all workers measure the same interval.
            try:
                await asyncio.to_thread(started.wait, _START_S_MAX)
                begun.set()
            except threading.BrokenBarrierError:
                generator.stop()  # Another worker failed to start and reports the error.

        async def follow() -> None:
            while True:
                await asyncio.sleep(_POLL_S)
                progress[plan.part] = generator.outcome.histogram.total
                if os.getppid() != parent:
                    os._exit(1)  # The parent has exited.
                if stop.is_set():
                    generator.stop()

        # The parent relays SIGINT through `stop`, and sends SIGTERM if it exits early.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, generator.stop)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        following = asyncio.create_task(follow())
        try:
            results.append(await generator.run(begin_together))
        finally:
            following.cancel()
        return 0

    try:
        _run_loop(plan, main)
    except PaxosKVError as error:
        results.append(error)
        started.abort()
    pipe.send(results[0])
    pipe.close()
