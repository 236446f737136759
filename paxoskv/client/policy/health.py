"""Step 5: the state of one node, from its silence and its latency. The package's docstring has the table of states."""

import enum
import math
from collections.abc import Sequence
from typing import Final, Protocol

from paxoskv.client.policy.allowances import READ
from paxoskv.client.policy.probation import Probation
from paxoskv.client.policy.probes import ConnectionView

# Silent nodes.

CHECK_S: Final = 0.1
"""A connection with pending requests is checked at this interval, and probed if it has been quiet. This finds a silent
node even if no request on it can be hedged.
Test: test_a_client_with_one_endpoint_replaces_its_forgotten_connection"""
_PROBE_AFTER_MAX: Final = 16
"""Each answered probe doubles the number of quiet checks before the next one, to spare the node. This limit bounds the
time to notice a failure during a long call.
Test: test_a_long_call_costs_few_probes_and_still_notices_a_failure"""
_UNANSWERED_CHECKS: Final = 2
"""A node is SILENT once a probe has gone unanswered for this many checks, and is then probed at the same interval.
Test: test_a_client_with_one_endpoint_replaces_its_forgotten_connection"""
_STALLED_S: Final = 0.3
"""After this much silence, the client suspects the connection itself, which a firewall may have forgotten.
Test: test_a_client_with_one_endpoint_replaces_its_forgotten_connection"""
SILENCE_S_MAX: Final = 10.0
"""After this much silence the connection is closed, which ends the calls that could not move to another node.
Test: test_a_write_that_cannot_be_resent_does_not_wait_out_a_long_timeout_on_a_dead_node"""
_GAP_S: Final = 1.0
"""Two checks this far apart show a pause of this process, which breaks contact (see `Health.has_contact_at`).
Test: test_a_pause_of_the_client_breaks_contact"""
_QUIET_S_MAX: Final = 2.5
"""Contact is also broken if the node sends nothing for this long, which exceeds the longest interval between probes.
Test: test_a_client_whose_checks_run_late_loses_contact_with_a_failed_node"""

# Slow nodes.

_BACKLOG_S: Final = 0.5
"""A node is SLOW while a probe has waited this long behind a transfer, since new calls would wait there too.
Test: test_small_calls_go_around_a_long_upload"""
_SLOW_ANSWERS: Final = 3
"""A node becomes SLOW after this many slow samples in a row. Fewer may be chance, and moving keys has a cost.
Test: test_a_slow_node_is_avoided_until_it_has_been_steady"""
_SLOW_TIMES: Final = 3.0
"""A sample is slow if it exceeds this multiple of the baseline, plus _SLOW_S. This finds a node that is slow by less
than a hedge delay.
Test: test_a_slow_node_is_avoided_until_it_has_been_steady"""
_SLOW_S: Final = 0.005
"""The margin that keeps jitter on a fast network from moving calls.
Test: test_jitter_on_a_fast_network_moves_no_calls"""
_TURN_S_MAX: Final = 60.0
"""How long an idle node's last sample serves as the baseline. One from a past overload would excuse a slow node for
ever.
Test: test_only_a_recent_overload_of_another_node_excuses_a_slow_one"""
_TRANSACTIONS_STAY_S: Final = 1.0
"""How long transactions stay on a node that plain writes have found SLOW. Clients disagree on the node after a short
stall, and contended transactions are several times slower while they run on different nodes.
Test: test_transactions_leave_a_node_that_plain_writes_avoid_only_after_a_second"""


class State(enum.IntEnum):
    """A node's state, as the module's table defines it. Calls prefer the node with the lowest value."""

    UP = 0
    SLOW = 1
    SILENT = 2
    LEAVING = 3
    DOWN = 4


class Action(enum.Enum):
    """What a check asks its caller to do."""

    PROBE = enum.auto()
    REROUTE = enum.auto()
    """The node has become SILENT. Route the calls that wait for it again."""
    REPLACE = enum.auto()
    """Move named calls to other nodes, and dial a second connection."""
    CLOSE = enum.auto()


class NodeView(Protocol):
    """A node, as its `Link` knows it."""

    @property
    def health(self) -> Health: ...
    @property
    def connection(self) -> ConnectionView | None: ...
    @property
    def usable(self) -> bool: ...
    def state(self, is_read: bool) -> State: ...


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
        """The number of slow samples in a row."""
        self.probation = Probation()


