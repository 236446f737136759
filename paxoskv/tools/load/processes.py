"""Runs a load in one or more processes. Ctrl-C or SIGTERM stops it early and keeps the results."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from paxoskv.runtime import loops
from paxoskv.tools.load import children, workers
from paxoskv.tools.load.application import Application
from paxoskv.tools.load.children import ENDING_SIGNALS, PROGRESS_S, Parent, Show
from paxoskv.tools.load.generator import Generator
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.threads import ThreadedApplication


def run(plan: Plan, processes: int, show: Show) -> Outcome:
    """Run the plan, dividing its clients and rate among the processes. Each process needs at least one client.

    The first SIGINT or SIGTERM ends the measurement; a second has its default effect. Raises like `Generator.run`,
    and ChildFailed.
    """
    if plan.driver == "workers":
        # Unlike uvloop, asyncio's loop leaves no thread behind, so forking is safe afterwards.
        asyncio.run(_load(plan))
        return workers.run(plan, show)
    if processes == 1:
        return _run_here(plan, show)
    if plan.load:
        loops.run(lambda: _load(plan))
    # Spawn, because a forked child would inherit the state of uvloop's threads.
    return children.run(plan, processes, _run_child, show, start_method="spawn")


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
            for number in ENDING_SIGNALS:
                loop.remove_signal_handler(number)

        def on_interrupt() -> None:
            generator.stop()
            restore()

        async def begin() -> None:
            for number in ENDING_SIGNALS:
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
        await asyncio.sleep(PROGRESS_S)


def _run_child(plan: Plan, parent: Parent) -> Outcome:
    found: list[Outcome] = []

    async def main() -> int:
        generator = _driver_of(plan)

        async def begin_together() -> None:
            await asyncio.to_thread(parent.wait_for_start)

        async def follow() -> None:
            while True:
                await asyncio.sleep(children.REPORT_S)
                parent.report_progress(generator.outcome.histogram.total)
                if parent.wait_for_stop(0.0):
                    generator.stop()

        following = asyncio.create_task(follow())
        try:
            found.append(await generator.run(begin_together))
        finally:
            following.cancel()
        return 0

    _run_loop(plan, main)
    return found[0]
