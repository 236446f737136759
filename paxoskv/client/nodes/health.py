"""What the client believes about one node. It judges a connection by its progress, not by the age of its requests.

| State | Begins when | Ends when | New calls go to the node |
| --- | --- | --- | --- |
| UP | A handshake is verified | Another state begins | First |
| SLOW | A hedge overtakes it, or it has no quorum | `probation`, then a prompt call | As trials, or if none is UP |
| | It is far slower than the others, and neither the leader nor the user's choice | The same | The same |
| | A probe has waited _BACKLOG_S behind a transfer | The probe is answered | If none is UP |
| SILENT | A probe or an overdue call gets no byte in answer | Any byte arrives | Reads, if none is UP or SLOW |
| LEAVING | The node announces that it is stopping | The connection closes | Never: they wait for another |
| DOWN | There is no verified connection | A handshake is verified | Never |

Transactions leave a SLOW node later than plain writes do (see `keeps_transactions`).
Reads and writes are SLOW separately, since a node with a hung disk still serves reads. Hedges away from a SLOW node
that answers no such call need no budget. The longer a node stays SILENT, the more the client does. The first two times
below are extended by the slack of a transfer that was under way (see `Probes.slack_s`).

| After | Action |
| --- | --- |
| One check | Hedges away from the node need no budget |
| _STALLED_S | Named calls move to other nodes, and the link dials a second connection |
| _SILENCE_S_MAX | The connection is closed. TCP does not report a host that has lost power |
"""

import enum
import math
from collections.abc import Callable
from typing import Final

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.probation import Probation
from paxoskv.wire.net.machine import Machine, current_machine

CHECK_S: Final = 0.1
"""A connection with pending requests is checked at this interval, and probed if it has been quiet."""
# Each answered probe doubles the number of quiet checks before the next one, to spare a busy node.
_PROBE_AFTER_MAX: Final = 16
_UNANSWERED_CHECKS: Final = 2
_STALLED_S: Final = 0.3
_SILENCE_S_MAX: Final = 10.0
_BACKLOG_S: Final = 0.5
# Contact (see `Health.has_contact`) is broken if two checks are over _GAP_S apart, which shows a pause of this process,
# or if the node sends nothing for _QUIET_S_MAX, which is longer than the longest interval between probes.
_GAP_S: Final = 1.0
_QUIET_S_MAX: Final = 2.5
# A node is slow after this many consecutive samples above _SLOW_TIMES * baseline + _SLOW_S.
_SLOW_ANSWERS: Final = 3
_SLOW_TIMES: Final = 3.0
_SLOW_S: Final = 0.005
# Maximum age of an idle node's last latency sample that `judge_turn` still uses as a baseline for the busy node.
_TURN_S_MAX: Final = 60.0
# The time for which transactions stay on a node that plain writes have found SLOW. Clients disagree on the node after a
# short stall, and contended transactions are several times slower while they run on different nodes.
_TRANSACTIONS_STAY_S: Final = 1.0


class State(enum.IntEnum):
    """A node's state, as the module's table defines it. Calls prefer the node with the lowest value."""

    UP = 0
    SLOW = 1
    SILENT = 2
    LEAVING = 3
    DOWN = 4


class _Speed:
    """One node's latency samples and probation, either for reads or for writes."""

    __slots__ = ("best_s", "is_on_trial", "last_at", "last_s", "probation", "slow_answers")

    def __init__(self) -> None:
        self.last_s = 0.0
        self.last_at = -math.inf
        """When `record_turn` set `last_s`."""
        self.best_s = math.inf
        self.is_on_trial = False
        self.slow_answers = 0
        self.probation = Probation()


