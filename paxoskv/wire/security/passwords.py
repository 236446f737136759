"""Password hashes. Hashing takes about 0.1 s and 32 MiB, so it must not run on the event loop."""

import hashlib
import hmac
import re
import secrets
from typing import Final

from msgspec import Struct

PASSWORD_BYTES_MAX: Final = 1024
_COST: Final = 2**15
_VALID_COSTS: Final = tuple(2**power for power in range(2, 20))  # hashlib allows less than 2 GiB.
_BLOCK_SIZE: Final = 8
_ENCODED_HASH: Final = re.compile(r'(?<=\\"password\\":\[)\\"[\w+/]{22}==\\",\\"[\w+/]{43}=\\"')


class PasswordHash(Struct, frozen=True, array_like=True):
    """A salted scrypt hash. It records its cost, so that a later release can raise the default."""

    salt: bytes
    digest: bytes
    cost: int = _COST

    @classmethod
    def of(cls, password: bytes) -> PasswordHash:
        """Hash a password with a new salt."""
        salt = secrets.token_bytes(16)
        return cls(salt, _scrypt(password, salt, _COST))

    @property
    def has_valid_cost(self) -> bool:
        """Whether `matches` can compute this hash."""
        return self.cost in _VALID_COSTS

    def matches(self, password: bytes) -> bool:
        """Whether this is the hash of `password`."""
        return hmac.compare_digest(self.digest, _scrypt(password, self.salt, self.cost))

    def __repr__(self) -> str:
        return "<password hash>"


NO_PASSWORD: Final = PasswordHash(bytes(16), b"")
"""Matches nothing. It is checked for unknown users, so that response times do not reveal which names exist."""


def redact_hashes(line: str) -> str:
    """Remove the salts and digests from every user table that a line of JSON contains as a string."""
    return _ENCODED_HASH.sub("redacted", line) if "password" in line else line


def _scrypt(password: bytes, salt: bytes, cost: int) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=cost, r=_BLOCK_SIZE, p=1, maxmem=256 * _BLOCK_SIZE * cost, dklen=32)