class Health:
    """The health of one node. It adds itself to `group`, the nodes that its latency is compared with."""

    def __init__(self, group: list[Health]) -> None:
        self.watched: ConnectionView | None = None
        """The connection that is being checked."""
        self.samples = [True, True]
        """By `is_read`: whether to sample the latency of the next request."""
        self.answered_at = [-math.inf, -math.inf]
        """By `is_read`: when the node last gave a call its result."""
        self._keeps_transactions_until = -math.inf
        self._group = group
        self._speeds = (_Speed(), _Speed())
        """The node's speed for writes and for reads, indexed by `is_read`."""
        self._is_backlogged = False
        self._checks = 0
        """The number of checks since the latest byte, probe or change of state. Silence is counted in checks and not in
        seconds, so that a pause of this process is not blamed on the node."""
        self._probe_after = 1
        """The number of quiet checks before the next probe."""
        self._is_probed = False
        """Whether a check has sent a probe, so that the next bytes are probably only its answer."""
        self._watched_at = self._silent_at = 0.0
        self._checked_at = self._gap_at = self._contact_until = -math.inf
        """The latest check, the latest break in contact, and when contact expires. They are in the machine's monotonic
        time and not the event loop's, because any thread may ask about contact."""
        group.append(self)

    # The node's state. Any thread may read it.

    def state(self, connection: ConnectionView | None, is_read: bool) -> State:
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

    def keeps_transactions(self, connection: ConnectionView | None, now: float) -> bool:
        """Whether transactions stay on the node: only plain writes have just found it SLOW, and it still answers."""
        until = self._keeps_transactions_until
        return now < until and connection is not None and connection.answered_at > until - _TRANSACTIONS_STAY_S

    def is_stuck(self, is_read: bool, since: float) -> bool:
        """Whether the node is SLOW for reads or writes, and has completed no such call after the time `since`.

        Such a node may still answer probes, as when it is cut off from its peers. An overloaded one would answer calls.
        """
        return self.is_slow(is_read) and self.answered_at[is_read] < since

    def busy_until(self, request_class: int, since: float, wait_s: float, busy_s: float) -> float:
        """Return until when the node counts as merely busy, for an attempt without progress since the time `since`.

        Each answer to another call restarts the attempt's `wait_s` for its probe, for up to `busy_s` in all.
        """
        return min(self.answered_at[request_class == READ] + wait_s, since + busy_s)

    def has_contact_at(self, monotonic: float) -> bool:
        """Whether this process and the node have both been running and in touch, so that no reply can be overdue.

        Contact is known only while calls are pending, because an idle connection is not checked.
        """
        connection = self.watched
        if connection is None or connection.closed or connection.is_silent or connection.leaving:
            return False
        return monotonic < self._contact_until

    # Silence.

    def begin_checks(self, connection: ConnectionView, now: float, monotonic: float) -> None:
        """Record that the connection owes an answer. The caller must call `check` every CHECK_S from now on."""
        self.watched, self._watched_at, self._checked_at = connection, now, monotonic
        self._checks, self._is_backlogged, connection.heard = 0, False, False
        # Grant no contact right after a gap, because the overdue replies may not have reached their callers yet.
        if monotonic > self._gap_at + _GAP_S / 2:
            self._contact_until = monotonic + _GAP_S

    def become_silent(self, connection: ConnectionView, now: float) -> bool:
        """Make the node SILENT until it sends anything. Returns False if calls already avoid it."""
        if connection.closed or connection.is_silent or connection.leaving:
            return False
        connection.is_silent, connection.heard = True, False
        self._checks, self._silent_at = 0, now
        self._probe_after, self._is_probed = 1, False
        return True

    def has_stopped(self, connection: ConnectionView, now: float) -> bool:
        """Whether the node has been SILENT for a whole check interval, beyond the slack of any transfer."""
        return connection.is_silent and now - self._silent_at >= CHECK_S + _slack_s(connection)

    def quiet_since(self, connection: ConnectionView) -> float:
        """Return since when the connection has owed an answer and sent nothing. Idle time does not count."""
        return max(connection.heard_at, self._watched_at)

    def check(self, connection: ConnectionView, now: float, monotonic: float) -> list[Action]:
        """Judge the watched connection, and return what to do about it. `watched` becomes None if checks may stop."""
        self.request_samples()
        self._record_contact(connection, now, monotonic)
        is_owed = connection.has_pending or bool(connection.probes.unanswered) or connection.is_silent
        # A reply that has just arrived may not have reached its caller, who will ask about contact. If checks stopped
        # now, the next call would grant contact anew, and hide a pause of this process in between (W7).
        if connection.closed or not (is_owed or connection.heard):
            self.watched, self._is_backlogged = None, False
            return []
        self._is_backlogged = connection.probes.backlog_s(now) > _BACKLOG_S
        if not connection.heard:
            self._checks += 1
            return self._check_quiet(connection, now)
        connection.heard, self._checks = False, 0
        self._probe_after = min(2 * self._probe_after, _PROBE_AFTER_MAX) if self._is_probed else 1
        self._is_probed = False
        return []

    def _check_quiet(self, connection: ConnectionView, now: float) -> list[Action]:
        """Escalate by one step: from quiet to probed, SILENT, stalled and closed."""
        checks, actions = self._checks - int(_slack_s(connection) / CHECK_S), []
        if connection.is_silent or connection.leaving:
            for speed in self._speeds:
                speed.probation.record_stall(now)
            if self._checks * CHECK_S >= SILENCE_S_MAX:
                actions.append(Action.CLOSE)
            elif checks * CHECK_S >= _STALLED_S:
                actions.append(Action.REPLACE)
            if self._checks % _UNANSWERED_CHECKS == 0:
                actions.append(Action.PROBE)  # A rebooted host resets the connection only when it receives data.
        elif connection.probes.unanswered:
            if checks >= _UNANSWERED_CHECKS and self.become_silent(connection, now):
                actions.append(Action.REROUTE)
        elif self._checks >= self._probe_after:
            self._checks, self._is_probed = 0, True
            actions.append(Action.PROBE)
        return actions

    def _record_contact(self, connection: ConnectionView, now: float, monotonic: float) -> None:
        """Extend contact, or record a gap. After a gap, contact returns only once overdue replies have had time."""
        if monotonic > self._checked_at + _GAP_S or connection.is_silent or now > connection.heard_at + _QUIET_S_MAX:
            self._gap_at = monotonic
        elif monotonic > self._gap_at + _GAP_S / 2:
            self._contact_until = monotonic + _GAP_S
        self._checked_at = monotonic

    # Slowness.

    def request_samples(self) -> None:
        """Have the node judged by its next read and its next write. Once per CHECK_S, one stall counts only once."""
        self.samples = [True, True]

    def may_be_slow(self, is_read: bool, seconds: float) -> bool:
        """Whether this sample could count against the node. Only then is its `unread_s` worth a system call."""
        return self.samples[is_read] and seconds > _SLOW_S

    def record_latency(self, is_read: bool, seconds: float, is_chosen: bool, unread_s: float = 0.0) -> None:
        """Record a latency sample, and compare it with the latest sample of the fastest other node.

        `is_chosen` marks the leader or the user's choice, which does not become SLOW for its latency alone. `unread_s`
        is the part of the sample for which the reply has waited in this client's socket.
        """
        others = [last_s for each in self._group if each is not self and (last_s := each._speeds[is_read].last_s)]
        self._judge(is_read, seconds, math.inf if is_chosen else min(others, default=seconds), unread_s)

    def record_turn(
        self, is_read: bool, seconds: float, now: float, nodes: Sequence[NodeView], unread_s: float = 0.0
    ) -> None:
        """Record a latency sample from the node's *turn*: a time in which it gets all calls, as the preferred node."""
        speed = self._speeds[is_read]
        speed.last_s, speed.last_at = seconds, now
        if self.samples[is_read]:
            self._judge_turn(is_read, now, any([each.usable for each in nodes if each.health is not self]), unread_s)

    def _judge_turn(self, is_read: bool, now: float, has_successor: bool, unread_s: float) -> None:
        """Compare the node's latest sample with those that the other nodes gave while they got all the calls.

        Only those samples are comparable, because an idle node is always fast. If no other node has had such a turn
        lately, a node that is far slower than its own best becomes SLOW, which gives the next node a turn under the
        same load. If the load was the cause, the first trial call brings the calls back, and they stay.
        """
        others = [each._speeds[is_read] for each in self._group if each is not self and not each.is_slow(is_read)]
        others_s = max([other.last_s for other in others if now < other.last_at + _TURN_S_MAX], default=0.0)
        self._judge(is_read, self._speeds[is_read].last_s, others_s if has_successor else math.inf, unread_s)

    def _judge(self, is_read: bool, seconds: float, others_s: float, unread_s: float) -> None:
        speed = self._speeds[is_read]
        speed.is_on_trial = self.samples[is_read] = False
        speed.last_s, speed.best_s = seconds, min(speed.best_s, seconds)
        # The baseline includes the node's own best, so that distance alone does not move its keys to other nodes.
        # It also includes the time for which this process kept the reply waiting, as a worker does that waits for a
        # core. No other node would spare it that.
        is_slow = seconds > _SLOW_TIMES * max(others_s, speed.best_s, unread_s) + _SLOW_S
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

    def mark_slow(self, is_read: bool, now: float, is_transaction: bool = False) -> None:
        """Route reads or writes around the node, except for trial calls. `is_transaction` tells what was slow."""
        speed = self._speeds[is_read]
        speed.is_on_trial = False
        if is_transaction:
            self._keeps_transactions_until = now
        elif not (is_read or speed.probation.is_active):
            self._keeps_transactions_until = now + _TRANSACTIONS_STAY_S
        speed.probation.begin(now)

    def probation(self, is_read: bool) -> Probation | None:
        """Return a SLOW node's probation, or None while its probes and trial calls would wait behind a transfer."""
        return None if self._is_backlogged else self._speeds[is_read].probation

    def begin_trial(self, is_read: bool) -> None:
        """Record that the node gets a trial call, whose latency must be sampled."""
        self._speeds[is_read].is_on_trial = self.samples[is_read] = True


def _slack_s(connection: ConnectionView) -> float:
    return connection.probes.round_trip_s + connection.probes.slack_s(connection.heard_at)