class Health:
    """The health of one node. It adds itself to `group`, the nodes that its latency is compared with."""

    def __init__(self, group: "list[Health]", on_silent: Callable[[], None], on_stalled: Callable[[], None]) -> None:
        """`on_stalled` is called at every check once the node has been SILENT for _STALLED_S."""
        self.watched: Connection | None = None
        """The connection that is being checked."""
        self.samples = [True, True]
        """By `is_read`: whether to sample the latency of the next request."""
        self.answered_at = [-math.inf, -math.inf]
        """By `is_read`: when the node last gave a call its result."""
        self.keeps_transactions_until = -math.inf
        self._group = group
        self._on_silent = on_silent
        self._on_stalled = on_stalled
        self._speeds = (_Speed(), _Speed())
        """The node's speed for writes and for reads, indexed by `is_read`."""
        self._is_backlogged = False
        self._checks = 0
        """The number of checks since the latest byte, probe or change of state. Silence is counted in checks and not in
        seconds, so that a pause of this process is not blamed on the node."""
        self._probe_after = 1
        self._is_probed = False
        self._watched_at = self._silent_at = 0.0
        self._machine = Machine()
        self._checked_at = self._gap_at = self._contact_until = -math.inf
        """The latest check, the latest break in contact, and when contact expires. They are in the machine's monotonic
        time and not the event loop's, because any thread may ask `has_contact`."""
        group.append(self)

    # The node's state. Any thread may read it.

    def state(self, connection: Connection | None, is_read: bool) -> State:
        """Return the state of the node, given its current connection."""
        if connection is None or not connection.verified:
            return State.DOWN
        if connection.leaving:
            return State.LEAVING
        if connection.is_silent:
            return State.SILENT
        return State.SLOW if self.is_slow(is_read) else State.UP

    def is_slow(self, is_read: bool) -> bool:
        """Whether a node that is connected and not silent is SLOW."""
        return self._is_backlogged or self._speeds[is_read].probation.is_active

    def is_on_trial(self, is_read: bool) -> bool:
        """Whether a SLOW node has been given a trial call that has not ended yet."""
        return self._speeds[is_read].is_on_trial

    def keeps_transactions(self, connection: Connection | None, now: float) -> bool:
        """Whether transactions stay on the node: only plain writes have just found it SLOW, and it still answers."""
        until = self.keeps_transactions_until
        return now < until and connection is not None and connection.answered_at > until - _TRANSACTIONS_STAY_S

    def is_stuck(self, is_read: bool, since: float) -> bool:
        """Whether the node is SLOW for reads or writes, and has completed no such call after the time `since`.

        Such a node may still answer probes, as when it is cut off from its peers. An overloaded one would answer calls.
        """
        return self.is_slow(is_read) and self.answered_at[is_read] < since

    @property
    def has_contact(self) -> bool:
        """Whether this process and the node have both been running and in touch, so that no reply can be overdue.

        Contact is known only while calls are pending, because an idle connection is not checked.
        """
        connection = self.watched
        if connection is None or connection.closed or connection.is_silent or connection.leaving:
            return False
        return self._machine.monotonic() < self._contact_until

    # Silence.

    def watch(self, connection: Connection) -> None:
        """Check the connection for as long as it owes an answer."""
        if self.watched is connection:
            return
        self.watched, self._watched_at, self._machine = connection, connection.loop.time(), current_machine()
        self._checks, self._is_backlogged, connection.heard = 0, False, False
        now = self._checked_at = self._machine.monotonic()
        # Grant no contact right after a gap, because the overdue replies may not have reached their callers yet.
        if now > self._gap_at + _GAP_S / 2:
            self._contact_until = now + _GAP_S
        connection.loop.call_later(CHECK_S, self._check, connection)

    def mark_silent(self, connection: Connection) -> None:
        """Probe the node, and route around it until it sends anything."""
        if connection.closed or connection.is_silent or connection.leaving:
            return
        connection.is_silent, connection.heard = True, False
        self._checks, self._silent_at = 0, connection.loop.time()
        self._probe_after, self._is_probed = 1, False
        if not connection.probes.unanswered:
            connection.probe()
        self.watch(connection)
        self._on_silent()

    def has_stopped(self, connection: Connection, now: float) -> bool:
        """Whether the node has been SILENT for a whole check interval, beyond the slack of any transfer."""
        return connection.is_silent and now - self._silent_at >= CHECK_S + _slack_s(connection)

    def quiet_s(self, connection: Connection) -> float:
        """Return for how long the connection has owed an answer and sent nothing. Idle time does not count."""
        return connection.loop.time() - max(connection.heard_at, self._watched_at)

    def _check(self, connection: Connection) -> None:
        if self.watched is not connection:
            return
        self.samples = [True, True]
        is_owed = connection.has_pending or bool(connection.probes.unanswered) or connection.is_silent
        if connection.takes_ids and connection.heard:
            connection.refresh_clock()
        self._record_contact(connection)
        # A reply that has just arrived may not have reached its caller, who will ask about contact. If checks stopped
        # now, the next call would grant contact anew, and hide a pause of this process in between (W7).
        if connection.closed or not (is_owed or connection.heard):
            self.watched, self._is_backlogged = None, False
            return
        self._is_backlogged = connection.probes.backlog_s(connection.loop.time()) > _BACKLOG_S
        if connection.heard:
            connection.heard, self._checks = False, 0
            self._probe_after = min(2 * self._probe_after, _PROBE_AFTER_MAX) if self._is_probed else 1
            self._is_probed = False
        else:
            self._checks += 1
            self._check_quiet(connection)
        connection.loop.call_later(CHECK_S, self._check, connection)

    def _check_quiet(self, connection: Connection) -> None:
        checks = self._checks - int(_slack_s(connection) / CHECK_S)
        if connection.is_silent or connection.leaving:
            for speed in self._speeds:
                speed.probation.record_stall(connection.loop.time())
            if self._checks * CHECK_S >= _SILENCE_S_MAX:
                connection.close(f"no response for {_SILENCE_S_MAX:g} s")
            elif checks * CHECK_S >= _STALLED_S:
                self._on_stalled()
            if self._checks % _UNANSWERED_CHECKS == 0:
                connection.probe()  # A host that has rebooted resets the connection only when it receives data.
        elif connection.probes.unanswered:
            if checks >= _UNANSWERED_CHECKS:
                self.mark_silent(connection)
        elif self._checks >= self._probe_after:
            self._checks, self._is_probed = 0, True
            connection.probe()

    def _record_contact(self, connection: Connection) -> None:
        """Extend contact, or record a gap. After a gap, contact returns only once overdue replies have had time."""
        now, is_quiet = self._machine.monotonic(), connection.loop.time() > connection.heard_at + _QUIET_S_MAX
        if now > self._checked_at + _GAP_S or connection.is_silent or is_quiet:
            self._gap_at = now
        elif now > self._gap_at + _GAP_S / 2:
            self._contact_until = now + _GAP_S
        self._checked_at = now

    # Slowness.

    def record_latency(self, is_read: bool, seconds: float, is_chosen: bool) -> None:
        """Record a latency sample, and compare it with the latest sample of the fastest other node.

        `is_chosen` marks the leader or the user's choice, which does not become SLOW for its latency alone.
        """
        others = [last_s for each in self._group if each is not self and (last_s := each._speeds[is_read].last_s)]
        self._judge(is_read, seconds, math.inf if is_chosen else min(others, default=seconds))

    def record_turn(self, is_read: bool, seconds: float, now: float) -> None:
        """Record a latency sample from the node's *turn*: a time in which it gets all calls, as the preferred node."""
        speed = self._speeds[is_read]
        speed.last_s, speed.last_at = seconds, now

    def judge_turn(self, is_read: bool, now: float, has_successor: bool) -> None:
        """Compare the node's latest sample with those that the other nodes gave while they got all the calls.

        Only those samples are comparable, because an idle node is always fast. If no other node has had such a turn
        lately, a node that is far slower than its own best becomes SLOW, which gives the next node a turn under the
        same load. If the load was the cause, the first trial call brings the calls back, and they stay.
        """
        others = [each._speeds[is_read] for each in self._group if each is not self and not each.is_slow(is_read)]
        others_s = max([other.last_s for other in others if now < other.last_at + _TURN_S_MAX], default=0.0)
        self._judge(is_read, self._speeds[is_read].last_s, others_s if has_successor else math.inf)

    def _judge(self, is_read: bool, seconds: float, others_s: float) -> None:
        speed = self._speeds[is_read]
        speed.is_on_trial = self.samples[is_read] = False
        speed.last_s, speed.best_s = seconds, min(speed.best_s, seconds)
        # The baseline includes the node's own best, so that distance alone does not move its keys to other nodes.
        is_slow = seconds > _SLOW_TIMES * max(others_s, speed.best_s) + _SLOW_S
        speed.slow_answers = speed.slow_answers + 1 if is_slow else 0

    def record_answer(self, is_read: bool, now: float) -> None:
        """Record that the node has answered before any hedge did. A node that is steady and fast stops being SLOW."""
        speed = self._speeds[is_read]
        if speed.is_on_trial:
            # A transaction or a large call has served as the trial, and its latency is not comparable.
            speed.is_on_trial, speed.slow_answers = False, 0
        if speed.slow_answers >= _SLOW_ANSWERS:
            self.mark_slow(is_read, now)
        else:
            speed.probation.record_prompt_answer(now)

    def mark_slow(self, is_read: bool, now: float) -> None:
        """Route reads or writes around the node, except for trial calls."""
        speed = self._speeds[is_read]
        speed.is_on_trial = False
        if not (is_read or speed.probation.is_active):
            self.keeps_transactions_until = now + _TRANSACTIONS_STAY_S
        speed.probation.begin(now)

    def take_trial(self, connection: Connection, is_read: bool, late_s: float) -> bool:
        """Return True if a SLOW node is due for a trial call, which the caller should then send."""
        speed = self._speeds[is_read]
        if self._is_backlogged:
            return False
        if speed.probation.take_trial(connection, late_s):
            speed.is_on_trial = self.samples[is_read] = True
            return True
        if connection.probes.unanswered:
            self.watch(connection)
        return False


def _slack_s(connection: Connection) -> float:
    return connection.probes.round_trip_s + connection.probes.slack_s(connection.heard_at)
