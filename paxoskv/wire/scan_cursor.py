"""The messages with which nodes share the positions of Redis SCAN cursors; see `frontends.redis.cursors`."""

from typing import Annotated

from msgspec import Meta

from paxoskv.wire.handshake import Extensible

_Cursor = Annotated[int, Meta(gt=0, lt=2**53)]


class CursorQuery(Extensible, frozen=True, tag=22):
    """Asks for a cursor's position."""

    cursor: _Cursor


class CursorPosition(Extensible, frozen=True, tag=23):
    """Announces a new cursor, or answers a `CursorQuery`."""

    cursor: _Cursor
    position: tuple[bytes, Annotated[int, Meta(gt=0)]] | None
    """The next page's start key and size, or None if the sender does not know the cursor."""
