"""Rule M2: an acceptor serves only requests that were built under its own, durable map.

Replies need no check: a node forgets its outstanding requests when it installs a map (M3).
"""

from typing import Any, Final

from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Message, Reads
from paxoskv.paxos.move.coordinator import MoveCoordinator

# Enough for the requests that arrive during one commit. Their senders retransmit the rest.
_HELD_MAX: Final = 128


class EpochCheck(Component):
    """Checks the epoch of each request, and exchanges maps with a sender that has another one."""

    def __init__(self, context: Context, mover: MoveCoordinator) -> None:
        self._context = context
        self._mover = mover
        self._held: list[tuple[int, Message]] = []
        """Requests of the current epoch that wait until the acceptor may serve."""
        self.rejected = 0

    def admits(self, sender: int, request: Any) -> bool:
        """Return whether to serve a request of one of the `EPOCH_CHECKED` types now."""
        context = self._context
        if (request.epoch == context.epoch and context.serving) or (type(request) is Reads and not request.keys):
            return True
        if request.epoch != context.epoch:
            self.rejected += 1
            self._mover.exchange_maps(sender)
        elif len(self._held) < _HELD_MAX:
            self._held.append((sender, request))
        return False

    def release(self) -> list[tuple[int, Message]]:
        """Remove and return the held requests with their senders."""
        held, self._held = self._held, []
        return held

    def map_changed(self) -> None:
        """Drop the held requests, which belong to the previous epoch."""
        self._held = []

    def status(self) -> dict[str, int]:
        """Counters."""
        return {"fenced_requests": self.rejected}

    def peer_restarted(self, peer: int) -> None:
        """Drop the requests of the peer's previous incarnation (B9)."""
        self._held = [held for held in self._held if held[0] != peer]
