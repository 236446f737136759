"""Tells from a node's log how its damage has ended."""

import json
import re
from typing import Final, NamedTuple

HARMLESS, ROW_REPAIRED, REBUILT, REJOINED, NEEDS_A_PERSON = ENDINGS = (
    "harmless",
    "row repaired",
    "rebuilt",
    "rejoined",
    "needs a person",
)
_EVENTS: Final = {
    REJOINED: ("rejoining after damage",),
    REBUILT: ("database rebuilt",),
    ROW_REPAIRED: ("damaged rows",),
}
"""The events that show each ending, the most drastic first."""
_FINDINGS: Final = (
    "database not rebuilt",
    "mark kept",
    "damaged, the process ends",
    "lost votes, the process ends",
    "storage failed, the process ends",
    "commit failed, the process ends",
    "database rebuilt",
    "checking a marked directory",
    "rejoining after damage",
    "damaged journal record replaced",
)
"""The events that give a reason, the most telling first."""
KNOWN_EVENTS: Final = {*_FINDINGS, *[name for shown in _EVENTS.values() for name in shown]}
_FIELD: Final = re.compile(r'(\w+)=("(?:[^"\\]|\\.)*"|\S+)')
_EVENT_LINE: Final = re.compile(r"\d{4}-\S+Z \w+ node=")


class Ending(NamedTuple):
    """What became of one node."""

    name: str
    reason: str


def read_ending(log: str, votes: bool, is_refused: bool) -> Ending:
    """Classify a node by its log and its final state."""
    lines = log.splitlines()
    events = [_parse(line) for line in lines if _EVENT_LINE.match(line)]
    if is_refused:
        reason = _explain(_parse(lines[-1])) if _EVENT_LINE.match(lines[-1]) else lines[-1]
        return Ending(NEEDS_A_PERSON, f"it refuses to start; {reason}")
    findings = [_explain(event) for name in _FINDINGS for event in events if event["event"] == name]
    reason = findings[0] if findings else ""
    name = next((name for name, shown in _EVENTS.items() if any([each["event"] in shown for each in events])), HARMLESS)
    if votes:
        return Ending(name, reason)
    state = {REJOINED: "its rejoin does not finish", HARMLESS: "it does not vote"}.get(name, "keys stay blank")
    return Ending(NEEDS_A_PERSON, f"{state}; {reason}" if reason and name == REJOINED else state)


def count_findings(log: str) -> int:
    """Return how often a node has logged damage or its repair."""
    return sum([_parse(line)["event"] in KNOWN_EVENTS for line in log.splitlines() if _EVENT_LINE.match(line)])


def find_bug(log: str) -> str:
    """Return the exception of the first traceback in a log, or ""."""
    found = re.search(r"^Traceback .*\n(?:\s.*\n)*(.*)", log, re.MULTILINE)
    return found[1] if found else ""


def generalize(reason: str) -> str:
    """Reduce a reason to its first sentence, without the paths, keys and numbers that differ between trials."""
    reason = re.sub(r"/\S*/(paxoskv\.\w+)", r"\1", reason)
    reason = re.sub(r"/\S*/node-\d", "DIRECTORY", reason)
    reason = re.sub(r"""(?<!\w)b?(['"]).*?\1(?!\w)""", "KEY", re.split(r"\. (?=[A-Z])", reason)[0])
    reason = re.sub(r"storage: |damage was found: |, (after commit|with database write) \d+", "", reason)
    return re.sub(r"\d+", "N", reason)


def _parse(line: str) -> dict[str, str]:
    return {name: json.loads(value) if value[0] == '"' else value for name, value in _FIELD.findall(line)}


def _explain(event: dict[str, str]) -> str:
    return event.get("reason") or event.get("error") or event["event"]
