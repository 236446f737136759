"""Reports what `paxoskv salvage` had to skip: damaged data, and directories that have lost votes."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from paxoskv.cli.data.keys import escaped
from paxoskv.cli.streams import say, warn
from paxoskv.core.slots import SLOTS
from paxoskv.core.text import value_fields

if TYPE_CHECKING:
    from paxoskv.backup.salvage import JoinedLog, Salvaged

_KEYS_SHOWN_MAX: Final = 20
_HEADINGS: Final = {
    "recovered": "recovered from other directories",
    "stale": "possibly stale (the damaged copy may have had a newer value, or a delete)",
    "lost": "lost (missing from the backup; the damaged copy may have had a value)",
}


def describe_slots(ranges: Sequence[tuple[int, int]]) -> str:
    """Count and list inclusive ranges of slots."""
    count = sum(last - first + 1 for first, last in ranges)
    return f"{count:,} of {SLOTS:,} slots ({', '.join(f'{first}-{last}' for first, last in ranges)})"


def damage_fields(result: Salvaged) -> dict[str, object]:
    """Return the complete report for --json."""
    return {
        "damaged_directories": [
            {
                "directory": str(each.directory),
                "problems": each.problems,
                "skipped": each.is_skipped,
                "unnamed_keys": each.has_unnamed,
            }
            for each in result.damaged_directories
        ],
        "damaged_keys": [
            value_fields(each.key, "key")
            | {
                "outcome": each.outcome,
                "damaged_in": [str(survivor.directory) for survivor in each.damaged_in],
                "saved_from": str(each.source.directory) if each.source else None,
            }
            for each in result.damaged_keys
        ],
        "uncertain_slots": result.uncertain_slots,
        "joined_log": result.joined_log._asdict() if result.joined_log else None,
        "outdated_directories": [
            {"directory": str(each.directory), "evidence": each.evidence, "used_slots": each.used_slots}
            for each in result.outdated_directories
        ],
        "unverified_directories": list(map(str, result.unverified_directories)),
    }


def print_outdated(result: Salvaged) -> None:
    """Say on standard error which directories have lost votes, and what became of their data."""
    for each in result.outdated_directories:
        use = "its keys were left out"
        if each.used_slots:
            use = (
                f"it was used for {describe_slots(each.used_slots)}, which no intact directory has; acknowledged "
                "writes are probably missing there"
            )
        warn(f"{_shown(each.directory)} has lost votes ({_shown(each.evidence)}); {use}")
    if any(not each.used_slots for each in result.outdated_directories):
        warn("to see writes that only such directories have, salvage them alone into another file")


def print_damage(result: Salvaged) -> None:
    """Print the report on standard error, with a limited number of keys."""
    for directory in result.damaged_directories:
        for problem in directory.problems:
            warn(_shown(problem))
        if directory.is_skipped:
            warn(f"{_shown(directory.directory)} was skipped")
        elif directory.has_unnamed:
            warn(f"{_shown(directory.directory)} may have lost or stale records whose keys are unknown")
    for path in result.unverified_directories:
        warn(
            f"{_shown(path)} cannot be checked for stale rows, because it has no complete totals; if its disk has "
            "lost a write, the backup may have an old value that this report does not list"
        )
    for outcome, heading in _HEADINGS.items():
        if keys := [each for each in result.damaged_keys if each.outcome == outcome]:
            warn(f"damaged keys {heading}: {len(keys):,}")
        for each in keys[:_KEYS_SHOWN_MAX]:
            damaged_in = ", ".join(_shown(survivor.directory) for survivor in each.damaged_in)
            absent = "deleted" if outcome == "recovered" else "no other value"
            fate = f"saved from {_shown(each.source.directory)}" if each.source else absent
            say(f"  {escaped(each.key)}\tdamaged in {damaged_in}; {fate}", err=True)
        if len(keys) > _KEYS_SHOWN_MAX:
            say(f"  and {len(keys) - _KEYS_SHOWN_MAX:,} more; --json lists them all", err=True)
    if result.uncertain_slots:
        warn(
            f"too few intact copies remain of {describe_slots(result.uncertain_slots)}: any key there may be missing "
            "or stale, or may have been deleted"
        )
        if result.joined_log:
            warn(_describe_log(result.joined_log))
    elif any(each.has_unnamed for each in result.damaged_directories):
        say(
            "the damage may have hit keys that salvage cannot name, but together the directories hold every "
            "acknowledged write of those keys",
            err=True,
        )


def _describe_log(log: JoinedLog) -> str:
    """Say what is known about a log that may be incomplete."""
    applied = f"the Raft log was applied up to entry {log.last_index:,}"
    if log.is_newest:
        return (
            f"{applied}, and no directory shows a later one; but too few directories prove where their log ended, so "
            "later writes may have been lost with a damaged journal or a missing node"
        )
    if not log.discarded_entries:
        return f"{applied}; a directory shows a later state, but the entries that lead to it are unreadable"
    return (
        f"{applied}; later entries were discarded, because no directory has those that lead to them "
        f"(entries: {log.discarded_entries:,}, with about {log.discarded_operations:,} operations)"
    )


def _shown(text: str | Path) -> str:
    """A problem may quote corrupt bytes."""
    return str(text) if str(text).isprintable() else escaped(os.fsencode(text))
