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
    """How a reader divided a file's operations into keys, and why. `str(keying)` says both in words.

    Attributes:
        source: "field" if keys come from the key field, "pairs" if they come from values of the form `[key value]`, and
            "none" if the whole history is about one object.
        evidence: What in the input or the options led to this choice.
    """

    source: str
    evidence: str

    def __str__(self) -> str:
        return f"{_DESCRIPTIONS[self.source]} ({self.evidence})"

    def to_json(self) -> dict[str, Any]:
        """Convert the decision to data that `json.dumps` accepts.

        Returns:
            A dictionary with the keys `source` and `evidence`.
        """
        return {"source": self.source, "evidence": self.evidence}
