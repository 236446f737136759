"""Cluster time: the time by which keys expire, which a minority of wrong clocks cannot move.

A node keeps cluster time as an offset from its monotonic clock, so a step of its system clock has no effect by itself.
Heartbeats supply a reading of each member's system clock, in the same form. A reading is an interval: the heartbeat was
sent before it arrived, and after the heartbeat that it echoes left this node. Delay widens it but cannot shift it.

(T1) The majority range runs from the latest time that a majority of the clocks have reached to the earliest that a
     majority have not passed. It contains the true time while a minority is wrong. With all readings of an odd number
     of members it is the median. Cluster time stays in this range.
(T2) A starting node knows the time once that range is narrow, or a peer that knows the time has told it. Until then it
     uses the start of the range, by which nothing expires early.
(T3) A step needs readings that were taken after it was first indicated. An old reading of a clock that has since been
     corrected could otherwise complete a majority.
(T4) A system clock that leaps ahead of the monotonic clock may mean that the machine was suspended. The node then
     discards its readings and learns the time again. Meanwhile it uses the old offset, which can only be late.
(T5) Within the majority range, a node catches up with its peers' cluster time. Locks need the nodes to agree even when
     the range is wide, as with two skewed clocks. The later time wins because a monotonic clock can stop but not leap.

This module is deterministic. All times are in milliseconds, and `now` is the monotonic clock.
"""

from collections.abc import Sequence
from math import floor, inf
from typing import Final, NamedTuple

from paxoskv.core.cluster.quorum import majority
from paxoskv.wire.clock import ClockReport, Echo

TOLERANCE_MS: Final = 2000
"""Clocks agree if they differ by at most this."""
STEP_MS: Final = 250
"""A larger change is a step. A smaller one is drift."""
ROUNDING_MS: Final = 2
"""Covers rounding to whole milliseconds, and the time between reading the two clocks."""

_READING_LIFETIME_MS: Final = 3000
# The local clocks are read for every heartbeat, which is too often to repeat the estimate in a large cluster.
_UPDATE_MS: Final = 100
# A running node calls `observe` more often than this.
_PAUSE_MS: Final = 750
# Heartbeats of older releases have no echo. Their assumed delay, and how long after a request one counts as its answer.
_ASSUMED_DELAY_MS: Final = 500
_ASSUMED_ANSWER_MS: Final = 1000
_TIME_MAX_MS: Final = 2**48 - 1


class Interval(NamedTuple):
    """Bounds on the offset of some clock from this node's monotonic clock."""

    low: float
    high: float

    @property
    def width(self) -> float:
        """The uncertainty."""
        return self.high - self.low

    @property
    def is_narrow(self) -> bool:
        """Whether all times in the interval agree."""
        return self.width <= TOLERANCE_MS

    def clamp(self, offset: float) -> float:
        """Return the nearest offset in the interval."""
        return min(max(offset, self.low), self.high)

    def distance(self, offset: float) -> float:
        """Return how far the interval is ahead of `offset`, at least. Negative if it is behind."""
        return self.clamp(offset) - offset


class _Reading(NamedTuple):
    """What a peer's last heartbeat said about time."""

    received_at: float
    request: int | None
    """The request of this node that the heartbeat answers, if any."""
    system: Interval
    cluster: Interval | None
    report: ClockReport | None


