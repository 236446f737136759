"""Python has `True == 1` and `False == 0`, but in a history they are different values."""

import enum
from typing import Any


class Boolean(enum.Enum):
    """A boolean that equals no number."""

    FALSE = False
    TRUE = True

    def __repr__(self) -> str:
        return repr(self.value)

    def __str__(self) -> str:
        return self.name.lower()


def tag_booleans(value: Any) -> Any:
    """Replace each bool by a `Boolean`, also inside tuples and frozensets."""
    if isinstance(value, bool):
        return Boolean(value)
    if isinstance(value, tuple):
        return tuple(map(tag_booleans, value))
    if isinstance(value, frozenset):
        return frozenset(map(tag_booleans, value))
    return value
