"""Keys under which the cluster stores its own records. Clients can neither read nor write them."""

from typing import Final

SYSTEM_PREFIX: Final = b"\xff\xff{paxoskv}\x9d\x4e\xc1\x07\xb3\x58\xe2\x6a/"
"""Earlier releases allowed every key, so the prefix contains arbitrary bytes that no application has used. Its hash tag
keeps all system keys in one slot."""
MAP_KEY: Final = SYSTEM_PREFIX + b"map"
USERS_KEY: Final = SYSTEM_PREFIX + b"users"
RESTORE_KEY: Final = SYSTEM_PREFIX + b"restore"


def is_system_key(key: bytes) -> bool:
    """Whether the key is reserved for the cluster."""
    return key.startswith(SYSTEM_PREFIX)
