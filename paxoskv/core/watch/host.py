"""What watches need from the node on which they run."""

from collections.abc import Callable
from typing import Protocol

from paxoskv.core.interests import Interest
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result


class Host(Protocol):
    """The node on which a hub runs."""

    def now(self) -> float:
        """Monotonic seconds."""

    def wall_ms(self) -> int:
        """Wall-clock milliseconds."""

    def follow(self, interest: Interest, is_watched: bool) -> None:
        """Pass a change of interest to the engine."""

    def read(self, operation: Operation, then: Callable[[Result], None]) -> None:
        """Run a get or a `ScanOperation` through this node's engine. `then` is called later."""
