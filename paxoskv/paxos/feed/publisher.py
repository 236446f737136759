"""Tells subscribers which of their keys this acceptor has voted on. Subscriptions are soft state."""

from collections.abc import Sequence
from typing import Final

from paxoskv.core.interests import Interest, Interests
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import split_by_size
from paxoskv.paxos.messages import Hints, Subscribe

# A subscription ends after this many of its heartbeats are missed.
_MISSED_MAX: Final = 20


class _Subscription:
    __slots__ = ("heard_at", "interests", "received", "sent", "session")

    def __init__(self, session: int) -> None:
        self.session = session
        self.interests = Interests()
        self.received = self.sent = 0
        self.heard_at = 0.0


class Publisher(Component):
    """Serves one subscription for each peer."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.subscriptions: dict[int, _Subscription] = {}

    def on_subscribe(self, sender: int, message: Subscribe) -> None:
        """Apply a subscriber's next message. After a lost one nothing is acknowledged, so it starts a new session."""
        subscription = self.subscriptions.get(sender)
        if subscription is None or subscription.session < message.session:
            subscription = self.subscriptions[sender] = _Subscription(message.session)
        if (message.session, message.sequence) != (subscription.session, subscription.received):
            return
        subscription.received += 1
        subscription.heard_at = self._context.now
        for interest, is_watched in message.updates:
            subscription.interests.update(interest, is_watched)
        # A new interest may have changed between the subscriber's first read and now (W2).
        self._send(sender, subscription, [interest for interest, is_watched in message.updates if is_watched])

    def publish(self, keys: Sequence[bytes]) -> None:
        """Report keys whose votes have become durable, and so visible to reads (W1)."""
        context = self._context
        context.report_changes(keys)
        for peer, subscription in list(self.subscriptions.items()):
            if subscription.heard_at + _MISSED_MAX * context.timeout(context.timing.feed_s) < context.now:
                del self.subscriptions[peer]
            elif hints := subscription.interests.select(keys):
                self._send(peer, subscription, hints)

    def _send(self, peer: int, subscription: _Subscription, hints: list[Interest]) -> None:
        for part in split_by_size(hints, _size, self._context.capacity.message_bytes):
            self._context.send(peer, Hints(subscription.session, subscription.sent, subscription.received, part))
            subscription.sent += 1

    def peer_restarted(self, peer: int) -> None:
        """Forget the subscription of the peer's previous incarnation."""
        self.subscriptions.pop(peer, None)


def _size(hint: Interest) -> int:
    return len(hint[0]) + 8
