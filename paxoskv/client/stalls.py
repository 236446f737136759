"""Tells a stall of the client's own process from an outage.

A blocked event loop, a long garbage collection and a suspended process all end in the same timeouts as a failed
cluster. The difference is that the timer then fires late, so every error that follows a timer says by how much.
A stall that ends before the timer is due goes unnoticed.
"""

import math
from typing import Final

from paxoskv.wire.net.machine import current_machine

# A shorter stall is normal on a busy machine.
_STALL_S_MIN: Final = 0.1


def stall_note(late_s: float) -> str:
    """Return a suffix for an error whose timer has fired this late, or "" if that is about on time."""
    if late_s < _STALL_S_MIN:
        return ""
    return f" (this process or its event loop did not run for at least {late_s:.2f} s)"


class RenewalTimers:
    """Measures how late the timers of a key's renewal have fired since its last success. Any thread may read it."""

    def __init__(self) -> None:
        self._monotonic = current_machine().monotonic
        self._due_at = math.inf
        self._late_s = 0.0

    def expect(self, due_at: float = math.inf) -> None:
        """Record that the renewal has run, and the monotonic time by which it will run again."""
        now = self._monotonic()
        self._late_s, self._due_at = max(self._late_s, now - self._due_at), max(due_at, now)

    def record_success(self) -> None:
        """Forget earlier stalls, which have done no harm."""
        self._late_s = 0.0

    @property
    def note(self) -> str:
        """See `stall_note`. It includes a timer that is overdue now."""
        return stall_note(max(self._late_s, self._monotonic() - self._due_at))
