"""The interface between the Redis-compatible API and its node."""

from collections.abc import Sequence
from typing import Any, Protocol

from paxoskv.core.operations import Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.net.output_backlog import OutputBacklog
from paxoskv.net.partial_requests import PartialRequests


class Host(Protocol):
    """The node that executes the operations of Redis commands."""

    @property
    def id(self) -> int:
        """The node's id in the cluster."""

    @property
    def key_bytes_max(self) -> int:
        """Maximum key size."""

    @property
    def value_bytes_max(self) -> int:
        """Maximum value size."""

    @property
    def clients_max(self) -> int:
        """Maximum number of client connections."""

    @property
    def stopping(self) -> bool:
        """Whether the node is shutting down and refuses new operations."""

    @property
    def unread(self) -> set[OutputBacklog]:
        """Output backlogs of the connections whose clients read too slowly."""

    @property
    def unfinished(self) -> PartialRequests:
        """Memory accounting for partially received requests."""

    def now(self) -> float:
        """Return monotonic time in seconds."""

    def wall_ms(self) -> int:
        """Return wall-clock time in milliseconds since the epoch."""

    def submit(self, operations: Sequence[Operation]) -> None:
        """Queue operations whose `reply` is `(connection, waiter)`.

        The host later calls `connection.completed(waiter, result)` for each, and then `connection.flush()` if that
        returned True. It calls neither before `submit` returns.
        """

    def scan(self, operation: ScanOperation) -> None:
        """Queue a scan. Its result is delivered as for `submit`."""

    def status(self) -> dict[str, Any]:
        """Return the data that `paxoskv status` shows."""
