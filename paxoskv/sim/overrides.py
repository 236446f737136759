"""Overrides such as "operations=40" of the parameters that a seed has drawn, and the search for a smaller failing run.

A failure is shrunk by overriding parameters and running again. Removing calls from its history instead could create
false violations.
"""

import math
import typing
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


class Parameter(NamedTuple):
    """The values that an override may have. No number may be negative."""

    kind: type
    is_positive: bool = False
    is_probability: bool = False


def parameters_of(
    owner: type, fixed: Collection[str] = (), positive: Collection[str] = (), probabilities: Collection[str] = ()
) -> dict[str, Parameter]:
    """Return the fields of a dataclass that have a simple type and are not `fixed`."""
    return {
        name: Parameter(kind, name in positive, name in probabilities)
        for name, kind in typing.get_type_hints(owner).items()
        if kind in (bool, int, float, str) and name not in fixed
    }


def parse(override: str, parameters: Mapping[str, Parameter]) -> tuple[str, Any]:
    """Return an override's name and value. Raises ValueError."""
    name, equals, text = override.partition("=")
    if not equals:
        raise ValueError(f"invalid override {override!r}: expected NAME=VALUE, such as operations=40")
    if name not in parameters:
        raise ValueError(f"unknown parameter {name!r}; choose from {', '.join(sorted(parameters))}")
    kind, is_positive, is_probability = parameters[name]
    if kind is str:
        return name, text
    if kind is bool:
        if text.lower() not in _BOOLEANS:
            raise ValueError(f"{override!r}: {text!r} is neither true nor false")
        return name, _BOOLEANS[text.lower()]
    noun = "a whole number" if kind is int else "a number"
    try:
        number = kind(text)
    except ValueError:
        raise ValueError(f"{override!r}: {text!r} is not {noun}") from None
    if not 0 <= number < math.inf or (is_positive and number == 0) or (is_probability and number > 1):
        bounds = "from 0 to 1" if is_probability else "above 0" if is_positive else "from 0 up"
        raise ValueError(f"{override!r} is out of range: {name} must be {noun} {bounds}")
    return name, number


def keep_faults[FaultT](faults: tuple[FaultT, ...], numbers: str, seed: int) -> tuple[FaultT, ...]:
    """Return the faults with these comma-separated numbers. Raises ValueError."""
    drawn = range(len(faults))
    try:
        return tuple([faults[drawn.index(int(index))] for index in numbers.split(",") if index])
    except ValueError:
        remedy = f"give numbers from 0 to {drawn[-1]}, separated by commas" if drawn else "only faults= fits it"
        raise ValueError(f"faults={numbers!r}: seed {seed} has {len(drawn)} of them; {remedy}") from None


class Shrinker:
    """Searches for overrides that make a run smaller, and with which it still `fails`.

    `reductions` gets the overrides so far, and returns the values to try for each parameter, the best first. `tried` is
    called with the number of attempts so far.
    """

    def __init__(
        self,
        fault_count: int,
        reductions: Callable[[list[str]], Mapping[str, Sequence[object]]],
        fails: Callable[[list[str]], bool],
        tried: Callable[[int], object],
        attempts_max: int,
    ) -> None:
        self._reductions = reductions
        self._fails = fails
        self._tried = tried
        self._attempts_max = attempts_max
        self._attempts = 0
        self._kept = list(range(fault_count))
        self._values: dict[str, object] = {}

    def shrink(self) -> list[str]:
        """Return the overrides, once no reduction keeps the failure or the attempts are used up."""
        before = None
        while self._values != before:
            before = self._values
            self._drop_faults()
            for name, values in self._reductions(_format(self._values)).items():
                for value in values:
                    if self._attempt(name, value):
                        break
        return _format(self._values)

    def _drop_faults(self) -> None:
        """Drop runs of faults, halving their length whenever none can go."""
        size = max(1, len(self._kept) // 2)
        while size:
            for start in range(0, len(self._kept), size):
                fewer = self._kept[:start] + self._kept[start + size :]
                if self._attempt("faults", ",".join(map(str, fewer))):
                    self._kept = fewer
                    break
            else:
                size //= 2

    def _attempt(self, name: str, value: object) -> bool:
        """Keep an override if the run still fails with it."""
        if self._attempts >= self._attempts_max:
            return False
        self._attempts += 1
        self._tried(self._attempts)
        values = {**self._values, name: value}
        if not self._fails(_format(values)):
            return False
        self._values = values
        return True


def _format(values: Mapping[str, object]) -> list[str]:
    return [f"{name}={value}" for name, value in values.items()]
