"""The two kinds of request, in the form that the retry policy sends them."""

from collections.abc import Callable
from typing import ClassVar

from msgspec import Struct

from paxoskv.client.connection import Connection
from paxoskv.client.hedging import SCAN
from paxoskv.client.link import Link
from paxoskv.core.operations import GET, Argument, Expiry


class KeyRequest(Struct, gc=False):
    """An operation on one key."""

    name: ClassVar[str] = "this read"
    request_class: int
    kind: int
    key: bytes
    argument: Argument
    condition: Argument
    expiry: Expiry
    lifetime_ms: int | None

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
    argument: ClassVar[Argument] = None
    start: bytes
    end: bytes | None
    cursor: bytes | None
    keys_only: bool
    limit: int | None

    @property
    def key(self) -> bytes:
        """The routing key, which spreads the pages over the nodes."""
        return self.cursor or self.start

    def check_limits(self, link: Link) -> None:
        link.check_bounds(self.start, self.end)

    def submit(self, connection: Connection, timeout_ms: int, callback: Callable[..., None], retry: bytes) -> int:
        return connection.submit_scan(
            self.start, self.end, self.cursor, self.keys_only, timeout_ms, self.limit, callback
        )


Request = KeyRequest | ScanPage
