"""Keeps this node subscribed to every other member, and reports all interests whenever hints may have been lost."""

from math import inf
from typing import Final

from paxoskv.core.interests import Interest
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.outbox import split_by_size
from paxoskv.paxos.messages import Hints, Subscribe

# A session fails after this many heartbeat intervals without an acknowledgement.
_MISSED_MAX: Final = 4


class _Session:
    """A subscription to one peer. Both directions are numbered, and nothing is retransmitted."""

    __slots__ = ("acknowledged", "acknowledged_at", "began_at", "number", "received", "sent")

    def __init__(self, number: int, now: float) -> None:
        self.number = number
        self.sent = self.received = self.acknowledged = 0
        self.began_at = self.acknowledged_at = now


class Subscriber(Component):
    """Runs while the node has watches."""

    def __init__(self, context: Context, detector: FailureDetector) -> None:
        self._context = context
        self._detector = detector
        self._sessions: dict[int, _Session] = {}
        self.updates: dict[Interest, bool] = {}
        """This iteration's changes of interest."""
        self._wake = inf

    def flush(self) -> None:
        """Send this iteration's changes of interest."""
        updates, self.updates = list(self.updates.items()), {}
        for peer, session in self._sessions.items():
            if session.received:
                self._send(peer, session, updates)
        if self._wake == inf:
            self._maintain()

    def _send(self, peer: int, session: _Session, updates: list[tuple[Interest, bool]]) -> None:
        for part in split_by_size(updates, _size, self._context.capacity.message_bytes):
            self._context.send(peer, Subscribe(session.number, session.sent, part))
            session.sent += 1

    def on_hints(self, sender: int, message: Hints) -> None:
        """Take a peer's next message. After a lost one the rest are ignored, so the session times out."""
        context, session = self._context, self._sessions.get(sender)
        if session is None or message.session != session.number or message.sequence != session.received:
            return
        if not session.received:
            # Interests may be many, so they go only to a peer that has answered.
            self._send(sender, session, [(interest, True) for interest in context.interests.all()])
        session.received += 1
        if message.acknowledged > session.acknowledged:
            session.acknowledged, session.acknowledged_at = message.acknowledged, context.now
        context.hints += message.hints

    def peer_restarted(self, peer: int) -> None:
        """End the session, which the new incarnation does not know."""
        self.end_session(peer)

    def peer_lost(self, peer: int) -> None:
        """End the session, since hints may have been lost."""
        self.end_session(peer)

    def end_session(self, peer: int) -> None:
        """Give up on a peer's hints. If it may have answered a read, it may also have voted since (W3)."""
        session = self._sessions.get(peer)
        if session is not None:
            if self._detector.last_heard.get(peer, -inf) >= session.began_at:
                self._context.report_lost_changes()
            self._begin_session(peer)

    def _begin_session(self, peer: int) -> None:
        session = self._sessions[peer] = _Session(self._context.next_batch(), self._context.now)
        self._send(peer, session, [])

    def map_changed(self) -> None:
        """Follow a new map, whose new members may have voted already (W3)."""
        self._context.report_lost_changes()
        self._maintain()

    def deadline(self) -> float:
        """Return when the next heartbeat is due."""
        return self._wake

    def tick(self) -> None:
        """Send heartbeats and replace failed sessions."""
        if self._wake <= self._context.now:
            self._maintain()

    def _maintain(self) -> None:
        context = self._context
        interval_s = context.timeout(context.timing.feed_s)
        peers = (
            [] if context.interests.is_empty else [node for node in context.placement.map.ids if node != context.node]
        )
        self._wake = context.now + interval_s if peers else inf
        self._sessions = {peer: session for peer, session in self._sessions.items() if peer in peers}
        for peer in peers:
            session = self._sessions.get(peer)
            if session is None:
                self._begin_session(peer)
            elif session.acknowledged_at + _MISSED_MAX * interval_s <= context.now:
                self.end_session(peer)
            else:
                self._send(peer, session, [])


def _size(update: tuple[Interest, bool]) -> int:
    return len(update[0][0]) + 12
