"""Adaptive write batching.

With closed-loop callers, one node's replies turn into new requests for all nodes, so batches fragment. When the cost
per batch dominates network latency, it pays to hold writes until most earlier ones have completed. Otherwise holding
them only makes every caller wait for the slowest node. The client measures both policies and uses the faster one.
"""

import asyncio
from typing import Final

from paxoskv.client.connection import Connection

LINGER_S_MAX: Final = 0.005
"""Maximum time for which a write is held."""
# Flush when held writes outnumber outstanding ones by this factor.
_FLUSH_RATIO: Final = 4
# Minimum concurrency for batching.
_CALLS_MIN: Final = 8
# This many consecutive linger timeouts indicate a distant node and turn lingering off.
_TIMEOUTS_MAX: Final = 2
# Loop iterations allowed between a reply and the caller's next write, for example through a semaphore or queue.
_CALLER_ROUNDS: Final = 4

# Minimum length of a measurement period, in round trips per caller and in seconds.
_PERIOD_ROUND_TRIPS: Final = 10
_PERIOD_S_MIN: Final = 0.02
# A pause this long starts a new workload.
_IDLE_S: Final = 0.1
# Minimum ratio of mean to peak concurrency for a workload to count as closed-loop.
_STEADY: Final = 0.75
# Lingering wins a trial if it cuts latency below this ratio.
_GAIN: Final = 0.95
# Below this ratio the win counts twice, since noise is an unlikely cause.
_CLEAR_GAIN: Final = 0.8
# The other policy is tried every 2 ** abs(lead) periods. Trials of lingering are rarer because they delay calls.
_LEAD_MIN: Final = -8
_LEAD_MAX: Final = 4


class Period:
    """A latency measurement under one policy."""

    __slots__ = ("_began", "_calls", "_peak", "_samples", "_sent", "ended")

    def __init__(self, now: float) -> None:
        self._began = self.ended = now
        self._samples = self._calls = self._peak = self._sent = 0

    def note(self, now: float, calls: int, sent: int) -> bool:
        """Record `calls` pending calls, of which `sent` are being sent. Returns whether the period is complete."""
        self.ended = now
        self._samples += 1
        self._calls += calls
        self._sent += sent
        if calls > self._peak:
            self._peak = calls
        return self._sent >= _PERIOD_ROUND_TRIPS * self._peak and now - self._began >= _PERIOD_S_MIN

    @property
    def is_steady(self) -> bool:
        """Whether concurrency stayed roughly constant."""
        return self._calls >= _STEADY * self._peak * self._samples

    @property
    def wait_s(self) -> float:
        """Mean latency including linger time, by Little's law."""
        return self._calls / self._samples * (self.ended - self._began) / self._sent


class Trials:
    """Chooses the policy that has won more trials, and periodically tries the other."""

    def __init__(self) -> None:
        self.lingers = False
        self._lead = 0
        """How many more comparisons lingering has won than lost."""
        self._periods_left = 1
        """Periods until the next trial."""
        self._usual_s = 0.0
        """Mean latency in the period before a trial."""
        self._timeouts = 0
        self._period: Period | None = None

    def note(self, now: float, calls: int, sent: int) -> None:
        """Record `calls` pending calls, of which `sent` are being sent."""
        period = self._period
        if period is None:
            self._period = Period(now)
        elif now - period.ended > _IDLE_S:
            # Earlier wins do not apply to a new workload, which may be too short to measure.
            self._period = Period(now)
            self._count_as_lost()
        elif period.note(now, calls, sent):
            self._period = Period(now)
            self._judge(period)

    def lingered(self, timed_out: bool) -> None:
        """Record a flush of held writes, and whether the linger timer forced it."""
        self._timeouts = self._timeouts + 1 if timed_out else 0
        if self._timeouts == _TIMEOUTS_MAX:
            self._timeouts = 0
            self._period = None
            self._count_as_lost()

    def _count_as_lost(self) -> None:
        """Turn lingering off until it wins another trial. If it is already off, keep the trial schedule."""
        if self.lingers or self._lead > 0:
            self._go_on(min(self._lead - 1, 0))

    def _judge(self, period: Period) -> None:
        if not period.is_steady:
            if self.lingers or self._lead > 0:
                self._go_on(self._lead - 1)
        elif self.lingers == (self._lead > 0):
            self._usual_s = period.wait_s
            self._periods_left -= 1
            if not self._periods_left:
                self.lingers = not self.lingers
        else:
            lingering_s, direct_s = (period.wait_s, self._usual_s) if self.lingers else (self._usual_s, period.wait_s)
            points = 2 if lingering_s < _CLEAR_GAIN * direct_s else 1 if lingering_s < _GAIN * direct_s else -1
            self._go_on(self._lead + points)

    def _go_on(self, lead: int) -> None:
        self._lead = max(_LEAD_MIN, min(lead, _LEAD_MAX))
        self.lingers = self._lead > 0
        self._periods_left = 1 << abs(self._lead)


