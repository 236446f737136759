"""Warnings about wall-clock jumps and skew, which affect only expiry."""

from typing import Final

from paxoskv.server.logs import Log

_TOLERANCE_MS: Final = 2000
_EFFECT: Final = "values expire too early or too late by as much; have the clocks set, as by NTP"


class Clocks:
    """Monitors this node's and its peers' wall clocks. Times are in milliseconds since the epoch."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._offset_ms: int | None = None
        self._ahead: set[int] = set()

    def check(self, wall_ms: int, steady_s: float) -> None:
        """Warn if the wall clock has jumped relative to the monotonic clock."""
        before, self._offset_ms = self._offset_ms, wall_ms - int(steady_s * 1000)
        if before is not None and abs(self._offset_ms - before) > _TOLERANCE_MS:
            self._log.warning("clock jumped", seconds=round((self._offset_ms - before) / 1000), effect=_EFFECT)

    def record_peer_clock(self, peer: int, theirs_ms: int, own_ms: int) -> None:
        """Warn if a peer's clock is ahead. One that seems behind may just be a delayed heartbeat."""
        ahead_ms = theirs_ms - own_ms
        if ahead_ms > _TOLERANCE_MS and peer not in self._ahead:
            self._ahead.add(peer)
            self._log.warning("peer's clock is ahead", peer=peer, seconds=round(ahead_ms / 1000), effect=_EFFECT)
        elif peer in self._ahead and abs(ahead_ms) < _TOLERANCE_MS // 2:
            self._ahead.remove(peer)
            self._log.info("clocks agree again", peer=peer)
