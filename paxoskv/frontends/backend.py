"""The interface between the front ends and their host: a node's dispatcher, or a gateway.

A host has two jobs. It executes operations, and it says what it knows about the cluster. Whatever is the same in both
hosts is not part of this interface, but an object that the host owns: `Resources` and `AccessControl`.

**Results.** An operation's `reply` is a pair of a target and a token. The host calls `target.completed(token, result)`
exactly once for each operation, and then `target.flush()` if that has returned True. It calls neither of them before
the method that took the operation has returned.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.frontends.access import AccessControl, Session
from paxoskv.frontends.resources import Resources
from paxoskv.transactions.transaction import Transaction

TIME_POLL_S: Final = 0.01
"""How often a command that waits for the time, or for transactions to be enabled, checks again."""


class Clock(Protocol):
    """The host's knowledge of the cluster's Unix time, in milliseconds."""

    def time_ms(self) -> int:
        """Return the time at which a new TTL starts or, while the time is unknown, `expiry_ms`."""

    def expiry_ms(self) -> int:
        """Return a time that has passed, by which keys expire."""

    def estimate_ms(self) -> int:
        """Return the best estimate, for timestamps that expire nothing."""

    def knows_time(self) -> bool:
        """Whether a TTL may be added to `time_ms`."""

    def awaits_time(self) -> bool:
        """Whether the time is unknown, but may be known in a moment."""


class Topology(NamedTuple):
    """The servers as a node presents them to Redis Cluster clients."""

    own_id: int
    map: ClusterMap
    reachable: set[int]


class Host(Protocol):
    """Executes the operations of the front ends."""

    @property
    def resources(self) -> Resources: ...

    @property
    def access(self) -> AccessControl: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def is_remote(self) -> bool:
        """Whether the host reaches the nodes over a network, as a client does.

        A node applies a session's writes to one key in the order of their submission. A remote host's requests can
        overtake each other on different nodes (G1), and its clock is not one of those that expire keys (G3).
        """

    @property
    def stopping(self) -> bool:
        """Whether the host is shutting down and refuses new operations."""

    def now(self) -> float:
        """Return the monotonic time in seconds on which the deadlines of operations are set."""

    # The cluster.

    @property
    def key_bytes_max(self) -> int: ...

    @property
    def value_bytes_max(self) -> int: ...

    @property
    def has_transactions(self) -> bool:
        """Whether the cluster has enabled transactions, which `begin` needs. That is permanent."""

    @property
    def has_checks(self) -> bool:
        """Whether a transaction may check keys that it does not lock, and give a brief answer. That is permanent."""

    def awaits_transactions(self) -> bool:
        """Whether transactions are disabled, but may be enabled in a moment."""

    def replicas_of(self, key: bytes) -> tuple[int, ...]:
        """Return the nodes that store a key, or none if the host does not know them yet."""

    def reachable_nodes(self) -> set[int]:
        """Return the nodes that have answered the host lately. A node includes itself."""

    def topology(self) -> Topology | None:
        """None for a gateway, which presents itself as a standalone Redis."""

    def status(self) -> dict[str, Any]:
        """Return the data that INFO shows."""

    # Requests.

    async def log_in(self, session: Session, user: str, password: bytes) -> None:
        """Authenticate a session. Raises PaxosKVError."""

    def check(self, operations: Sequence[Operation], session: Session) -> Result | None:
        """Return the error with which the session, or else the first of these operations, would be refused."""

    def submit(self, operations: Sequence[Operation], session: Session, is_counted: bool = True) -> None:
        """Execute operations on single keys. The steps of a larger request are not counted in the metrics."""

    def scan(self, operation: ScanOperation, session: Session) -> None:
        """Read one page of keys."""

    def submit_transaction(self, operation: Operation, session: Session, *, is_counted: bool = True) -> None:
        """Execute a TRANSACTION operation, whose actions are known in advance."""

    def begin(self, transaction: Transaction, needs: Sequence[Operation], session: Session) -> None:
        """Start a transaction that the front end evaluates, if `submit` would accept all of `needs`.

        `needs` must cover the keys that it locks or checks. Its own operation gets the result, and is not counted.
        """
