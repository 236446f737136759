"""Holds back a restarted node's votes until its peers have had a chance to refuse it (protocol.md, V4).

Two restored nodes accept each other, and only the intact third can expose them. If they voted as soon as they met, they
could serve old data in the meantime. Waiting for all peers would stop a cluster whose third node is lost, so the wait
ends with the first of these:

- Every peer has been dialed once, with any result. A stopped node's machine refuses the connection at once.
- A peer whose own wait is over has accepted this node, as in the restart of a single node.
- `HOLD_S_MAX` has passed, because a peer's machine does not answer.

Safety does not rest on the wait. To the engine, it is a delay in the network.
"""

from typing import Any, Final

from paxoskv.server.driver import Driver

HOLD_S_MAX: Final = 1.0


class Quarantine:
    """Queues the peers' engine messages until `end`. Without them, a node neither votes nor counts votes."""

    def __init__(self, driver: Driver, is_over: bool) -> None:
        self.is_over = is_over
        self._driver = driver
        self._held: list[tuple[int, list[Any]]] = []

    def hold(self, sender: int, messages: list[Any]) -> None:
        """Queue the messages of one frame."""
        self._held.append((sender, messages))

    def discard_messages(self, sender: int) -> None:
        """Drop the messages of a peer that has restarted (B9)."""
        self._held = [held for held in self._held if held[0] != sender]

    def end(self) -> None:
        """Pass the queued messages to the engine."""
        self.is_over = True
        held, self._held = self._held, []
        for sender, messages in held:
            self._driver.receive(sender, messages)
