"""The raw results of a run, and queries over them."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from paxoskv.tools.compare.load import Load

FORMAT: Final = 1
Point = dict[str, Any]
"""The parameters of one sample, such as the number of clients."""


@dataclass(slots=True)
class Results:
    """Records, failures and finished trials each name their scenario, system and repeat (the round, from 0)."""

    about: dict[str, Any] = field(default_factory=dict)
    """The time, machine, options and systems."""
    records: list[dict[str, Any]] = field(default_factory=list)
    """Samples, each with a `point` and its `data`."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Why a system could not be installed."""
    unfit: dict[str, dict[str, str]] = field(default_factory=dict)
    """By scenario and system: why it was not measured."""
    failures: list[dict[str, Any]] = field(default_factory=list)
    done: list[dict[str, Any]] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    """Trials that were interrupted or never started."""
    complete: bool = False
    predictions: dict[str, Any] = field(default_factory=dict)
    """Extrapolated figures, by system."""

    def to_json(self) -> dict[str, Any]:
        """Return the stored form."""
        return {"format": FORMAT, **asdict(self)}

    def save(self, path: Path) -> None:
        """Replace the file atomically. Each record takes one line."""
        head = self.to_json()
        lines = ",\n".join(json.dumps(record, separators=(",", ":")) for record in head.pop("records"))
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".partial")
        temporary.write_text(f'{json.dumps(head, indent=1)[:-2]},\n "records": [\n{lines}\n]}}\n', encoding="utf-8")
        temporary.replace(path)

    @classmethod
    def load(cls, path: Path) -> Results:
        """Read saved results. Raises ValueError."""
        try:
            found = json.loads(path.read_text(encoding="utf-8"))
            if found["format"] != FORMAT:
                raise ValueError(f"it has format {found['format']}, and this program reads {FORMAT}")
            del found["format"]
            return cls(**found)
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"{path} holds no results of this program: {error}") from None

    def is_done(self, scenario: str, system: str, repeat: int) -> bool:
        """Whether the trial has succeeded."""
        return (scenario, system, repeat) in map(_trial_of, self.done)

    def discard(self, scenario: str, system: str, repeat: int) -> None:
        """Remove what an earlier attempt at the trial recorded."""
        self.records = [each for each in self.records if _trial_of(each) != (scenario, system, repeat)]
        self.failures = [each for each in self.failures if _trial_of(each) != (scenario, system, repeat)]
        self.done = [each for each in self.done if _trial_of(each) != (scenario, system, repeat)]

    @property
    def has_old_methods(self) -> bool:
        """Whether release 0.1.0 measured these. The scenarios' descriptions do not apply to them."""
        return "workload" not in self.about["options"]

    @property
    def workload(self) -> Load:
        """The workload of the scenarios that do not define their own, without options that this release lacks."""
        return msgspec.convert(self.about["options"].get("workload", {"fill": True}), Load)

    def select(self, scenario: str, system: str | None = None, **point: Any) -> Iterator[dict[str, Any]]:
        """Yield the scenario's records whose point has these values."""
        for record in self.records:
            matches = record["scenario"] == scenario and system in (None, record["system"])
            if matches and all(record["point"].get(name) == value for name, value in point.items()):
                yield record

    def values(self, scenario: str, system: str, figure: str, **point: Any) -> list[float]:
        """Return one figure from each round."""
        found = [record["data"].get(figure) for record in self.select(scenario, system, **point)]
        return [float(value) for value in found if value is not None]

    def by_round(self, scenario: str, system: str, figure: str, **point: Any) -> dict[int, float]:
        """Return one figure, by the rounds that measured it."""
        records = self.select(scenario, system, **point)
        return {each["repeat"]: float(value) for each in records if (value := each["data"].get(figure)) is not None}

    def systems(self, scenario: str) -> list[str]:
        """Return the systems that have records in the scenario."""
        measured = {record["system"] for record in self.select(scenario)}
        return [name for name in self.about["systems"] if name in measured]

    def points(self, scenario: str, name: str, **point: Any) -> list[Any]:
        """Return the sorted values of one parameter."""
        found = {record["point"].get(name) for record in self.select(scenario, None, **point)}
        return sorted(value for value in found if value is not None)

    def title(self, system: str) -> str:
        """Return a system's display name."""
        return str(self.about["systems"][system]["title"])


def name_trial(scenario: str, system: str, repeat: int) -> str:
    """Return a trial's name in `Results.skipped`."""
    return f"{scenario}, {system}, round {repeat + 1}"


def _trial_of(entry: dict[str, Any]) -> tuple[str, str, int]:
    return entry["scenario"], entry["system"], entry["repeat"]
