"""Base types for the messages of both engines.

The annotations define the wire format: msgspec encodes fields in order and rejects wrong types or bounds. The `wire`
package checks what annotations cannot express.
"""

from typing import Annotated

from msgspec import Meta, Struct

Number = Annotated[int, Meta(ge=0)]
"""At most 2^64 - 1, the limit of msgpack."""
Key = Annotated[bytes, Meta(min_length=1)]
"""The empty key is reserved for engine metadata."""


class Fields(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A message or part of one, encoded as an array of its optional tag and its fields. Never in a reference cycle."""
