"""Closed-loop and open-loop load over raw connections.

A lane is one closed-loop client: its reply callback sends the next operation, with no task or future. The requests of
one event-loop iteration are sent as one frame per node.
"""

import asyncio
import collections
import contextlib
import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

from paxoskv.client.connection import UNSENT, Connection, find_leader
from paxoskv.client.endpoints import parse_endpoints
from paxoskv.client.identity import ClusterPin, explain_unverified
from paxoskv.client.linger import Linger
from paxoskv.core import features, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest, NotReached, OutOfLimits, PaxosKVError, Unavailable
from paxoskv.core.operations import Argument
from paxoskv.core.scan import next_limit, prefix_end
from paxoskv.tools.load.calls import Call, Lane, Loading, ScanProgress, Shot, error_class
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.timeline import Timeline
from paxoskv.wire.net import collector

_CONNECT_S: Final = 5.0
_REDIAL_S: Final = 0.1
# Time to avoid a node that has no quorum.
_AVOID_S: Final = 1.0
OPEN_LOOP_TICK_S: Final = 0.001
# Maximum interval between checks for timed-out operations.
_SWEEP_S_MAX: Final = 1.0
_LOAD_IN_FLIGHT: Final = 512
# Operations that an open loop lets pile up before it counts new ones as not sent.
OPEN_LOOP_IN_FLIGHT_MAX: Final = 100_000
_MAP_CHECK_S: Final = 0.25
_VALUES: Final = 64


