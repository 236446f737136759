"""The consistency levels. Each is a degree of isolation, and an order that it must respect besides the data's."""

import enum
from typing import Final, NamedTuple


class Isolation(enum.IntEnum):
    """From the weakest to the strongest."""

    READ_UNCOMMITTED = 0
    READ_COMMITTED = 1
    SNAPSHOT = 2
    SERIAL = 3


class Ordering(enum.IntEnum):
    """From the weakest to the strongest."""

    NONE = 0
    SESSION = 1
    """Each client's transactions take effect in the order in which it ran them."""
    REAL_TIME = 2


class Level(NamedTuple):
    name: str
    isolation: Isolation
    ordering: Ordering
    satisfied: str
    """The verdict on a history that satisfies the level."""
    aliases: tuple[str, ...] = ()
    """Elle's other names for it."""

    @property
    def violated(self) -> str:
        """The verdict on a history that does not."""
        noun = self.satisfied.removeprefix("satisfies ")
        return f"NOT {noun}" if noun == self.satisfied else f"VIOLATES {noun}"

    @property
    def applies_to_bank(self) -> bool:
        """Below snapshot isolation a bank may show any total, and its search knows no sessions."""
        return self.isolation >= Isolation.SNAPSHOT and self.ordering is not Ordering.SESSION

    def is_weaker_than(self, other: Level) -> bool:
        return self != other and self.isolation <= other.isolation and self.ordering <= other.ordering


def _with_and_without_sessions(name: str, isolation: Isolation, adya: str, *aliases: str) -> tuple[Level, Level]:
    verb, noun = "" if isolation is Isolation.SERIAL else "satisfies ", name.replace("-", " ")
    session = f"strong-session-{name}", isolation, Ordering.SESSION, f"{verb}strong session {noun}"
    return Level(*session, (f"strong-session-{adya}",)), Level(
        name, isolation, Ordering.NONE, verb + noun, (adya, *aliases)
    )


STRICT_SERIALIZABLE: Final = "strict-serializable"
LEVELS: Final = (
    Level(
        STRICT_SERIALIZABLE,
        Isolation.SERIAL,
        Ordering.REAL_TIME,
        "strictly serializable",
        ("pl-ss", "strong-serializable"),
    ),
    # Adya's repeatable read differs from serializability only in predicate reads, which these histories do not have.
    *_with_and_without_sessions(
        "serializable", Isolation.SERIAL, "pl-3", "conflict-serializable", "repeatable-read", "pl-2.99"
    ),
    Level("strong-snapshot-isolation", Isolation.SNAPSHOT, Ordering.REAL_TIME, "satisfies strong snapshot isolation"),
    *_with_and_without_sessions("snapshot-isolation", Isolation.SNAPSHOT, "pl-si"),
    *_with_and_without_sessions("read-committed", Isolation.READ_COMMITTED, "pl-2"),
    *_with_and_without_sessions("read-uncommitted", Isolation.READ_UNCOMMITTED, "pl-1"),
)
"""Each level comes before all that are weaker."""
LEVEL_NAMES: Final = ", ".join(level.name for level in LEVELS)
BANK_LEVELS: Final = "a bank can be checked only at " + ", ".join(
    level.name for level in LEVELS if level.applies_to_bank
)


def find_level(name: str) -> Level:
    """The level with this name, which may be written as Elle's keyword. Raises ValueError."""
    plain = str(name).removeprefix(":").lower()
    for level in LEVELS:
        if plain in (level.name, *level.aliases):
            return level
    raise ValueError(f"consistency is {name!r}; it must be one of {LEVEL_NAMES}")
