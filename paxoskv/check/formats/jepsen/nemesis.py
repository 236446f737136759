"""Turns nemesis entries into the fault intervals that reports show. Faults never affect a verdict."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from paxoskv.check.formats import edn
from paxoskv.check.history import Fault
from paxoskv.check.sentences import printable


def find_faults(entries: Iterable[tuple[float, str, Any]]) -> list[Fault]:
    """Pair (time, function, value) entries. The nemesis logs each action twice: before and after performing it."""
    finished: list[Fault] = []
    active: dict[str, Fault] = {}
    in_progress: str | None = None
    ending: str | None = None
    for time, function, value in entries:
        text = "" if value is None else printable(edn.show(value))
        family = _family(function)
        if function == in_progress:
            # The second entry describes the effect.
            in_progress = None
            if ending is not None:
                finished[-1] = replace(finished[-1], finish=time)
            elif family in active and text:
                active[family] = replace(active[family], text=text)
            continue
        in_progress = function
        ended = _families_ended_by(function) or ()
        ending = next((each for each in ended if each in active), None)
        if ending is not None:
            finished.append(replace(active.pop(ending), finish=time))
        elif not ended or function == "start":
            active.setdefault(family, Fault(printable(function), time, None, None, text))
    return sorted([*finished, *active.values()], key=lambda fault: fault.start)


def _family(function: str) -> str:
    return function.removeprefix("start-").removesuffix("-start")


def _families_ended_by(function: str) -> tuple[str, ...] | None:
    """The fault families that a nemesis function ends, or None if it only starts a fault."""
    if function == "start":
        return ("kill",)
    if function == "stop":
        return ("start", "partition", "isolate")
    if function in ("heal", "recover", "fast"):
        return ("partition", "isolate", "start", "slow", "flaky")
    if function in ("resume", "continue"):
        return ("pause",)
    if function in ("restart", "revive"):
        return ("kill", "crash")
    if function in ("reset", "reset-clock"):
        return ("bump", "strobe", "skew", "bump-clock", "strobe-clock")
    if function.startswith("stop-"):
        return (function.removeprefix("stop-"),)
    return None
