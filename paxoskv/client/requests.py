"""The three kinds of request, in the form that the retry policy sends them."""

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import ClassVar

from paxoskv.client.answers import Answered
from paxoskv.client.link import HedgedRead, Link, Page
from paxoskv.core.operations import Argument, Expiry


def attempt_timeout(left: float) -> float:
    """Return the share of the remaining time that one node gets when another can be tried after it."""
    return left / 3 if left > 0.75 else min(left, 0.25)


@dataclass(slots=True)
class Write:
    """An operation that changes a key. It cannot be repeated once sent, so one attempt gets all the remaining time."""

    kind: int
    key: bytes
    argument: Argument
    condition: Argument
    expiry: Expiry
    lifetime_ms: int | None

    def check_limits(self, link: Link) -> None:
        link.check(self.key, self.argument, self.condition)

    def send(self, link: Link, left: float, timeout: float) -> Awaitable[Answered]:
        return link.write(
            self.kind, self.key, self.argument, self.condition, left, timeout, self.expiry, self.lifetime_ms
        )


@dataclass(slots=True)
class Get:
    """A read of one key. Earlier attempts stay open, and the first reply wins."""

    name: ClassVar[str] = "this read"
    key: bytes
    hedge: HedgedRead

    def check_limits(self, link: Link) -> None:
        link.check(self.key, None, None)

    def send(self, link: Link, left: float, timeout: float) -> Awaitable[Answered]:
        return link.read(self.key, attempt_timeout(left), left, self.hedge)


@dataclass(slots=True)
class ScanPage:
    """One page of a scan."""

    name: ClassVar[str] = "the scan"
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

    def send(self, link: Link, left: float, timeout: float) -> Awaitable[Page]:
        return link.scan(self.start, self.end, self.cursor, self.keys_only, self.limit, attempt_timeout(left))


Request = Write | Get | ScanPage
