"""Turns nemesis entries into the fault intervals that reports show. Faults never affect a verdict."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from paxoskv.check.formats import edn
from paxoskv.check.history import Fault
from paxoskv.check.sentences import printable


def find_faults(entries: Iterable[tuple[float, str, Any]]) -> list[Fault]:
    """Pair (time, function, value) entries. The nemesis logs each action twice: before and after performing it."""
    found: list[Fault] = []
    begun: dict[str, Fault] = {}
    doing: str | None = None
    ending: str | None = None
    for time, function, value in entries:
        text = "" if value is None else printable(edn.show(value))
        family = _family(function)
        if function == doing:
            # The second entry describes the effect.
            doing = None
            if ending is not None:
                found[-1] = replace(found[-1], finish=time)
            elif family in begun and text:
                begun[family] = replace(begun[family], text=text)
            continue
        doing = function
        ended = _ends(function) or ()
        ending = next((each for each in ended if each in begun), None)
        if ending is not None:
            found.append(replace(begun.pop(ending), finish=time))
        elif not ended or function == "start":
            begun.setdefault(family, Fault(printable(function), time, None, None, text))
    return sorted([*found, *begun.values()], key=lambda fault: fault.start)


def _family(function: str) -> str:
    return function.removeprefix("start-").removesuffix("-start")


def _ends(function: str) -> tuple[str, ...] | None:
    """The families of faults that a function of the nemesis ends, None if it begins one."""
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
