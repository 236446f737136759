"""Requests of which a part has come, and how much memory all of them may take; whatever their clients speak."""

from collections.abc import Callable
from typing import Final

BYTES_MAX: Final = 256 * 1024 * 1024
"""As much as the values of operations in flight, which is what these would become."""
SMALL_BYTES: Final = 16 * 1024
"""Up to so much is not counted: a pipeline is cut somewhere, and nothing is gained by refusing it."""

GiveUp = Callable[[], None]
"""Forgets what has come of a connection's request, and sees to it that the client hears of it."""


class PartialRequests:
    """Those of one node. Where they take too much, who has sent nothing for the longest time is given up.

    Not the largest, which may be the only one that gets anywhere; and nobody is made to wait, since he would wait for
    those who never finish.
    """

    def __init__(self, tell: Callable[[str], None], bytes_max: int = BYTES_MAX) -> None:
        """`tell` hears the reason whenever somebody is given up."""
        self.bytes = 0
        self.reason = (
            f"requests that have not all arrived take over {bytes_max >> 20} MiB of this node, and this one had stood "
            "still for the longest; send fewer large ones at once"
        )
        self._tell = tell
        self._bytes_max = bytes_max
        self._sizes: dict[GiveUp, int] = {}
        """Who was heard last is the last."""

    def holds(self, give_up: GiveUp, size: int) -> bool:
        """More has come on a connection, which keeps so many bytes now; 0 when it has ended. Never gives up this one.

        Answers whether it is counted. As long as it is not, only sizes above SMALL_BYTES need be told.
        """
        self.bytes -= self._sizes.pop(give_up, 0)
        if size <= SMALL_BYTES:
            return False
        self.bytes += size
        while self.bytes > self._bytes_max and self._sizes:
            stalest = next(iter(self._sizes))
            self.bytes -= self._sizes.pop(stalest)
            self._tell(self.reason)
            stalest()
        self._sizes[give_up] = size
        return True
