"""Whether a cluster of three nodes recovers from storms that one node's failure or return sets off.

logins: a node restarts, and all its clients reconnect and log in over TLS at once. locks: the node that keeps a lock's
queue dies while many wait. return: a node comes back while writes arrive at 80% of the capacity.

The target is that each storm ends by itself. A time that is not reached within --patience seconds is shown as inf.
"""

import asyncio
import contextlib
import itertools
import math
import signal
import ssl
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

import paxoskv
from bench.clusters import MODES, running
from bench.measuring import Figures, command, show
from paxoskv.runtime import loops
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import view_of
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.tools.local.secure import SecureSetup

_LOCK: Final = b"storm"
_WAITERS_PER_CLIENT: Final = 100
_CONNECTS_AT_ONCE: Final = 250
_RUNNING_S: Final = 0.01
_LOAD_SHARE: Final = 0.8


async def _seconds_until(is_reached: Callable[[], bool], patience_s: float) -> float:
    began = time.monotonic()
    while not is_reached():
        if time.monotonic() > began + patience_s:
            return math.inf
        await asyncio.sleep(0.1)
    return time.monotonic() - began


@contextlib.contextmanager
def _slowed(cluster: LocalCluster, node: int, slowdown: float) -> Iterator[None]:
    has_ended = threading.Event()

    def throttle() -> None:
        while slowdown > 1 and not has_ended.wait(_RUNNING_S):
            cluster.signal(node, signal.SIGSTOP)
            time.sleep(_RUNNING_S * (slowdown - 1))
            cluster.signal(node, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


async def _storm_of_logins(mode: str, count: int, slowdown: float, patience_s: float) -> dict[str, float]:
    def count_connected() -> int:
        return sum([link.usable for kv in clients for link in kv._router.links])

    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = LocalCluster(prepare(folder, 3, free_base_port(3), mode, secure=True))
        setup = SecureSetup(cluster.config, folder / "client.env")
        setup.issue_certificates()
        stack.callback(cluster.stop_all)
        cluster.start_all()
        await setup.add_admin()
        found = setup.read_environment()
        tls = ssl.create_default_context(cafile=found["PAXOSKV_TLS_CA"])
        user, password = found["PAXOSKV_USER"], found["PAXOSKV_PASSWORD"]
        clients = [
            paxoskv.connect(cluster.endpoints[0], timeout=60, discover=False, tls=tls, user=user, password=password)
            for _ in range(count)
        ]
        for first in range(0, count, _CONNECTS_AT_ONCE):
            await asyncio.gather(*map(stack.enter_async_context, clients[first : first + _CONNECTS_AT_ONCE]))
        cluster.kill(1)
        cluster.start(1)
        cluster.wait_ready(1)  # This blocks the clients, so that all of them notice the loss at once.
        used_s = processes.usage(cluster.nodes[1].process.pid).cpu_s
        with _slowed(cluster, 1, slowdown):
            await _seconds_until(lambda: count_connected() < count, patience_s)
            recovery_s = await _seconds_until(lambda: count_connected() == count, patience_s)
        used_s = processes.usage(cluster.nodes[1].process.pid).cpu_s - used_s
        return {
            "s until all have logged in": recovery_s,
            "% logged in": 100 * count_connected() / count,
            "node CPU ms per client": 1000 * used_s / count,
        }


async def _storm_of_waiters(system: Mode, count: int, seconds: float) -> dict[str, float]:
    served: list[float] = []

    async def take_turns(kv: paxoskv.Client, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        while True:
            async with kv.lock(_LOCK, ttl=10):
                served.append(time.monotonic())

    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(paxoskv.connect(system.endpoints(system.numbers())))
            for _ in range(math.ceil(count / _WAITERS_PER_CLIENT))
        ]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(take_turns(clients[n % len(clients)], n * 0.002)) for n in range(count)]
            await asyncio.sleep(count * 0.002 + seconds)
            killed_at = time.monotonic()
            system.kill(clients[0]._router.route(_LOCK).from_home(_LOCK)[0].node)
            await asyncio.sleep(3 * seconds)
            ended_at = time.monotonic()
            for task in tasks:
                task.cancel()
    after = [killed_at, *[at for at in served if killed_at < at < ended_at], ended_at]
    return {
        "hand-overs per s before": len([at for at in served if killed_at - seconds < at < killed_at]) / seconds,
        "longest s without a holder": max([later - earlier for earlier, later in itertools.pairwise(after)]),
        "hand-overs per s at the end": len([at for at in served if ended_at - seconds < at < ended_at]) / seconds,
    }


