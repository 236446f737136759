"""What one script or transaction may use, and the errors beyond that. Each error names the remedy."""

from typing import Final

from paxoskv.core.transaction import KEYS_MAX

_WRITE_OVERHEAD_BYTES: Final = 32
"""An upper bound on what a `core.guard.Decision` adds to each key and value."""
_WITHOUT_MULTI: Final = "send the commands without MULTI (in redis-py, pipeline(transaction=False))"

REMEDY: Final = f"use smaller batches, or {_WITHOUT_MULTI}"
TOO_MANY_KEYS: Final = f"ERR a transaction or script is limited to {KEYS_MAX} keys: {REMEDY}"
NOT_ENABLED: Final = (
    "ERR a transaction or script over several keys is not supported until all nodes are upgraded and have been up "
    f"together: use one for each key, or {_WITHOUT_MULTI}"
)
COVERS_ALL: Final = f"ERR a transaction or script cannot use a command over all keys: {_WITHOUT_MULTI}"


def write_bytes(key: bytes, value: bytes | None) -> int:
    """Return what a write counts towards `core.transaction.bytes_max`."""
    return len(key) + len(value or b"") + _WRITE_OVERHEAD_BYTES


def too_many_bytes(limit: int) -> str:
    """Return the error message for writes above the limit."""
    return f"ERR a transaction or script may write at most {limit} bytes: {REMEDY}"
