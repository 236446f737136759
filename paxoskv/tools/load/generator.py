"""Closed-loop and open-loop load, with the client library's routing but without its retries.

A lane is one closed-loop client: its reply callback sends the next operation, with no task or future. The requests of
one event-loop iteration are sent as one frame per node.
"""

import asyncio
import collections
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from paxoskv.client.nodes.endpoints import parse_endpoints
from paxoskv.client.nodes.routing import Router
from paxoskv.core.errors import NotReached, PaxosKVError
from paxoskv.runtime import collector
from paxoskv.tools.load.calls import Lane, Loading, Shot
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.sender import Sender
from paxoskv.tools.load.timeline import Timeline

_SETTLE_S: Final = 5.0
OPEN_LOOP_TICK_S: Final = 0.001
# Maximum interval between checks for timed-out operations.
_SWEEP_S_MAX: Final = 1.0
_LOAD_IN_FLIGHT: Final = 512
# Operations that an open loop lets pile up before it counts new ones as not sent.
OPEN_LOOP_IN_FLIGHT_MAX: Final = 100_000


class Generator:
    """Runs the phases of one process's part of a load. `clock` is monotonic, in seconds."""

    def __init__(self, plan: Plan, clock: Callable[[], float] = time.perf_counter) -> None:
        self.plan = plan
        self.clock = clock
        # Sorted, so that the order of the endpoints does not affect which node a lane stays on.
        self.router = Router(map(str, sorted(parse_endpoints(plan.endpoints))))
        self.sender = Sender(plan, self.router, clock)
        self.outcome = self.sender.outcome
        self._stop = asyncio.Event()
        self._lanes: list[Lane] = []
        self._loading: list[Loading] = []
        self._shots: collections.deque[Shot] = collections.deque()

    async def run(self, ready: Callable[[], Awaitable[None]] | None = None) -> Outcome:
        """Connect, write every key once, await `ready`, warm up, measure, and wait for what is in flight.

        Raises NotReached, OutOfLimits, BadRequest for mixed or rebuilt clusters, or the error of a preload write.
        """
        async with self._prepared():
            if ready is not None:
                await ready()
            with collector.suspended():
                await self._measure()
                # The final count of increments needs the replies that are still to come.
                if self.sender.in_flight:
                    await self.sender.drained.wait()
            self.router.check_reachable()
        return self.outcome

    async def prepare(self) -> None:
        """Check the plan against the cluster's limits, and preload the keys if it says so. Raises as `run` does."""
        async with self._prepared():
            pass

    def stop(self) -> None:
        """End the measurement now, and keep its results so far."""
        self._stop.set()

    @contextlib.asynccontextmanager
    async def _prepared(self) -> AsyncIterator[None]:
        """Connect and preload, and disconnect after the block."""
        router = self.router
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(router.close)
            router.start()
            await router.wait_settled(_SETTLE_S)
            self.sender.create_values(next(link.connection for link in router.links if link.connection))
            router.has_sent = True
            stack.callback(asyncio.get_running_loop().create_task(self._sweep()).cancel)
            if self.plan.load:
                await self._preload()
            yield

    async def _preload(self) -> None:
        """Write every key once, through its preferred coordinator."""
        keys = iter(self.sender.keys.names)
        self._loading = [Loading(self.sender, keys) for _ in range(min(_LOAD_IN_FLIGHT, self.plan.keys))]
        for lane in self._loading:
            lane.send()
        await asyncio.gather(*[lane.finished for lane in self._loading])
        self._loading = []

    async def _measure(self) -> None:
        plan = self.plan
        self._begin_measuring(plan.warmup_s == 0)
        opening: asyncio.Task[None] | None = None
        if plan.rate:
            opening = asyncio.get_running_loop().create_task(self._open_loop(self.sender.started_at))
        else:
            numbers = range(plan.part, plan.part + plan.clients * plan.parts, plan.parts)
            self._lanes = [Lane(self.sender, number % self.sender.nodes) for number in numbers]
            for lane in self._lanes:
                lane.send()
        try:
            if plan.warmup_s:
                await self._stopped(plan.warmup_s)
                self._begin_measuring(True)
            await self._stopped(plan.duration_s)
        finally:
            now = self.clock()
            if opening is not None:
                opening.cancel()
                self.sender.note_success(now)
            self.sender.stopping = True
            self.sender.measuring = False
            self.outcome.seconds = now - self.sender.started_at
            for lane in self._lanes:
                # Include the gap that is still open.
                self.outcome.longest_gap_s = max(self.outcome.longest_gap_s, lane.gap_s(now))
            if plan.timeline:
                self.outcome.gaps_s = [lane.gap_s(now) for lane in self._lanes]

    def _begin_measuring(self, measuring: bool) -> None:
        self.sender.measuring = measuring
        self.sender.started_at = self.sender.last_success = self.clock()
        self.outcome.began_unix = time.time()
        self.outcome.timeline = Timeline() if self.plan.timeline else None
        for lane in self._lanes:
            lane.begin(self.sender.started_at)

    async def _stopped(self, seconds: float) -> None:
        """Wait for `stop`, up to `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    async def _sweep(self) -> None:
        """Expire timed-out operations, and route around their nodes until they respond.

        Also stops the load if the cluster was rebuilt or refuses the login. `run` then raises the error.
        """
        while True:
            await asyncio.sleep(min(_SWEEP_S_MAX, self.plan.timeout_s / 10))
            oldest = self.clock() - self.plan.timeout_s
            for lane in [*self._loading, *self._lanes]:
                if lane.connection is not None and lane.sent < oldest:
                    lane.expire()
            shots = self._shots
            while shots and (shots[0].connection is None or shots[0].sent < oldest):
                shots.popleft().expire()
            try:
                self.router.check_reachable()
            except PaxosKVError:
                self.stop()

    async def _open_loop(self, began: float) -> None:
        """Send operations at a fixed rate, whether or not earlier ones were answered.

        Latency counts from the scheduled time, so a stall affects every operation that was due during it. This avoids
        coordinated omission.
        """
        clock = self.clock
        # Stagger the processes' send times.
        began -= self.plan.part / (self.plan.parts * self.plan.rate)
        sent = 0
        homes: itertools.cycle[int | None] = itertools.cycle(
            [None] if self.plan.route == "key" else range(self.sender.nodes)
        )
        while True:
            due = int((clock() - began) * self.plan.rate)
            for number in range(sent, due):
                if self.sender.in_flight >= OPEN_LOOP_IN_FLIGHT_MAX:
                    # No reply can arrive during this loop, so all remaining operations are dropped too.
                    if self.sender.measuring:
                        self.outcome.errors["not-sent"] += due - number
                    break
                # The first operation is due after one interval.
                shot = Shot(self.sender, next(homes), began + (number + 1) / self.plan.rate)
                shot.sent = clock()
                if not self.sender.send(shot):
                    # No node is connected, and none will be before this loop ends.
                    if self.sender.measuring:
                        self.outcome.errors[NotReached.code] += due - number - 1
                    break
                self._shots.append(shot)
            sent = due
            await asyncio.sleep(OPEN_LOOP_TICK_S)
