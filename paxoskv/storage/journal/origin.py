"""Tracks which journal records a release up to 0.6.0 may have written.

Releases up to 0.5.0 journaled steps that the node had refused, and replaying those can lose a vote. Release 0.6.0 kept
such records until its journal was full. Records do not name their release, so two rows of the `meta` table do.

A flag that is set once would not be enough, because an operator may go back to an earlier release and upgrade again.
Every start therefore renews the rows, in the transaction that begins its incarnation.
"""

from collections.abc import Mapping
from typing import Any, Final

OLD_END: Final = "old_journal_end"
"""The id of the last record that an earlier release may have written. Trimming up to it makes the journal current."""
KEPT_BY: Final = "old_journal_end_kept_by"
"""A copy of the `incarnation` row. An earlier release advances only the original, which voids OLD_END."""


def find_old_end(meta: Mapping[str, Any], last_id: int) -> int:
    """Return the value of OLD_END for a start that finds these rows, and a journal that ends with `last_id`."""
    # A salvage leaves out damaged rows, so either may be missing.
    return int(meta.get(OLD_END, last_id)) if meta.get(KEPT_BY) == meta["incarnation"] else last_id
