"""The history of the data directory's format. `migrations` applies it.

To change the format, append a `Migration`. Never edit one that has been released. A directory is verified before it is
migrated, so the startup checks must go on accepting the schema of every format from `OLDEST` on.

The encoding of journal rows belongs to this format, not to the wire protocol's version. A change to a journaled message
therefore needs a migration with `upgrade_row`; `tests/compat` replays released journals to enforce that.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Migration:
    """The step to `format` from the format before it."""

    format: int
    statements: tuple[str, ...] = ()
    """SQL that runs in the same transaction as the change of the format number."""
    upgrade_row: Callable[[str, bytes], bytes] | None = None
    """Converts a journal row of the previous format, given the node's mode. None if the encoding is unchanged."""


OLDEST: Final = 9
"""The first released format."""

MIGRATIONS: tuple[Migration, ...] = (
    # Adds `Storage.metadata`. The schema is unchanged, but a version that would ignore the metadata must not start.
    Migration(10),
)


def current() -> int:
    """Return the format that this version writes."""
    return MIGRATIONS[-1].format
