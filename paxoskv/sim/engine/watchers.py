"""Simulated watchers, which use the production hub and view.

Every event enters the history as a read, so the checker proves that it is chosen and in order. The simulation also
requires each view to reach the final state.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final

from paxoskv.core.interests import Interest
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import Item
from paxoskv.core.watch.feed import Watch
from paxoskv.core.watch.hub import TICK_S, Hub
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.core.watch.view import View
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline

# Small enough for hints to overflow, and for lists of changes to be trimmed.
_HINTED_MAX: Final = 2
_CHANGES_BYTES: Final = 1500


class WatchHost:
    """Connects a hub to one incarnation of a node. Implements `core.watch.host.Host`."""

    def __init__(self, replica: Replica, probes: bool) -> None:
        self.hub = Hub(self, probes, _HINTED_MAX, _CHANGES_BYTES)
        self.replica = replica
        self._engine = replica.engine
        replica.on_hints = self.hub.on_hints

    @property
    def is_alive(self) -> bool:
        """Whether the incarnation is still running."""
        return self._engine is self.replica.engine

    def now(self) -> float:
        return self.replica.clock()

    def wall_ms(self) -> int:
        return self.replica.wall_ms()

    def follow(self, interest: Interest, is_watched: bool) -> None:
        if self.is_alive:
            self.replica.follow(interest, is_watched)

    def read(self, operation: Operation, then: Callable[[Result], None]) -> None:
        if self.is_alive:
            operation.reply = then
            self.replica.submit(operation)


class Watcher:
    """Watches a key or prefix, and moves to another node after a failure.

    `connect` returns a running node, if any. `record` gets each event with its node and the start of its read.
    """

    def __init__(
        self,
        interest: Interest,
        timeline: Timeline,
        rng: random.Random,
        connect: Callable[[random.Random], WatchHost | None],
        record: Callable[[int, Item, float], None],
    ) -> None:
        self.interest = interest
        self.view = View(*interest)
        self._timeline = timeline
        self._rng = rng
        self._connect = connect
        self._record = record
        self._think_s = rng.choice((0.0002, 0.0002, 0.05))
        self._open: tuple[WatchHost, Watch] | None = None
        self._scan_began_at = 0.0
        self._cursor: bytes | None = None
        self._stopped = False
        timeline.after(rng.uniform(0, TICK_S), self._tick)

    def covers(self, key: bytes) -> bool:
        """Whether the key is watched."""
        return key.startswith(self.interest[0]) if self.interest[1] else key == self.interest[0]

    def stop(self) -> None:
        """End the watch."""
        self._stopped = True
        self._close()

    def _close(self) -> None:
        if self._open is not None:
            self._open[0].hub.close(self._open[1])
            self._open = None

    def _tick(self) -> None:
        if self._stopped:
            return
        self._timeline.after(TICK_S, self._tick)
        if self._open is not None and self._open[0].is_alive:
            self._open[0].hub.tick()
        elif (host := self._connect(self._rng)) is not None:
            self._open = host, host.hub.open(self.interest, self._cursor)
            self._poll(*self._open)

    def _poll(self, host: WatchHost, watch: Watch) -> None:
        polled_at = self._timeline.now

        def reply(outcome: WatchBatch | Result) -> None:
            if not isinstance(outcome, WatchBatch):
                self._close()
                return
            self._cursor = outcome.cursor or None
            if outcome.begins_scan:
                self._scan_began_at = polled_at
            for event in self.view.apply(outcome):
                self._record(host.replica.number, event, polled_at if event in outcome.items else self._scan_began_at)
            self._timeline.after(self._rng.uniform(0, 2 * self._think_s), self._poll, host, watch)

        if self._open == (host, watch):
            host.hub.poll(watch, reply)


def start_watchers(
    timeline: Timeline,
    members: Members,
    configuration: Configuration,
    keys: Sequence[bytes],
    probes: bool,
    record: Callable[[int, Item, float], None],
) -> list[Watcher]:
    """Start the watchers of a run, each on one key or on all keys. Watchers on the same node share its hub."""
    hosts: dict[int, WatchHost] = {}

    def connect(rng: random.Random) -> WatchHost | None:
        replica = rng.choice(list(members.present.values()))
        if not replica.up:
            return None
        host = hosts.get(replica.number)
        if host is None or not host.is_alive:
            host = hosts[replica.number] = WatchHost(replica, probes)
        return host

    watchers = []
    for number in range(configuration.watchers):
        rng = configuration.new_rng(f"watcher {number}")
        interest = rng.choice(((b"", True), (rng.choice(keys), False)))
        watchers.append(Watcher(interest, timeline, rng, connect, record))
    return watchers