async def _storm_of_catching_up(system: Mode, seconds: float, patience_s: float) -> dict[str, float]:
    load = Load(256, seconds, keys=20_000, timeline=True)
    capacity = system.drive(replace(load, fill=True))["ops_per_s"]
    steady = system.start_load(replace(load, rate=_LOAD_SHARE * capacity, seconds=4 * seconds + patience_s))
    try:
        steady.wait_measuring()
        node = system.leader() or 3
        system.kill(node)
        await asyncio.sleep(2 * seconds)
        system.start_node(node)
        system.wait_ready(node)
        began, caught_up_s = time.time(), math.inf
        async with paxoskv.connect(system.endpoints(system.numbers()), timeout=30) as kv:
            while math.isinf(caught_up_s) and time.time() < began + patience_s:
                await asyncio.sleep(0.5)
                if check_stop(view_of(await kv.status()), [node % 3 + 1]).safe:
                    caught_up_s = time.time() - began
        await asyncio.sleep(seconds)
        steady.process.send_signal(signal.SIGINT)
        result = steady.result()
    finally:
        steady.stop()
    successes, bins_per_s = result["timeline"]["ok"], round(1000 / result["timeline"]["bin_ms"])
    starts = range(int((began - result["began_unix"]) * bins_per_s), len(successes) - 2 * bins_per_s)
    return {
        "writes offered per s": _LOAD_SHARE * capacity,
        "writes in the worst s after it": min([sum(successes[at : at + bins_per_s]) for at in starts], default=0),
        "s until caught up": caught_up_s,
        "failed writes": sum(result["errors"].values()),
    }


def measure(quick: bool, storms: Sequence[str], mode: str, clients: int, slowdown: float, patience: float) -> Figures:
    """Run each storm on a new cluster."""
    figures: Figures = {}
    seconds = 1.0 if quick else 4.0

    async def run() -> int:
        for storm in storms:
            if storm == "logins":
                found = await _storm_of_logins(mode, clients or (50 if quick else 5000), slowdown, patience)
            else:
                with running(MODES[mode]()) as system:
                    if storm == "locks":
                        found = await _storm_of_waiters(system, clients or (50 if quick else 2000), seconds)
                    else:
                        found = await _storm_of_catching_up(system, seconds, patience)
            figures.update({f"{storm}: {name}": {mode: {"value": value}} for name, value in found.items()})
        return 0

    loops.run(run)
    return figures


if __name__ == "__main__":
    _STORMS = ["logins", "locks", "return"]
    main = command(__doc__, measure, lambda figures: show(figures, "Storms", "value"))
    for option in (
        click.option("--storm", "storms", type=click.Choice(_STORMS), multiple=True, default=_STORMS),
        click.option("--mode", type=click.Choice([*MODES]), default="paxos"),
        click.option("--clients", type=click.IntRange(0), default=0, help="Replaces 5,000 clients and 2,000 waiters."),
        click.option(
            "--slowdown",
            type=click.FloatRange(1),
            default=1.0,
            help="Slow the node down by this factor during the logins, as if its clients had more machines than it.",
        ),
        click.option("--patience", type=click.FloatRange(1), default=90.0, help="Seconds to wait for a recovery."),
    ):
        main = option(main)
    main()
