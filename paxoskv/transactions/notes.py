"""The only message between the transaction layers of two nodes. It affects progress, never safety, and may be lost."""

from typing import Final

import msgspec

from paxoskv.core.message import Fields, Key, Number

NOTES: Final = 24
"""The message's tag among the peer frames."""


class Notes(Fields, tag=NOTES):
    """Everything that one iteration has to tell a peer."""

    sent_at: float
    """The sender's clock, which the reply to its probes echoes."""
    probes: list[tuple[Key, Number]] = msgspec.field(default_factory=list)
    """Asks whether the recipient is making progress with its lock of this name, or with its place if that is 0."""
    replies: list[tuple[Key, Number, bool]] = msgspec.field(default_factory=list)
    echo: float = 0.0
    turns: list[Key] = msgspec.field(default_factory=list)
    """Unlocked keys in whose queue the recipient is first."""
