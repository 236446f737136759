"""What the messages of both engines are made of.

Their annotations are the wire's format: msgspec packs the fields in their order, and refuses bytes whose types or
bounds differ. What annotations cannot say, `wire` looks at.
"""

from typing import Annotated

from msgspec import Meta, Struct

Number = Annotated[int, Meta(ge=0)]
"""Up to 2^64 - 1, as far as msgpack goes."""
Key = Annotated[bytes, Meta(min_length=1)]
"""The empty one is where storage keeps what belongs to no key."""


class Fields(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A message or a part of one: an array of its fields, behind its tag if it has one. It is never in a cycle."""
