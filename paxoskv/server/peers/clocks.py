"""Feeds the estimate of cluster time with this node's clocks and its peers' heartbeats, and logs wrong clocks."""

from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.runtime.logs import Log
from paxoskv.server.monitoring.view import is_wrong_clock
from paxoskv.server.peers.cluster_time import ROUNDING_MS, STEP_MS, ClusterTime
from paxoskv.server.peers.intervals import TOLERANCE_MS
from paxoskv.wire.clock import ClockReport
from paxoskv.wire.net.machine import Machine

# How long to wait for readings after requesting them.
_ANSWER_MS_MAX: Final = 2000
# A longer time between two checks means that this node was frozen, and could not have learned the time.
_CHECK_GAP_MS_MAX: Final = 750
_READ_MS_MAX: Final = 1.0
_READ_ATTEMPTS: Final = 3
_REMEDY: Final = "synchronize the clocks, for example with NTP"


class ClockHost(Protocol):
    """Implemented by `NodeContext`."""

    id: int
    log: Log
    cluster_map: ClusterMap
    machine: Machine


class Clocks:
    """A node's cluster time, and its view of the members' clocks."""

    def __init__(self, host: ClockHost) -> None:
        self.on_heartbeat_due: Callable[[], None] = lambda: None
        """Called when this node or a peer needs new readings. It must not call back synchronously."""
        self.on_step: Callable[[], None] = lambda: None
        """Called when `estimate_ms` has stepped."""
        self._host = host
        self._machine = host.machine
        now, system_ms = self._read()
        # No clock counts yet. Before recovery the map may list only this node, which would then be its own majority.
        self._time = ClusterTime(host.id, now, system_ms)
        self._map: ClusterMap | None = None
        self._system_offset = self._estimate_offset = system_ms - now
        # The first request leaves with the first heartbeat, which may follow a long recovery.
        self._request: int | None = None
        self._answers_due_at = inf
        self._wrong: set[int] = set()
        self._logged_unknown = False
        self._checked_at = now
        self._unknown_ms: dict[int, float] = {}
        """For each member that did not know the time at the last check, how long that had lasted."""

    def start(self) -> None:
        """Begin to count the members' clocks. Call this once the node has recovered its newest map."""
        self._observe()

    def time_ms(self) -> int:
        """Return the time at which a new TTL starts or, while the time is unknown, `expiry_ms`."""
        return self._refine(self._time.latest_ms(1000 * self._machine.monotonic()))

    def expiry_ms(self) -> int:
        """Return a time that has passed, by which keys expire. It may be 0 while the time is unknown."""
        return self._refine(self._time.earliest_ms(1000 * self._machine.monotonic()))

    def estimate_ms(self) -> int:
        """Like `expiry_ms`, but fall back on the system clock. For timestamps that expire nothing."""
        return self.expiry_ms() or max(self._machine.wall_ms(), 0)

    def knows_time(self) -> bool:
        """Whether a TTL may be added to `time_ms`."""
        if self._time.is_outdated(1000 * self._machine.monotonic(), self._machine.wall_ms()):
            self._observe()
        return self._time.is_known

    def awaits_time(self) -> bool:
        """Whether the time is unknown, but readings that may settle it are on their way."""
        return not self.knows_time() and 1000 * self._machine.monotonic() < self._answers_due_at

    def offset_s(self, node: int) -> float | None:
        """Return how far a member's system clock is ahead of the cluster time, or None if that is unknown."""
        error_ms = self._time.error_ms(node)
        return None if error_ms is None else round(error_ms) / 1000

    def is_unknown_to(self, node: int) -> bool:
        """Whether a member has not known the time for so long that new readings would have settled it.

        Every node is briefly without the time after a start, a freeze or a loss of quorum, however right the clocks
        are. So this is for reports only: `knows_time` decides whether a TTL is accepted.
        """
        return self._time.is_unknown_to(node) and self._unknown_ms.get(node, 0) >= _ANSWER_MS_MAX

    def status(self) -> dict[str, Any]:
        """Return the `clock` object of the node's status."""
        known = self.knows_time()
        return {
            "known": known,
            "stays_unknown": self.is_unknown_to(self._host.id),
            "time_ms": self.time_ms() if known else None,
            "offset_s": self.offset_s(self._host.id),
        }

    # Heartbeats.

    def report_for(self, peer: int) -> tuple[int, ClockReport]:
        """Return the system time and the report for a heartbeat to this peer."""
        _, system_ms = self._observe()
        return system_ms, self._time.report_for(peer)

    def record_heartbeat(self, peer: int, system_ms: int, report: ClockReport) -> None:
        """Take a reading of a peer's clock."""
        now, own_ms = self._observe()
        if self._time.record(peer, system_ms, report):
            self._answers_due_at = now + _ANSWER_MS_MAX
            self.on_heartbeat_due()
        self._announce_changes(now, own_ms)

    def check(self, has_quorum: bool) -> None:
        """Update the estimate, and log changes in the state of the clocks. Call this periodically."""
        now, _ = self._observe()
        log, members = self._host.log, self._host.cluster_map.ids
        elapsed_ms, self._checked_at = min(now - self._checked_at, _CHECK_GAP_MS_MAX), now
        # Without a quorum the readings are missing, which says nothing about the clocks.
        self._unknown_ms = {
            node: self._unknown_ms[node] + elapsed_ms if node in self._unknown_ms else 0
            for node in members
            if has_quorum and self._time.is_unknown_to(node)
        }
        if self._time.is_known and self._logged_unknown:
            self._logged_unknown = False
            log.info("time known")
        elif has_quorum and not self._time.is_known and not self.awaits_time() and not self._logged_unknown:
            self._logged_unknown = True
            effect = "writes with a TTL are refused and expiry may be late until a majority of the clocks agree"
            log.warning("time unknown", effect=effect)
        for node in members:
            offset_s = self.offset_s(node)
            if offset_s is None:
                continue
            if node not in self._wrong and is_wrong_clock(offset_s):
                self._wrong.add(node)
                log.warning("clock is wrong", member=node, seconds=round(offset_s), remedy=_REMEDY)
            elif node in self._wrong and not is_wrong_clock(2 * offset_s):
                self._wrong.remove(node)
                log.info("clocks agree again", member=node)

    def _refine(self, time_ms: int) -> int:
        """An estimate is rounded twice, so a system clock that agrees with it is more exact."""
        system_ms = self._machine.wall_ms()
        return system_ms if time_ms and abs(system_ms - time_ms) <= ROUNDING_MS else time_ms

    def _read(self) -> tuple[float, int]:
        """Return the monotonic and system clocks in milliseconds. A pause between the reads would look like a step."""
        for _ in range(_READ_ATTEMPTS):
            before, system_ms, now = self._machine.monotonic(), self._machine.wall_ms(), self._machine.monotonic()
            if 1000 * (now - before) <= _READ_MS_MAX:
                break
        return 1000 * now, system_ms

    def _observe(self) -> tuple[float, int]:
        now, system_ms = self._read()
        previous, self._system_offset = self._system_offset, system_ms - now
        if abs(self._system_offset - previous) > TOLERANCE_MS:
            self._host.log.warning("clock jumped", seconds=round((self._system_offset - previous) / 1000))
        self._time.observe(now, system_ms)
        if self._map is not self._host.cluster_map:
            self._map = cluster_map = self._host.cluster_map
            # During a move, a majority of a range's new replicas serves no key by itself.
            self._time.set_voters(_voters(cluster_map), sorted({each.old for each in cluster_map.ranges}))
        self._announce_changes(now, system_ms)
        return now, system_ms

    def _announce_changes(self, now: float, system_ms: float) -> None:
        if self._request != self._time.request:
            self._request, self._answers_due_at = self._time.request, now + _ANSWER_MS_MAX
            self.on_heartbeat_due()
        previous, self._estimate_offset = self._estimate_offset, (self._time.earliest_ms(now) or system_ms) - now
        if abs(self._estimate_offset - previous) > STEP_MS:
            self.on_step()


def _voters(cluster_map: ClusterMap) -> list[int]:
    """List the members whose clocks count. A joining node does not, so that losing it costs no majority."""
    joining = () if cluster_map.move is None else cluster_map.move.joining
    return [node for node in cluster_map.ids if node not in joining]
