"""Writes that wait for each other, where that is seen to shorten their wait.

What one node answers comes back as new requests for all nodes, so the batches of callers who wait for their answers
crumble. Where a batch costs the cluster more than it takes to get there, they are better off if they leave together:
when most of what was sent before has been answered. Elsewhere they would only wait for the slowest node. Which of the
two holds, nothing but a measurement tells (docs/design.md, "Lingering").
"""

import asyncio
from typing import Final

from paxoskv.client.connection import Connection

LINGER_S_MAX: Final = 0.005
"""No write waits for longer, whatever the nodes do."""
# Writes leave when they are so many times those that are still to be answered.
_MAJORITY: Final = 4
# With fewer calls under way there is no batch to speak of.
_CALLS_MIN: Final = 8
# To linger in vain once is a hiccup. So often in a row is a node that is far away, whatever was won before.
_IN_VAIN_MAX: Final = 2
# Of the event loop, from an answer until the write that follows it, if a semaphore or a queue stands between them.
_CALLER_ROUNDS: Final = 4

# A period is measured for so many round trips of every caller, and for so long at least.
_PERIOD_ROUND_TRIPS: Final = 10
_PERIOD_S_MIN: Final = 0.02
# A silence that is no round trip any more.
_IDLE_S: Final = 0.1
# Callers who wait for their answers keep so much of their number under way. Calls that come by themselves do not.
_STEADY: Final = 0.75
# Of the time without lingering, the most that counts as a gain.
_GAIN: Final = 0.95
# And the most that counts twice, since chance seldom makes so much of a difference.
_CLEAR_GAIN: Final = 0.8
# The other way is tried after 2 to the power of the lead periods: seldom where it is lingering, which delays calls.
_LEAD_MIN: Final = -8
_LEAD_MAX: Final = 4


class Period:
    """Some round trips in which writes lingered, or did not."""

    __slots__ = ("_began", "_calls", "_looks", "_peak", "_sent", "ended")

    def __init__(self, now: float) -> None:
        self._began = self.ended = now
        self._looks = self._calls = self._peak = self._sent = 0

    def note(self, now: float, calls: int, sent: int) -> bool:
        """So many calls are under way, of which so many are sent now. True when that was enough to judge by."""
        self.ended = now
        self._looks += 1
        self._calls += calls
        self._sent += sent
        if calls > self._peak:
            self._peak = calls
        return self._sent >= _PERIOD_ROUND_TRIPS * self._peak and now - self._began >= _PERIOD_S_MIN

    @property
    def is_steady(self) -> bool:
        """About as many calls were under way all the time."""
        return self._calls >= _STEADY * self._peak * self._looks

    @property
    def wait_s(self) -> float:
        """What a call took on average, lingering included, by Little's law."""
        return self._calls / self._looks * (self.ended - self._began) / self._sent


class Trials:
    """Whether writes linger. Mostly the way that has won more often, and now and then the other one, to compare."""

    def __init__(self) -> None:
        self.lingers = False
        self._lead = 0
        """How many more comparisons lingering has won than lost."""
        self._periods_left = 1
        """Until the next trial."""
        self._usual_s = 0.0
        """What a call took in the period before a trial."""
        self._in_vain = 0
        self._period: Period | None = None

    def note(self, now: float, calls: int, sent: int) -> None:
        """So many calls are under way, of which so many are sent now."""
        period = self._period
        if period is None:
            self._period = Period(now)
        elif now - period.ended > _IDLE_S:
            # Another job, which may be too short to be measured: what the last one has won says nothing of it.
            self._period = Period(now)
            self._count_as_lost()
        elif period.note(now, calls, sent):
            self._period = Period(now)
            self._judge(period)

    def lingered(self, in_vain: bool) -> None:
        """Writes that have lingered are sent; `in_vain`, because their time is up."""
        self._in_vain = self._in_vain + 1 if in_vain else 0
        if self._in_vain == _IN_VAIN_MAX:
            self._in_vain = 0
            self._period = None
            self._count_as_lost()

    def _count_as_lost(self) -> None:
        """Lingering, if it is used or tried, has to win anew. Else its next trial stays as near as it was."""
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
    """Says when the connections of one client write what was submitted to them."""

    def __init__(self) -> None:
        self._trials = Trials()
        self._connections: list[Connection] = []
        self._waiting: dict[Connection, None] = {}
        self._late: set[Connection] = set()
        """Who was waited for in vain, and has not answered since. Nothing waits for them."""
        self._is_due = False
        self._rounds_left = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connection: Connection) -> None:
        """It is one of them from now on, until it is closed."""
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
            connection.loop.call_soon(self._look, connection.loop, False)

    def _answered(self, connection: Connection) -> None:
        """What lingers may have nothing left to wait for, though nobody submits anything any more."""
        self._late.discard(connection)
        if self._timer is not None and not self._is_due and not self._rounds_left:
            self._rounds_left = _CALLER_ROUNDS
            connection.loop.call_soon(self._wait_for_callers, connection.loop)

    def _wait_for_callers(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._rounds_left > 1:
            self._rounds_left -= 1
            loop.call_soon(self._wait_for_callers, loop)
        elif self._rounds_left:
            self._look(loop, False)

    def _look(self, loop: asyncio.AbstractEventLoop, is_time_up: bool) -> None:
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
            self._late.update([connection for connection in self._connections if _owed(connection)])
        if calls < _CALLS_MIN:
            self._send(is_time_up)
        elif may_wait and unsent < _MAJORITY * (calls - unsent - sum(map(_owed, self._late))):
            self._hold(loop)
            self._trials.note(loop.time(), calls, 0)
        else:
            self._send(is_time_up)
            self._trials.note(loop.time(), calls, unsent)

    def _hold(self, loop: asyncio.AbstractEventLoop) -> None:
        for connection in self._waiting:
            connection.hold()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S_MAX, self._look, loop, True)

    def _send(self, is_time_up: bool) -> None:
        waiting, self._waiting = self._waiting, {}
        for connection in waiting:
            connection.flush()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._trials.lingered(is_time_up)


def _owed(connection: Connection) -> int:
    """How many answers are to come for what was written."""
    return len(connection.in_flight) - connection.unsent