class Linger:
    """Decides when the connections of one client flush."""

    def __init__(self) -> None:
        self._trials = Trials()
        self._connections: list[Connection] = []
        self._waiting: dict[Connection, None] = {}
        self._late: set[Connection] = set()
        """Connections that caused a linger timeout. They are not waited for until they reply again."""
        self._is_due = False
        self._rounds_left = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connection: Connection) -> None:
        """Control the connection's flushes until it closes."""
        self._connections = [
            *(each for each in self._connections if not each.closed and each is not connection),
            connection,
        ]
        self._late.intersection_update(self._connections)
        connection.on_submitted = self._submitted
        connection.on_answered = self._answered

    def _submitted(self, connection: Connection) -> None:
        self._waiting[connection] = None
        if not self._is_due:
            self._is_due = True
            connection.loop.call_soon(self._flush_or_hold, connection.loop, False)

    def _answered(self, connection: Connection) -> None:
        """Reconsider held writes after a reply, even if no new request follows it."""
        self._late.discard(connection)
        if self._timer is not None and not self._is_due and not self._rounds_left:
            self._rounds_left = _CALLER_ROUNDS
            connection.loop.call_soon(self._wait_for_callers, connection.loop)

    def _wait_for_callers(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._rounds_left > 1:
            self._rounds_left -= 1
            loop.call_soon(self._wait_for_callers, loop)
        elif self._rounds_left:
            self._flush_or_hold(loop, False)

    def _flush_or_hold(self, loop: asyncio.AbstractEventLoop, is_time_up: bool) -> None:
        self._is_due = False
        self._rounds_left = 0
        calls = unsent = 0
        may_wait = self._trials.lingers and not is_time_up
        for connection in self._connections:
            calls += len(connection.in_flight)
        for connection in self._waiting:
            unsent += connection.unsent
            may_wait = may_wait and not connection.is_urgent
        if is_time_up:
            self._late.update([connection for connection in self._connections if _outstanding(connection)])
        if calls < _CALLS_MIN:
            self._send(is_time_up)
        elif may_wait and unsent < _FLUSH_RATIO * (calls - unsent - sum(map(_outstanding, self._late))):
            self._hold(loop)
            self._trials.note(loop.time(), calls, 0)
        else:
            self._send(is_time_up)
            self._trials.note(loop.time(), calls, unsent)

    def _hold(self, loop: asyncio.AbstractEventLoop) -> None:
        for connection in self._waiting:
            connection.hold()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S_MAX, self._flush_or_hold, loop, True)

    def _send(self, is_time_up: bool) -> None:
        waiting, self._waiting = self._waiting, {}
        for connection in waiting:
            connection.flush()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._trials.lingered(is_time_up)


def _outstanding(connection: Connection) -> int:
    """Count the requests that were sent and await a reply."""
    return len(connection.in_flight) - connection.unsent