class ClusterTime:
    """One node's estimate. Call `observe` with the local clocks before `record` and `report_for`."""

    def __init__(self, node: int, voters: Sequence[int], now: float, system_ms: float) -> None:
        """`voters` are the members whose clocks count. They need not include this node."""
        self.voters = voters
        self.request = floor(system_ms)
        """Numbers the requests for new readings. It starts at the time, so echoes of an earlier process are ignored."""
        self._node = node
        self._now = self._updated_at = now
        self._own = system_ms - now
        self._readings: dict[int, _Reading] = {}
        self._requested_at = -inf
        self._first_valid_request = self.request
        self._offset: float | None = None
        self._earliest = -inf
        """The start of the majority range, which stands in for `_offset` at first."""
        self._is_learning = True
        self._waiting_since = now
        """When the node began to learn the time, or last resumed from a pause."""
        self._is_confirming = False
        self._update()

    @property
    def is_known(self) -> bool:
        """Whether `time_ms` is the cluster time. Otherwise a TTL cannot be converted to an expiry."""
        return not self._is_learning and not self._is_confirming

    def time_ms(self, now: float) -> int:
        """Return the cluster time or, while it is unknown, a time that has passed. That may be 0."""
        time_ms = now + (self._earliest if self._offset is None else self._offset)
        return int(time_ms) if time_ms > 0 else 0

    def has_stepped(self, now: float, system_ms: float) -> bool:
        """Whether the system clock has stepped since the last `observe`."""
        return abs(system_ms - now - self._own) > STEP_MS

    def error_ms(self, node: int) -> float | None:
        """Return how far a node's system clock is ahead of the cluster time, at least, or None if that is unknown."""
        if self._offset is None or not self.is_known:
            return None
        if node == self._node:
            return self._own - self._offset
        reading = self._readings.get(node)
        return reading.system.distance(self._offset) if reading is not None and reading.system.is_narrow else None

    def is_unknown_to(self, node: int) -> bool:
        """Whether this node, or a peer by its last heartbeat, does not know the time."""
        if node == self._node:
            return not self.is_known
        reading = self._readings.get(node)
        return reading is not None and reading.report is not None and reading.report.cluster_ms is None

    # Input and output.

    def observe(self, now: float, system_ms: float) -> None:
        """Take a reading of this node's clocks."""
        if now - self._now > _PAUSE_MS:
            self._waiting_since = now
        previous, self._own, self._now = self._own, system_ms - now, now
        if self._may_have_been_suspended(previous):
            self._request_readings()
            self._first_valid_request = self.request
            self._readings.clear()
            self._waiting_since = now
            self._is_learning, self._is_confirming = True, False
        if abs(self._own - previous) > STEP_MS or now - self._updated_at >= _UPDATE_MS:
            self._update()

    def set_voters(self, voters: Sequence[int]) -> None:
        """Count the clocks of these members from now on."""
        if voters != self.voters:
            self.voters = voters
            self._update()

    def record(self, peer: int, system_ms: int, report: ClockReport | None) -> bool:
        """Take the reading in a heartbeat that has just arrived. Return whether the peer is new or wants an answer."""
        request, delay = self._bound_delay(report)

        def interval(time_ms: int) -> Interval:
            return Interval(time_ms - self._now, time_ms - self._now + delay + ROUNDING_MS)

        cluster = None if report is None or report.cluster_ms is None else interval(report.cluster_ms)
        previous = self._readings.get(peer)
        self._readings[peer] = _Reading(self._now, request, interval(system_ms), cluster, report)
        self._update()
        if previous is None:
            return True
        return report is not None and (previous.report is None or previous.report.request != report.request)

    def report_for(self, peer: int) -> ClockReport:
        """Return the report for a heartbeat to this peer."""
        echo, reading = None, self._readings.get(peer)
        if reading is not None and reading.report is not None:
            echo = Echo(reading.report.request, reading.report.monotonic_ms + floor(self._now - reading.received_at))
        cluster_ms = min(self.time_ms(self._now), _TIME_MAX_MS) if self.is_known else None
        return ClockReport(self.request, floor(self._now), cluster_ms, echo)

    def _may_have_been_suspended(self, previous_own: float) -> bool:
        """Whether the system clock has leapt ahead of the monotonic clock (T4)."""
        return self._own - previous_own > STEP_MS

    def _request_readings(self) -> None:
        self.request += 1
        self._requested_at = self._now

    def _bound_delay(self, report: ClockReport | None) -> tuple[int | None, float]:
        """Return the request that a heartbeat answers, and the longest that it can have been in transit."""
        if report is None:
            is_answer = self._now - self._requested_at >= _ASSUMED_ANSWER_MS
            request, delay = self.request if is_answer else self.request - 1, float(_ASSUMED_DELAY_MS)
        elif report.echo is not None:
            request, delay = report.echo.request, max(self._now - report.echo.monotonic_ms, 0)
        else:
            return None, inf
        return (request, delay) if self._first_valid_request <= request <= self.request else (None, inf)

    # The estimate.

    def _update(self) -> None:
        self._updated_at = self._now
        self._readings = {
            peer: each for peer, each in self._readings.items() if self._now - each.received_at <= _READING_LIFETIME_MS
        }
        if self._is_learning:
            self._learn()
        if self._offset is not None and not self._is_learning:
            self._follow(self._offset)

    def _learn(self) -> None:
        """Adopt the first source of time that is precise enough (T2)."""
        majority = self._majority_range(self._clocks())
        self._earliest = majority.low
        # Readings that a pause has delayed are soon followed by better ones. On a slow link they are not.
        width_max = min(STEP_MS + self._now - self._waiting_since, TOLERANCE_MS)
        for source in (self._peer_time(), majority, self._confirmed_offset(width_max)):
            if source is not None and source.width <= width_max:
                self._offset, self._is_learning = majority.clamp(self._choose(source)), False
                return

    def _confirmed_offset(self, width_max: float) -> Interval | None:
        """Return the old offset if a peer's clock shows that this node was not suspended."""
        for reading in self._readings.values():
            clock = reading.system
            if self._offset is not None and clock.width + abs(clock.distance(self._offset)) <= width_max:
                return Interval(self._offset, self._offset)
        return None

    def _follow(self, offset: float) -> None:
        """Follow drift at once, and a step when it is confirmed (T3)."""
        target = self._target(offset, answers_only=False)
        if abs(target - offset) <= STEP_MS:
            self._offset, self._is_confirming = target, False
            return
        if not self._is_confirming:
            self._is_confirming = True
            self._request_readings()
        if (confirmed := self._confirmed_step(offset)) is not None:
            self._offset, self._is_confirming = confirmed, False

    def _confirmed_step(self, offset: float) -> float | None:
        """Return the offset to step to, or None if the new readings do not confirm a step (T3)."""
        target = self._target(offset, answers_only=True)
        if abs(target - offset) <= STEP_MS:
            return None
        majority = self._majority_range(self._clocks(answers_only=True))
        if not majority.is_narrow:
            return target
        return self._choose(Interval(target, majority.high) if target > offset else majority)

    def _target(self, offset: float, answers_only: bool) -> float:
        """Return the offset that the readings call for."""
        clocks = self._clocks(answers_only)
        majority = self._majority_range(clocks)
        target = self._catch_up(offset, self._peer_time(answers_only))
        if target - offset <= STEP_MS and majority.low > -inf and not majority.is_narrow:
            target = self._agreeing_range(clocks, target).clamp(target)
        return majority.clamp(target)

    def _catch_up(self, offset: float, reported: Interval | None) -> float:
        """Advance the offset to the cluster time that peers report (T5)."""
        return offset if reported is None else max(offset, reported.low)

    def _choose(self, interval: Interval) -> float:
        """Pick an offset in the interval. The local clocks are more exact than a reading from the network."""
        for offset in (self._offset, self._own):
            if offset is not None and not interval.distance(offset):
                return offset
        return interval.low

    def _majority_range(self, clocks: dict[int, Interval]) -> Interval:
        """Return the majority range, which is unbounded without readings from a majority (T1)."""
        votes = [clocks[node] for node in self.voters if node in clocks]
        quorum = majority(self.voters)
        if len(votes) < quorum:
            return Interval(-inf, inf)
        return Interval(sorted(each.low for each in votes)[-quorum], sorted(each.high for each in votes)[quorum - 1])

    def _agreeing_range(self, clocks: dict[int, Interval], offset: float) -> Interval:
        """Span the clocks that agree with `offset`. They limit its drift while no majority agrees."""
        near = [each for each in clocks.values() if abs(each.distance(offset)) <= TOLERANCE_MS]
        return Interval(min((each.low for each in near), default=-inf), max((each.high for each in near), default=inf))

    def _peer_time(self, answers_only: bool = False) -> Interval | None:
        """Return the latest cluster time that a peer reports."""
        readings = self._select(answers_only).values()
        told = [each.cluster for each in readings if each.cluster is not None and each.cluster.is_narrow]
        return max(told, default=None)

    def _clocks(self, answers_only: bool = False) -> dict[int, Interval]:
        clocks = {peer: each.system for peer, each in self._select(answers_only).items()}
        clocks[self._node] = Interval(self._own, self._own + ROUNDING_MS)
        return clocks

    def _select(self, answers_only: bool) -> dict[int, _Reading]:
        if not answers_only:
            return self._readings
        return {peer: each for peer, each in self._readings.items() if each.request == self.request}
