"""The kinds of request, in the form that the retry policy sends them."""

from collections.abc import Callable
from typing import ClassVar, Final

from msgspec import Struct

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.policy import READ, SCAN, SMALL_BYTES, TRANSACTION, WRITE, keys_s
from paxoskv.core import features, operations, transaction
from paxoskv.core.errors import OutOfLimits
from paxoskv.core.operations import GET, Argument, Expiry

_GATED_KINDS: Final = frozenset([kind for kind, row in operations.KINDS.items() if row.feature])


def _has_feature_of(kind: int, connection: Connection) -> bool:
    """Whether the node has enabled the feature that a kind needs. An older release would close the connection."""
    feature = operations.KINDS[kind].feature
    return not feature or (connection.hello is not None and feature in connection.hello.capabilities)


class KeyRequest(Struct, gc=False):
    """An operation on one key."""

    name: ClassVar[str] = "this read"
    begins_hold: ClassVar[bool] = False
    """Whether the request locks its keys for a later commit."""
    keys_s: ClassVar[float] = 0.0
    """How much longer than others of its class the request may take for its number of keys."""
    on_late_reply: ClassVar[None] = None
    request_class: int
    kind: int
    key: bytes
    argument: Argument
    condition: Argument
    expiry: Expiry
    lifetime_ms: int | None

    @property
    def is_read(self) -> bool:
        """Whether the request changes nothing, so that it can be repeated without an id."""
        return self.request_class == READ

    @property
    def may_queue(self) -> bool:
        """Whether the request may have to wait behind transactions on its key."""
        return self.request_class == WRITE

    @property
    def size(self) -> int:
        """The length of the value that it carries."""
        return len(self.argument) if type(self.argument) is bytes else 0

    @property
    def is_large(self) -> bool:
        return self.size > SMALL_BYTES

    def is_supported(self, connection: Connection) -> bool:
        return _has_feature_of(self.kind, connection)

    def check_limits(self, link: Link) -> None:
        link.check(self.key, self.argument, self.condition)

    def submit(self, connection: Connection, timeout_ms: int, callback: Callable[..., None], retry: bytes) -> int:
        return connection.submit(
            self.kind,
            self.key,
            self.argument,
            self.condition,
            timeout_ms,
            callback,
            self.expiry,
            self.lifetime_ms,
            retry,
        )


class ScanPage(Struct, gc=False):
    """One page of a scan."""

    name: ClassVar[str] = "the scan"
    request_class: ClassVar[int] = SCAN
    kind: ClassVar[int] = GET
    is_read: ClassVar[bool] = True
    may_queue: ClassVar[bool] = False
    size: ClassVar[int] = 0
    is_large: ClassVar[bool] = False
    keys_s: ClassVar[float] = 0.0
    on_late_reply: ClassVar[None] = None
    begins_hold: ClassVar[bool] = False
    start: bytes
    end: bytes | None
    cursor: bytes | None
    keys_only: bool
    limit: int | None

    @property
    def key(self) -> bytes:
        """The routing key, which spreads the pages over the nodes."""
        return self.cursor or self.start

    def is_supported(self, connection: Connection) -> bool:
        return True

    def check_limits(self, link: Link) -> None:
        link.check_bounds(self.start, self.end)

    def submit(self, connection: Connection, timeout_ms: int, callback: Callable[..., None], retry: bytes) -> int:
        return connection.submit_scan(
            self.start, self.end, self.cursor, self.keys_only, timeout_ms, self.limit, callback
        )


class TransactionRequest:
    """A transaction. It is routed, and gets its operation id, like a write to its smallest key."""

    name: Final = "the transaction"
    request_class: Final = TRANSACTION
    kind: Final = operations.TRANSACTION
    may_queue: Final = True

    def __init__(self, request: transaction.Request) -> None:
        keys = request.keys()
        self.key = keys[0]
        self.is_read = not any([action.writes for action in request.actions])
        self.has_hold = bool(request.hold)
        self._actions = request.actions
        self._checked_keys = request.checks
        self._needs_checked_reads = request.needs_checked_reads
        self._gated_kinds = {self.kind, *[each.kind for each in request.actions if each.kind in _GATED_KINDS]}
        """The kinds in it that need a feature."""
        self._encoded = transaction.encode_request(request)
        self._checked: tuple[int, int] | None = None
        """The limits that the request is known to meet."""
        self.size = len(self._encoded)
        self.is_large = self.size > SMALL_BYTES
        self.keys_s = keys_s(len(keys) + len(request.checks))
        self.on_late_reply: Callable[..., None] | None = None
        """If set, it gets the link and the reply of each copy that has not delivered the result."""
        self.begins_hold = request.begins_hold

    def is_supported(self, connection: Connection) -> bool:
        hello = connection.hello
        if self._needs_checked_reads and (hello is None or features.CHECKED_READS not in hello.capabilities):
            return False
        return all([_has_feature_of(kind, connection) for kind in self._gated_kinds])

    def check_limits(self, link: Link) -> None:
        assert link.connection is not None
        hello = link.connection.hello
        assert hello is not None
        if (limits := (hello.key_bytes_max, hello.value_bytes_max)) == self._checked:
            return
        for action in self._actions:
            link.check(action.key, action.argument, action.condition)
        for key in self._checked_keys:
            link.check(key, None, None)
        if (size := len(self._encoded)) > (limit := transaction.bytes_max(hello.value_bytes_max)):
            raise OutOfLimits(f"a transaction has at most {limit} bytes, this one {size}; split it into smaller ones")
        self._checked = limits

    def submit(self, connection: Connection, timeout_ms: int, callback: Callable[..., None], retry: bytes) -> int:
        return connection.submit(self.kind, self.key, self._encoded, None, timeout_ms, callback, retry=retry)


Request = KeyRequest | ScanPage | TransactionRequest
