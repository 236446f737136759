"""Version and capability negotiation, shared by the client and peer protocols.

A handshake message is an array of fields. A later release may append fields and name new capabilities; this release
ignores both. Each side offers a range of protocol versions, and a connection uses the highest version in both ranges.
"""

from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta, Struct

from paxoskv.core.errors import ProtocolError

Version = Annotated[int, Meta(ge=1)]
Token = Annotated[str, Meta(max_length=64, pattern=r"\A[a-z0-9-]*\Z")]
"""A cluster id or a capability name. Tokens are safe to log and to store in a space-separated list."""
Capabilities = Annotated[tuple[Token, ...], Meta(max_length=256)]


class Extensible(Struct, array_like=True, frozen=True):
    """A message whose unknown trailing fields are ignored. New fields need a default, and cannot contain maps."""


class VersionRange(NamedTuple):
    """The protocol versions that one side supports, both bounds included."""

    oldest: int
    newest: int

    def highest_common(self, other: VersionRange) -> int | None:
        """Return the version to use with `other`, or None if the ranges do not overlap."""
        version = min(self.newest, other.newest)
        return version if version >= max(self.oldest, other.oldest) else None

    def __str__(self) -> str:
        return f"version {self.newest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"


def validate[MessageT: Struct](fields: tuple[Any, ...], kind: type[MessageT], name: str) -> MessageT:
    """Convert unpacked fields to a message. Raises ProtocolError, which refers to the message as `name`."""
    try:
        return msgspec.convert(fields, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise ProtocolError(f"malformed {name}: {error}") from error
