"""The interface between the Redis-compatible API and its host: a node's dispatcher, or a gateway."""

from collections.abc import Sequence
from typing import Any, Final, Protocol

from paxoskv.core import errors
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.server.auth.session import Session
from paxoskv.server.redis.cursors import Cursors
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire.net.output_backlog import OutputBudget
from paxoskv.wire.net.partial_requests import PartialRequests
from paxoskv.wire.net.pauses import Pauses

TIME_POLL_S: Final = 0.01
AFTER_DOUBT_REASON: Final = "an earlier write to this key has an unknown outcome, so this command was not sent"
AFTER_DOUBT: Final = Result(errors.Unavailable.status, AFTER_DOUBT_REASON.encode(), 0)
"""A gateway's write with an unknown outcome may wait at any node, and take effect after the commands behind it (G1)."""


class Log(Protocol):
    """The node's log."""

    def warning(self, event: str, **fields: Any) -> None: ...

    def error(self, event: str, **fields: Any) -> None: ...


class Host(Protocol):
    """Executes the operations of Redis commands. Where this says "node", a gateway answers for itself."""

    @property
    def role(self) -> str:
        """The word for the host in error messages: "node" or "gateway"."""

    @property
    def expires_keys(self) -> bool:
        """Whether `expiry_ms` is reliable enough to delete a stored key. A gateway leaves that to the nodes."""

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
    def output_budget(self) -> OutputBudget:
        """Memory accounting for unsent replies."""

    @property
    def partial_requests(self) -> PartialRequests:
        """Memory accounting for partially received requests."""

    @property
    def pauses(self) -> Pauses:
        """The clock of the node's own pauses."""

    @property
    def cursors(self) -> Cursors:
        """The SCAN cursors, which the node shares with its peers."""

    @property
    def cluster_map(self) -> ClusterMap:
        """The node's current cluster map."""

    @property
    def log(self) -> Log:
        """The node's log."""

    @property
    def runs_scripts(self) -> bool:
        """False if the operator has turned Lua scripts off."""

    @property
    def may_have_users(self) -> bool:
        """False only if the node knows that the cluster has no users."""

    @property
    def has_users(self) -> bool:
        """Whether the node's copy of the users, which may be out of date, has any or is missing."""

    @property
    def has_current_users(self) -> bool:
        """Whether that copy is recent enough to authorize a request."""

    @property
    def knows_users(self) -> bool:
        """Whether the node has read the cluster's users, or knows that there are none."""

    @property
    def has_transactions(self) -> bool:
        """Whether the cluster has enabled transactions, which `begin` needs. That is permanent."""

    def announced_map(self) -> ClusterMap:
        """Build the cluster map for clients, with the addresses that the members have announced."""

    def reachable_nodes(self) -> set[int]:
        """Return this node and the peers to which it has a live link."""

    def open_session(self, address: str) -> Session:
        """Create an anonymous session for a client at this IP address."""

    async def log_in(self, session: Session, user: str, password: bytes) -> None:
        """Authenticate a session. Raises PaxosKVError."""

    def check(self, operation: Operation, session: Session) -> Result | None:
        """Return the error with which `submit` would refuse an operation, if any."""

    def now(self) -> float:
        """Return monotonic time in seconds."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds at which a TTL starts or, while the time is unknown, `expiry_ms`."""

    def expiry_ms(self) -> int:
        """Return a Unix time in milliseconds that has passed, by which keys expire."""

    def knows_time(self) -> bool:
        """Whether a TTL may be added to `wall_ms`."""

    def awaits_transactions(self) -> bool:
        """Whether transactions are disabled, but may be enabled in a moment. Poll every TIME_POLL_S."""

    def awaits_time(self) -> bool:
        """Whether the time is unknown, but may be known in a moment. Poll every TIME_POLL_S."""

    def submit(self, operations: Sequence[Operation], session: Session, is_counted: bool = True) -> None:
        """Queue operations whose `reply` is `(connection, waiter)`.

        The host later calls `connection.completed(waiter, result)` for each, and then `connection.flush()` if that
        returned True. It calls neither before `submit` returns. A session's writes to one key take effect in the order
        of their submission. The steps of a larger request are not counted.
        """

    def refuse(self, operation: Operation, session: Session, error: Result) -> None:
        """Answer an operation with an error, which is delivered as for `submit`."""

    def begin(self, transaction: Transaction, needs: Sequence[Operation], session: Session) -> None:
        """Start a transaction if `submit` would accept all of `needs`, which must cover its keys.

        The result of its operation is delivered as for `submit`, and is not counted.
        """

    def count_request(self, name: str, status: int, seconds: float | None = None) -> None:
        """Count a request that `submit` and `scan` do not see. A refusal has no duration."""

    def scan(self, operation: ScanOperation, session: Session) -> None:
        """Queue a scan. Its result is delivered as for `submit`."""

    def status(self) -> dict[str, Any]:
        """Return the data that `paxoskv status` shows."""
