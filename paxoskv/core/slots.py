"""Hash slots, as in Redis Cluster."""

from binascii import crc_hqx
from typing import Final

SLOTS: Final = 16384


def hash_tag(key: bytes) -> bytes:
    """Return the text between the first `{` and the next `}`, or the whole key if that is missing or empty."""
    start = key.find(123) + 1
    if start:
        end = key.find(125, start)
        if end > start:
            return key[start:end]
    return key


def key_slot(key: bytes) -> int:
    """Return the key's slot."""
    return crc_hqx(hash_tag(key) if 123 in key else key, 0) % SLOTS


def is_in_slots(key: bytes, slots: int) -> bool:
    """Whether the key's slot is in `slots`, which has one bit for each."""
    return slots != 0 and slots >> key_slot(key) & 1 == 1