class Generator:
    """One process's part of a load. `clock` is in seconds and never goes back."""

    def __init__(self, plan: Plan, clock: Callable[[], float] = time.perf_counter) -> None:
        self.plan = plan
        self.clock = clock
        self.outcome = Outcome()
        self.stopping = False
        self.last_success = 0.0
        self.started_at = 0.0
        """When the measurement, or the warm-up, began; 0 before."""
        self._rng = random.Random(plan.seed)
        self._map_epoch = -1
        # Without a cluster map, this order picks the same coordinator for a key as the client library.
        self._endpoints = sorted(parse_endpoints(plan.endpoints))
        self._addresses = list(map(str, self._endpoints))
        self._connections: list[Connection | None] = [None] * len(self._endpoints)
        self._leader: int | None = None
        """Index of the connection to the Raft leader, which gets all writes."""
        self._linger = Linger()
        self._pin = ClusterPin()
        self._mismatches = [""] * len(self._endpoints)
        """The error for each endpoint that belongs to another cluster."""
        self._dialing: set[asyncio.Task[None]] = set()
        self._measuring = False
        self._in_flight = 0
        self._idle = asyncio.Event()
        self._stop = asyncio.Event()
        self._disconnected = asyncio.Event()
        self._lanes: list[Lane] = []
        self._loading: list[Loading] = []
        self._loaded: asyncio.Future[None] | None = None
        self._shots: collections.deque[Call] = collections.deque()
        self._timeout_ms = max(1, int(plan.timeout_s * 1000))
        self._prefix_end = prefix_end(os.fsencode(plan.prefix))
        self._values: list[bytes] = []
        """Generated after the value size has been checked against the cluster's limit."""
        self._keys = Keys(plan, self._rng, len(self._endpoints))

    # Phases of a run.

    async def run(self, ready: Callable[[], Awaitable[None]] | None = None) -> Outcome:
        """Connect, write every key once, await `ready`, warm up, measure, and wait for what is in flight.

        Raises NotReached, OutOfLimits, BadRequest for mixed or rebuilt clusters, or the error of a preload write.
        """
        try:
            await self._connect()
            if self.plan.load:
                await self._load()
            sweeping = asyncio.get_running_loop().create_task(self._sweep())
            following = asyncio.get_running_loop().create_task(self._follow_map())
            try:
                if ready is not None:
                    await ready()
                with collector.suspended():
                    await self._measure()
                    await self._finish()
            finally:
                sweeping.cancel()
                following.cancel()
        finally:
            await self._close()
        if all(self._mismatches):
            raise BadRequest(self._mismatches[0])
        return self.outcome

    async def prepare(self) -> None:
        """Check the plan against the cluster's limits, and preload the keys if it says so. Raises as `run` does."""
        try:
            await self._connect()
            if self.plan.load:
                await self._load()
        finally:
            await self._close()

    def stop(self) -> None:
        """End the measurement now. What was measured so far counts."""
        self._stop.set()

    async def _measure(self) -> None:
        plan = self.plan
        self._begin_measuring(plan.warmup_s == 0)
        opening: asyncio.Task[None] | None = None
        if plan.rate:
            opening = asyncio.get_running_loop().create_task(self._open_loop(self.started_at))
        else:
            numbers = range(plan.part, plan.part + plan.clients * plan.parts, plan.parts)
            self._lanes = [Lane(self, number % len(self._endpoints)) for number in numbers]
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
                self.note_success(now)
            self.stopping = True
            self._measuring = False
            self.outcome.seconds = now - self.started_at
            for lane in self._lanes:
                # Include the gap that is still open.
                self.outcome.longest_gap_s = max(self.outcome.longest_gap_s, lane.gap_s(now))
            if plan.timeline:
                self.outcome.gaps_s = [lane.gap_s(now) for lane in self._lanes]

    def _begin_measuring(self, measuring: bool) -> None:
        self._measuring = measuring
        self.started_at = self.last_success = self.clock()
        self.outcome.began_unix = time.time()
        self.outcome.timeline = Timeline() if self.plan.timeline else None
        for lane in self._lanes:
            lane.begin(self.started_at)

    async def _stopped(self, seconds: float) -> None:
        """Wait for `stop`, up to `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    async def _finish(self) -> None:
        """Wait for the answers that are still to come, which the final count of increments needs."""
        if self._in_flight:
            await self._idle.wait()

    # Connections.

    async def _connect(self) -> None:
        attempts = await asyncio.gather(*[self._dial(index) for index in range(len(self._endpoints))])
        if mismatch := next(filter(None, self._mismatches), ""):
            raise BadRequest(mismatch)
        hello = next((connection.hello for connection in self._connections if connection is not None), None)
        if hello is None:
            raise NotReached("; ".join(reason for reason in attempts if reason))
        if self.plan.value_size > hello.value_bytes_max:
            raise OutOfLimits(
                f"values of {self.plan.value_size} bytes; this cluster takes {hello.value_bytes_max} at most"
            )
        if not 0 < len(self._keys.names[-1]) <= hello.key_bytes_max:
            raise OutOfLimits(
                f"keys of {len(self._keys.names[-1])} bytes; this cluster takes {hello.key_bytes_max} at most"
            )
        self._values = [self._rng.randbytes(self.plan.value_size) for _ in range(_VALUES)]
        await self._fetch_map()

    async def _fetch_map(self) -> None:
        """Route by the cluster map, if a responsive node has announced a newer one."""
        greeted = [(index, each, each.hello) for index, each in enumerate(self._connections) if each and each.hello]
        for _, connection, hello in greeted:
            if (
                connection.suspect
                or features.CLUSTER_MAP not in hello.capabilities
                or hello.map_epoch <= self._map_epoch
            ):
                continue
            with contextlib.suppress(PaxosKVError, TimeoutError, ValueError):
                async with asyncio.timeout(_CONNECT_S):
                    found = ClusterMap.decode(await connection.call("map", None, bytes))
                listed = {
                    each.id: self._addresses.index(each.client)
                    for each in found.members
                    if each.client in self._addresses
                }
                self._keys.follow(found, listed | {greeting.node: index for index, _, greeting in greeted})
                self._map_epoch = found.epoch

    async def _follow_map(self) -> None:
        while True:
            await asyncio.sleep(_MAP_CHECK_S)
            await self._fetch_map()

    async def _open_verified(self, index: int) -> Connection:
        """Connect to a node of the pinned cluster. Raises NotReached, or BadRequest for a node of another cluster."""
        host, port = self._endpoints[index]
        connection = await Connection.open(host, port, _CONNECT_S, self._lost, cluster_id=self._pin.cluster_id)
        try:
            await connection.wait_for_cluster_id(_CONNECT_S)
            self._pin.verify(connection)
        finally:
            # Pinning an id also disqualifies connections to nodes that predate ids.
            for each in (connection, *self._connections):
                if each is not None and not each.verified:
                    each.close()
        if connection.closed:
            raise NotReached(f"{connection.address}: the node closed the connection")
        if not connection.verified:
            raise NotReached(explain_unverified(connection))
        return connection

    async def _dial(self, index: int) -> str:
        """Connect to one node. On failure, schedule another attempt and return the reason."""
        try:
            connection = self._connections[index] = await self._open_verified(index)
        except (NotReached, BadRequest) as error:
            self._mismatches[index] = str(error) if isinstance(error, BadRequest) else ""
            if all(self._mismatches):
                self.stop()
            self._redial(index)
            return str(error)
        self._mismatches[index] = ""
        connection.on_route = self._note_route
        if self.plan.linger:
            self._linger.add(connection)
        self._note_route()
        return ""

    def _note_route(self) -> None:
        """Update the leader from the nodes' hints."""
        self._leader = find_leader(self._connections)

    def _home(self, kind: int, index: int) -> int:
        """Return the index of the preferred connection for an operation."""
        return self._keys.homes[index] if kind == operations.GET or self._leader is None else self._leader

    def _lost(self, connection: Connection, reason: str) -> None:
        if connection in self._connections:
            index = self._connections.index(connection)
            self._connections[index] = None
            self._note_route()
            if not any(self._connections):
                self._disconnected.set()
            self._redial(index)

    def _redial(self, index: int) -> None:
        async def later() -> None:
            await asyncio.sleep(_REDIAL_S)
            await self._dial(index)

        if not self.stopping:
            task = asyncio.get_running_loop().create_task(later())
            self._dialing.add(task)
            task.add_done_callback(self._dialing.discard)

    async def _close(self) -> None:
        self.stopping = True
        for task in self._dialing:
            task.cancel()
        self._disconnected.clear()
        for connection in self._connections:
            if connection is not None:
                connection.close()
        if any(self._connections):
            await self._disconnected.wait()

    # Operations.

    async def _load(self) -> None:
        """Preload every key through its preferred coordinator."""
        keys = iter(range(len(self._keys.names)))
        self._loaded = asyncio.get_running_loop().create_future()
        self._loading = [Loading(self, keys) for _ in range(min(_LOAD_IN_FLIGHT, len(self._keys.names)))]
        sweeping = asyncio.get_running_loop().create_task(self._sweep())
        try:
            for lane in list(self._loading):
                lane.send()
            await self._loaded
        finally:
            sweeping.cancel()
            self._loading = []

    def load_key(self, call: Call, index: int, attempts: int) -> bool:
        """Send a key's preload write, moving on by one node per failed attempt. Returns False if disconnected."""
        value = b"0" if self.plan.op == "incr" else self._values[0]
        target = (self._home(operations.PUT, index) + attempts) % len(self._endpoints)
        return self._submit(call, operations.PUT, index, target, value)

    def finish_loading(self, lane: Loading, error: PaxosKVError | None) -> None:
        """A lane has no more keys to write, or failed with one."""
        assert self._loaded is not None
        if lane in self._loading:
            self._loading.remove(lane)
        if not self._loaded.done():
            if error is not None:
                self._loaded.set_exception(error)
            elif not self._loading:
                self._loaded.set_result(None)

    def send(self, call: Call) -> bool:
        """Draw an operation and send it: to the call's home, or to the key's own, or to any node that is connected.

        False when none is connected.
        """
        plan = self.plan
        random_number = self._rng.random()
        argument: Argument = None
        if random_number < plan.read_ratio:
            kind, index = operations.GET, self._keys.draw()
            if plan.op == "scan":
                call.scan = ScanProgress(index, 1 + int(self._rng.random() * plan.scan_length))
        elif plan.distribution == "latest" or plan.op == "scan":
            kind, index, argument = operations.PUT, self._keys.insert(), self._values[0]
        elif plan.op == "incr":
            kind, index, argument = operations.INCR, self._keys.draw(), 1
        elif plan.op == "rmw":
            kind, index = operations.GET, self._keys.draw()
            call.modifies = index
        else:
            kind, index = operations.PUT, self._keys.draw()
            argument = self._values[int(random_number * 1e6) % _VALUES]
        target = self._home(kind, index) if call.home is None else call.home
        if self._submit_page(call, target) if call.scan else self._submit(call, kind, index, target, argument):
            return True
        call.scan = call.modifies = None
        if self._measuring:
            self.outcome.errors[NotReached.code] += 1
        return False

    def modify(self, call: Call, status: int, version: int) -> int | None:
        """Advance a read-modify-write loop. Returns its final status, or None if another request was sent."""
        index = call.modifies
        assert index is not None
        submitted: bool | None = None
        if call.kind == operations.GET and status == operations.OK:
            target = self._home(operations.PUT, index) if call.home is None else call.home
            submitted = self._submit(call, operations.PUT, index, target, self._values[0], version)
        elif status == operations.CONDITION_FAILED:
            target = self._keys.homes[index] if call.home is None else call.home
            submitted = self._submit(call, operations.GET, index, target, None)
        if submitted:
            self._in_flight -= 1  # All steps count as one operation.
            return None
        call.modifies = None
        return status if submitted is None else UNSENT

    def scanned(self, call: Call, status: int, items: int, cursor: bytes | None) -> int | None:
        """Advance a scan after a page. Returns its final status, or None if another page was requested."""
        scan = call.scan
        assert scan is not None
        if status == operations.OK:
            scan.found += items
            left = scan.length - scan.found
            if cursor is not None and left > 0:
                scan.cursor = cursor
                scan.limit = next_limit(scan.limit, items, left)
                if self._submit_page(call, call.target):
                    self._in_flight -= 1  # All pages count as one operation.
                    return None
                status = UNSENT
            elif self._measuring:
                self.outcome.scans += 1
                self.outcome.scanned_keys += min(scan.found, scan.length)
        call.scan = None
        return status

    def _submit_page(self, call: Call, target: int) -> bool:
        scan = call.scan
        assert scan is not None
        connection = self._reach(call, operations.GET, target)
        if connection is None:
            return False
        call.identifier = connection.submit_scan(
            self._keys.names[scan.index], self._prefix_end, scan.cursor, False, self._timeout_ms, scan.limit, call.paged
        )
        return True

    def _submit(
        self, call: Call, kind: int, index: int, target: int, argument: Argument, condition: Argument = None
    ) -> bool:
        connection = self._reach(call, kind, target)
        if connection is None:
            return False
        key = self._keys.names[index]
        call.identifier = connection.submit(kind, key, argument, condition, self._timeout_ms, call.answered)
        return True

    def _reach(self, call: Call, kind: int, target: int) -> Connection | None:
        """The connection that an operation goes through, `target`'s or the next usable one. None when there is none."""
        connection = self._connections[target]
        if connection is None or connection.suspect:
            order = [*range(target, len(self._connections)), *range(target)]
            usable = [(i, other) for i in order if (other := self._connections[i]) is not None]
            if not usable:
                return None
            target, connection = next((pair for pair in usable if not pair[1].suspect), usable[0])
        call.kind = kind
        call.target = target
        call.connection = connection
        self._in_flight += 1
        return connection

    def count(self, call: Call, status: int, began: float, now: float) -> bool:
        """Record a reply and return whether it was a success."""
        connection, call.connection = call.connection, None
        self._in_flight -= 1
        if self.stopping and not self._in_flight:
            self._idle.set()
        outcome = self.outcome
        if status == operations.OK:
            if call.kind == operations.INCR:
                outcome.acknowledged_increments += 1
            if self._measuring:
                outcome.histogram.record(now - began)
                outcome.coordinators[self._addresses[call.target]] += 1
                if outcome.timeline is not None:
                    outcome.timeline.note(now - self.started_at, True)
            elif self.stopping:
                outcome.histogram.record(now - began)
                outcome.late += 1
            return True
        if status == Unavailable.status and connection is not None and not connection.suspect:
            connection.suspect = True
            connection.loop.call_later(_AVOID_S, connection.probe)
        kind = error_class(call.kind, status)
        if not kind.definite and call.kind == operations.INCR:
            outcome.unknown_increments += 1
        if self._measuring or self.stopping:
            outcome.errors[kind.code] += 1
            outcome.slowest_failure_s = max(outcome.slowest_failure_s, now - began)
            if self._measuring and outcome.timeline is not None:
                outcome.timeline.note(now - self.started_at, False)
            if not kind.definite:
                outcome.unknown += 1
        return False

    def has_others(self, attempts: int) -> bool:
        """Whether an untried node remains after this many attempts."""
        return attempts < len(self._endpoints)

    def next_node(self, index: int) -> int:
        """Return the node to try after a refusal."""
        return (index + 1) % len(self._endpoints)

    def note_success(self, now: float) -> None:
        """An open loop's operation succeeded."""
        if self._measuring:
            self.outcome.longest_gap_s = max(self.outcome.longest_gap_s, now - self.last_success)
        self.last_success = now

    async def _sweep(self) -> None:
        """Expire timed-out operations, and route around their nodes until they respond."""
        while True:
            await asyncio.sleep(min(_SWEEP_S_MAX, self.plan.timeout_s / 10))
            oldest = self.clock() - self.plan.timeout_s
            for lane in [*self._loading, *self._lanes]:
                if lane.connection is not None and lane.sent < oldest:
                    lane.expire()
            shots = self._shots
            while shots and (shots[0].connection is None or shots[0].sent < oldest):
                shots.popleft().expire()

    async def _open_loop(self, began: float) -> None:
        """Operations at a fixed rate, whether earlier ones were answered or not.

        Latency counts from the moment at which an operation was due, so a stall costs every operation that should
        have been sent meanwhile (no coordinated omission).
        """
        clock = self.clock
        # Stagger the processes' send times.
        began -= self.plan.part / (self.plan.parts * self.plan.rate)
        sent = 0
        homes: itertools.cycle[int | None] = itertools.cycle(
            [None] if self.plan.route == "key" else range(len(self._endpoints))
        )
        while True:
            due = int((clock() - began) * self.plan.rate)
            for number in range(sent, due):
                if self._in_flight >= OPEN_LOOP_IN_FLIGHT_MAX:
                    # No reply can arrive during this loop, so all remaining operations are dropped too.
                    if self._measuring:
                        self.outcome.errors["not-sent"] += due - number
                    break
                # The first operation is due after one interval.
                shot = Shot(self, next(homes), began + (number + 1) / self.plan.rate)
                shot.sent = clock()
                if not self.send(shot):
                    # No node is connected, and none will be before this loop ends.
                    if self._measuring:
                        self.outcome.errors[NotReached.code] += due - number - 1
                    break
                self._shots.append(shot)
            sent = due
            await asyncio.sleep(OPEN_LOOP_TICK_S)
