"""The record of how a reader divided a history into keys."""

from dataclasses import dataclass
from typing import Any, Final

_DESCRIPTIONS: Final = {
    "field": "from the key field",
    "pairs": "from values of the form [key value]",
    "none": "none, the history is one object",
}


@dataclass(frozen=True, slots=True)
class Keying:
    """Where the keys of a history came from, and why."""

    source: str
    """"field", "pairs" or "none"."""
    evidence: str

    def __str__(self) -> str:
        return f"{_DESCRIPTIONS[self.source]} ({self.evidence})"

    def to_json(self) -> dict[str, Any]:
        """The decision as JSON data."""
        return {"source": self.source, "evidence": self.evidence}
