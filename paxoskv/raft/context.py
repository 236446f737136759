"""What the parts of one log engine share."""

import random
from dataclasses import dataclass
from typing import Final

from paxoskv.core.context import EngineContext
from paxoskv.core.engine import Event
from paxoskv.core.limits import Capacity
from paxoskv.raft.messages import Message

_PATIENCE_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds. But for leases, which are off by default, only liveness depends on them."""

    heartbeat_s: float = 0.050
    election_s: float = 0.400
    """A follower that hears nothing for this long, up to twice as long, stands for election; a leader that hears
    nothing from a majority for this long steps down; who heard from a leader within it grants no vote (9.6, 4.2.3)."""
    resend_s: float = 0.500
    """How long a read request waits for its answer before it goes again."""
    resend_large_s: float = 2.000
    """The same of a forwarded batch and a part of a snapshot, the first time (`Patience`)."""
    transit_s_max: float = 120.0
    """Before that, so long such a one is taken to be on its way, unless something that followed it is answered."""
    disk_patience_s: float = 1.000
    """A leader whose own disk has taken nothing for so long hands over."""
    lag_s: float = 2.000
    """A follower that takes longer to apply what it knows to be committed sends its clients to other nodes."""
    purge_s: float = 10.0
    """How often nodes tell each other where their stored bases are, and how long a deleted key waits at the most for a
    checkpoint."""
    clock_drift: float = 0.1
    """Leases alone (6.4.1): the most by which clocks of two nodes differ in speed, relative."""


@dataclass(frozen=True, slots=True)
class Flow:
    """How much goes into one message, and how much is on its way at a time. Small ones make many messages of little."""

    append_bytes: int = 512 * 1024
    """Of entries in one Append, though never less than one entry."""
    window_bytes: int = 2 * 1024 * 1024
    """Of entries on their way to one follower."""
    window_messages: int = 128
    chunk_bytes: int = 256 * 1024
    """Of records in one part of a snapshot, though never less than one record."""
    window_chunks: int = 2


class Patience:
    """How long an answer is waited for until the question goes again: twice as long each time, until something comes.

    Connections lose nothing unless they break, or the other side takes nothing for long. So what is late is mostly
    behind much else, on a slow link, and a copy of it makes everything later still.
    """

    __slots__ = ("_at", "_least_s", "_seconds")

    def __init__(self, seconds: float) -> None:
        self._least_s = self._seconds = seconds
        self._at = float("-inf")

    def reward(self, now: float) -> None:
        """Something has come."""
        self._seconds = self._least_s
        self._at = now

    def ends(self, asked_at: float, now: float) -> bool:
        """Whether to ask again; then the next time is further away."""
        if now < max(asked_at, self._at) + self._seconds:
            return False
        self._seconds = min(2 * self._seconds, _PATIENCE_MAX * self._least_s)
        return True


class Transit:
    """Until when a large message can be on its way. Links keep the order, so a small question that follows it tells."""

    __slots__ = ("ends_at", "question", "sent_at")

    def __init__(self, now: float, question: int, timing: Timing) -> None:
        self.sent_at = now
        self.question = question
        """The number of the last one that went before it."""
        self.ends_at = now + timing.transit_s_max

    def answered(self, question: int, now: float) -> None:
        """The question of that number is."""
        if question > self.question and now < self.ends_at:
            self.ends_at = now

    def is_in_doubt(self, now: float, timing: Timing) -> bool:
        """It is time to ask."""
        return self.sent_at + timing.resend_s <= now < self.ends_at


class Context(EngineContext[Message]):
    """One engine's surroundings, and since when it has been looking at them."""

    def __init__(
        self, node: int, nodes: tuple[int, ...], rng: random.Random, timing: Timing, flow: Flow, capacity: Capacity
    ) -> None:
        super().__init__(node, rng, capacity, len(nodes) // 2 + 1)
        self.peers = tuple(sorted(set(nodes) - {node}))
        self.timing = timing
        self.flow = flow
        self.leader = 0
        """As the election has it."""
        self.events: tuple[Event, ...] = ()
        """Of this turn."""
        self.began_at = float("-inf")
        """When this process came to be."""
        self.resumed_at = float("-inf")
        """When this process last came to after a pause; what it did not hear before that proves nothing."""

    @property
    def has_lost_quorum(self) -> bool:
        """Nor the leader, which is all that a follower needs."""
        return super().has_lost_quorum and self.leader not in self.up

    def note(self, name: str, **fields: int) -> None:
        """Have it logged."""
        self.events += (Event(name, fields),)

    def advance(self, now: float) -> None:
        """Set the time."""
        if self.began_at == float("-inf"):
            self.began_at = now
        # Ticks come with every heartbeat at the least.
        if now - self.now > 4 * self.timing.heartbeat_s:
            self.resumed_at = now
        self.now = now
