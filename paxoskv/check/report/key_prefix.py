"""Finds the prefix that a report states once, because it would hide the part in which keys differ."""

from collections.abc import Iterable
from typing import Final

_SEPARATORS: Final = "/:"
_CHARACTERS_MIN: Final = 8
_CHARACTERS_MAX: Final = 200


def common_prefix(keys: Iterable[object]) -> str:
    """The printable prefix of several keys up to a separator, or "" if it is short. It is never a whole key."""
    names = {key.decode(errors="surrogateescape") if isinstance(key, bytes) else key for key in keys}
    heads = [name[:-1][:_CHARACTERS_MAX] if isinstance(name, str) else "" for name in names]
    # What the first and the last in sorted order share, all share.
    shared, last = min(heads, default=""), max(heads, default="")
    while not last.startswith(shared):
        shared = shared[:-1]
    prefix = shared[: max(map(shared.rfind, _SEPARATORS)) + 1]
    return prefix if len(names) > 1 and len(prefix) >= _CHARACTERS_MIN and prefix.isprintable() else ""
