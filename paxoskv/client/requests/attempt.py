"""One copy of a request. `policy.Progress` decides when it is overdue; this module sends the probes for that."""

from collections.abc import Callable
from typing import Any

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.policy import Limits, Probe, Progress
from paxoskv.client.requests.kinds import Request


class Attempt(Progress):
    """One copy of a request on one connection. Times are the event loop's."""

    connection: Connection

    def __init__(
        self, wake: Callable[[], None], link: Link, connection: Connection, now: float, limits: Limits
    ) -> None:
        super().__init__(link.health, connection, now, limits)
        self.link = link
        self.reply: tuple[Any, ...] = ()
        self._wake = wake

    def on_reply(self, *reply: Any) -> None:
        """Record the reply or the loss of the connection."""
        self.reply = reply
        self._wake()

    def review(self, router: Router, request: Request, now: float, call_progress_at: float) -> float:
        """Record the attempt's progress, and send a probe if one is due.

        Returns the time of the next review, which is at most `now` if the attempt is overdue. `call_progress_at` is the
        latest progress of any copy of the request.
        """
        probe_at = self.plan_probe(request, now, call_progress_at)
        if self.probe is None:
            if now < probe_at:
                return probe_at
            self.probe = self._send_probe(router, request)
        return self.overdue_at(request, now)

    def on_overdue(self, now: float) -> None:
        """Mark the node SILENT if it is quiet."""
        if self.record_overdue(now):
            self.link.health.mark_silent(self.connection)

    def _send_probe(self, router: Router, request: Request) -> Probe:
        probe = self.connection.probe(request.key if request.may_queue else None)
        if request.is_large or router.has_transferred_since(self.progress_at):
            # Probe the other nodes too. If the client's own network link is the bottleneck, their answers are late as
            # well, and no hedge is sent.
            for link in router.links:
                if link.usable and (connection := link.connection) is not None and not connection.probes.unanswered:
                    connection.probe()
                    link.health.watch(connection)
        return probe
