"""Notices within a fraction of a second that this node has lost its quorum, for long polls that have no standby."""

from collections.abc import Callable
from typing import Final

from paxoskv.core.errors import Overloaded
from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.core.watch.host import Host
from paxoskv.server.dispatcher import Dispatcher

_INTERVAL_S: Final = 0.075
# By mode: the shortest timeout of a read. In Raft mode, two of them outlast an election, which no other node escapes.
_TIMEOUTS_S_MIN: Final = {"paxos": 0.15, "raft": 0.75}
# The timeout while the latency is unknown: at first, and after a loss, which may only have been a slow link.
_TIMEOUT_S_MAX: Final = 2.0
_LATENCY_TIMES: Final = 4


class QuorumCheck:
    """Keeps reading one small key, however many clients wait. Calls `on_lost` when two reads in a row have failed.

    One failure may come from a pause of this process. Two prove nothing either, so `on_lost` must do no more than send
    clients to another node. It is not called again before a read has succeeded: in a sharded cluster, the node may
    still reach the replicas of other keys.

    A failure does not count while a large message is making progress, since the read may be queued behind it. That
    message can be the value for a long poll, which would then end itself at every attempt.
    """

    def __init__(self, host: Host, dispatcher: Dispatcher, mode: str, on_lost: Callable[[], None]) -> None:
        self._host = host
        self._dispatcher = dispatcher
        self._on_lost = on_lost
        self._timeout_s_min = _TIMEOUTS_S_MIN[mode]
        self._timeout_s = _TIMEOUT_S_MAX
        self._failures = 0
        self._began_at = float("-inf")
        self._is_reading = False

    def tick(self) -> None:
        """Begin a read if one is due."""
        if not self._is_reading and self._began_at + _INTERVAL_S <= self._host.now():
            self._read()

    def _read(self) -> None:
        self._began_at, self._is_reading = self._host.now(), True
        self._host.read(Operation(GET, MAP_KEY, deadline=self._began_at + self._timeout_s), self._on_result)

    def _on_result(self, result: Result) -> None:
        self._is_reading = False
        if result.status == OK:
            needed_s = _LATENCY_TIMES * (self._host.now() - self._began_at)
            self._failures, self._timeout_s = 0, min(max(self._timeout_s_min, needed_s), _TIMEOUT_S_MAX)
        elif result.status != Overloaded.status and not self._dispatcher.is_transferring():
            self._failures += 1
            if self._failures == 1:
                self._read()
            elif self._failures == 2:
                self._timeout_s = _TIMEOUT_S_MAX
                self._on_lost()
