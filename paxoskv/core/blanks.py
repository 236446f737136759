"""The stored form of a *blank*: a Paxos record whose key is known, and whose promise and vote are lost (H1, H2).

Every stored Paxos record begins with its promise, as 8 big-endian bytes. Storage keeps the highest of those, its
*ceiling*, and so knows a ballot that a damaged row cannot have exceeded. A blank is such a ballot, followed by 8 bytes
that no version has.
"""

from typing import Final

_PROMISE_BYTES: Final = 8
_MARK: Final = b"\xff" * 8
_BLANK_BYTES: Final = _PROMISE_BYTES + len(_MARK)


def promise_of(record: bytes) -> int:
    """Return the ballot with which a stored record or blank begins."""
    return int.from_bytes(record[:_PROMISE_BYTES], "big")


def encode_blank(ceiling: int) -> bytes:
    """Return the blank for a record that has promised at most this ballot."""
    return ceiling.to_bytes(_PROMISE_BYTES, "big") + _MARK


def is_blank(record: bytes) -> bool:
    """Whether a stored record, or its head, is a blank."""
    return len(record) == _BLANK_BYTES and record.endswith(_MARK)
