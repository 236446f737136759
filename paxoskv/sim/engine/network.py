"""A simulated network that delays, drops, duplicates and reorders frames, and can be partitioned."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from paxoskv.sim.engine.parameters import Wire
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.transactions.notes import Notes
from paxoskv.wire import framing, peer

# Interval between parts of a delayed frame, and the size up to which frames (such as progress notices) arrive whole.
_PART_S: Final = 0.02
_SHORT_BYTES: Final = 48


def open_frame(frame: bytes) -> peer.Frame | Notes:
    """Decode a frame, which is for an engine or for a transaction layer."""
    body = peer.parse_frame(frame[framing.LENGTH_BYTES :])
    assert isinstance(body, (peer.Frame, Notes))
    return body


@dataclass(slots=True)
class _Link:
    """One direction between two nodes."""

    cuts: int = 0
    """Number of active faults that cut this link."""
    stalls: int = 0
    """Number of active faults that hold this link's frames back."""
    held: list[tuple[int, bytes]] = field(default_factory=list)
    """The id and bytes of each frame that waits for the stalls to end."""
    slow_s: float = 0.0
    loss: float = 0.0
    last_arrival: float = 0.0
    trickles_until: float = 0.0


class Observer(Protocol):
    """Receives network events for tracing."""

    def sent(self, identifier: int, source: int, target: int, frame: bytes) -> None: ...
    def dropped(self, identifier: int, source: int, target: int, reason: str) -> None: ...


class Network:
    """A set of directed links between nodes, so partitions can be asymmetric."""

    def __init__(
        self,
        timeline: Timeline,
        rng: random.Random,
        wire: Wire,
        deliver: Callable[[int, int, int, bytes], None],
        observer: Observer | None = None,
    ) -> None:
        """`deliver` is called with a frame's id, source, target and bytes when it arrives."""
        self.frames = 0
        self.lost = 0
        self.duplicated = 0
        self.on_part: Callable[[int, int], None] | None = None
        """Called with source and target when a part of a frame has arrived."""
        self._timeline = timeline
        self._rng = rng
        self._wire = wire
        self._deliver = deliver
        self._observer = observer
        self._links: dict[tuple[int, int], _Link] = {}
        self._healed = False

    def link(self, source: int, target: int) -> _Link:
        """Return the link from `source` to `target`."""
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = _Link()
        return link

    def send(self, source: int, target: int, frame: bytes) -> None:
        """Send a frame, which is delivered zero, one or two times."""
        self.frames += 1
        identifier = self.frames
        link = self.link(source, target)
        if self._observer is not None:
            self._observer.sent(identifier, source, target, frame)
        rng = self._rng
        loss = 0.0 if self._healed else self._wire.loss + link.loss
        if link.cuts or (loss and rng.random() < loss):
            self.lost += 1
            if self._observer is not None:
                self._observer.dropped(identifier, source, target, "cut" if link.cuts else "lost")
            return
        self._carry(link, identifier, source, target, frame)
        if not self._healed and self._wire.duplicate and rng.random() < self._wire.duplicate:
            self.duplicated += 1
            self._carry(link, identifier, source, target, frame)

    def stall(self, source: int, target: int) -> None:
        """Hold back the frames that are sent on a link, until a matching `release`. Calls nest."""
        self.link(source, target).stalls += 1

    def release(self, source: int, target: int) -> None:
        """Undo one `stall`. Held frames go on their way even if their sender has died, as its kernel's buffers do."""
        link = self.link(source, target)
        link.stalls -= 1
        held, link.held = link.held, []
        for identifier, frame in held:
            self._carry(link, identifier, source, target, frame)

    def _carry(self, link: _Link, identifier: int, source: int, target: int, frame: bytes) -> None:
        if link.stalls:
            link.held.append((identifier, frame))
            return
        wire = self._wire
        rng = self._rng
        shortest = wire.delay_s_min
        delay = shortest + (wire.delay_s_max - shortest) * rng.random() + link.slow_s
        if not self._healed and wire.straggle and rng.random() < wire.straggle:
            delay *= wire.straggle_times
        if wire.in_order:
            now = self._timeline.now
            link.last_arrival = max(link.last_arrival, now + delay)
            delay = link.last_arrival - now
        self._timeline.after(delay, self._deliver, identifier, source, target, frame)
        if wire.trickles and delay > _PART_S and len(frame) > _SHORT_BYTES:
            now = self._timeline.now
            if link.trickles_until <= now:
                self._timeline.after(_PART_S, self._trickle, link, source, target)
            link.trickles_until = max(link.trickles_until, now + delay)

    def _trickle(self, link: _Link, source: int, target: int) -> None:
        if self.on_part is not None and not link.cuts:
            self.on_part(source, target)
        if link.trickles_until > self._timeline.now + _PART_S:
            self._timeline.after(_PART_S, self._trickle, link, source, target)
        else:
            link.trickles_until = 0.0

    def heal(self) -> None:
        """Stop injecting loss, duplication and long delays."""
        self._healed = True
        assert not any(link.cuts or link.stalls for link in self._links.values()), "every fault has ended"
        for link in self._links.values():
            # Model a reconnect: new frames do not queue behind delayed ones.
            link.last_arrival = link.trickles_until = 0.0
