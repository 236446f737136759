"""The events that the engine reports to all of its components."""

from math import inf
from typing import Any


class Component:
    """A part of the engine with timers, or with state that depends on peers or on the cluster map.

    Every hook does nothing by default. `PaxosEngine` lists its components once, and calls them in that order.
    """

    @property
    def waiting(self) -> bool:
        """Whether anything is in flight that needs a tick every `Timing.tick_s`."""
        return False

    def deadline(self) -> float:
        """Return when background work needs the next tick.

        A busy engine may notice an earlier deadline up to `Timing.tick_s` late. `Context.wake_by` has no such delay.
        """
        return inf

    def tick(self) -> None:
        """Handle timeouts and work that is due. It may be called early."""

    def map_changed(self) -> None:
        """Drop or restart the work of the previous epoch (M3)."""

    def peer_restarted(self, peer: int) -> None:
        """Drop what belongs to the peer's previous incarnation (B9). `peer_up` follows."""

    def peer_up(self, peer: int) -> None:
        """React to a new connection with the peer."""

    def peer_lost(self, peer: int) -> None:
        """React to the loss of the connection with the peer."""

    def status(self) -> dict[str, Any]:
        """Return counters and gauges for `paxoskv status`."""
        return {}
