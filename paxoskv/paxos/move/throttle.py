"""Paces a move: full speed on an idle node, and a fraction of the time while it serves requests."""

from typing import Final

from paxoskv.paxos.context import Context

# The pause after a page, as a multiple of the time that the page took.
_PAUSE_FACTOR: Final = 3.0
_PAUSE_S_MAX: Final = 0.5


class Throttle:
    """Decides how long to pause between pages."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._began_at = 0.0
        self._requests = 0
        self.is_idle = False
        """Whether the node served no request during the last page."""

    def begin_page(self) -> None:
        """Start timing a page."""
        self._began_at = self._context.now

    def next_page_at(self) -> float:
        """End a page and return when the next may start."""
        context = self._context
        self.is_idle = is_idle = context.requests == self._requests or not context.serving
        self._requests = context.requests
        return context.now + (0.0 if is_idle else min(_PAUSE_FACTOR * (context.now - self._began_at), _PAUSE_S_MAX))
