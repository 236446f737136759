"""Runs the checks of one node. The rules are in `policy.Health`; this module adds the clocks, timers and probes."""

from collections.abc import Callable

from paxoskv.client import policy
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.policy import Action, Health
from paxoskv.wire.net.machine import Machine, current_machine


class CheckedHealth(Health):
    """A node's health, kept up to date on the event loop."""

    def __init__(self, group: list[Health], on_silent: Callable[[], None], on_stalled: Callable[[], None]) -> None:
        """The callbacks carry out `Action.REROUTE` and `Action.REPLACE`."""
        super().__init__(group)
        self._on_silent = on_silent
        self._on_stalled = on_stalled
        self._machine = Machine()

    @property
    def has_contact(self) -> bool:
        """See `has_contact_at`. Any thread may ask."""
        return self.has_contact_at(self._machine.monotonic())

    def quiet_s(self, connection: Connection) -> float:
        """See `quiet_since`."""
        return connection.loop.time() - self.quiet_since(connection)

    def watch(self, connection: Connection) -> None:
        """Check the connection for as long as it owes an answer."""
        if self.watched is not connection:
            self._machine = current_machine()
            self.begin_checks(connection, connection.loop.time(), self._machine.monotonic())
            connection.loop.call_later(policy.CHECK_S, self._run_check, connection)

    def mark_silent(self, connection: Connection) -> None:
        """Probe the node, and route around it until it sends anything."""
        if self.become_silent(connection, connection.loop.time()):
            if not connection.probes.unanswered:
                connection.probe()
            self.watch(connection)
            self._on_silent()

    def take_trial(self, connection: Connection, is_read: bool, late_s: float) -> bool:
        """Return True if a SLOW node is due for a trial call, which the caller should send. Until then, probe it."""
        if (probation := self.probation(is_read)) is None:
            return False
        now = connection.loop.time()
        if probation.observe(connection, late_s, now):
            probation.probe = connection.probe()
        if probation.take_trial(connection, now):
            self.begin_trial(is_read)
            return True
        if connection.probes.unanswered:
            self.watch(connection)
        return False

    def _run_check(self, connection: Connection) -> None:
        if self.watched is not connection:
            return
        if connection.takes_ids and connection.heard:
            connection.refresh_clock()
        for action in self.check(connection, connection.loop.time(), self._machine.monotonic()):
            match action:
                case Action.PROBE:
                    connection.probe()
                case Action.REROUTE:
                    self._on_silent()
                case Action.REPLACE:
                    self._on_stalled()
                case Action.CLOSE:
                    connection.close(f"no response for {policy.SILENCE_S_MAX:g} s")
        if self.watched is connection:
            connection.loop.call_later(policy.CHECK_S, self._run_check, connection)
