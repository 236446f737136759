"""Finds the labelled rules of a model, and removes them.

A labelled line ends in a comment such as `[P3 the vote is not above the base]`. The first word is the rule's name in
the manual. Deleting the line leaves a valid model that lacks the rule.
"""

import re
from pathlib import Path
from typing import Final

SPEC: Final = Path(__file__).resolve().parent.parent
MODELS: Final = sorted([path.name for path in SPEC.glob("*.ivy")])
_LABELLED: Final = re.compile(r"\s*[^\s#].*# \[([^\]]+)\]")


def find_labels(model: str) -> dict[str, int]:
    """Return the line number of each label."""
    labels: dict[str, int] = {}
    for number, line in enumerate((SPEC / model).read_text().splitlines(), 1):
        if match := _LABELLED.fullmatch(line):
            if match[1] in labels:
                raise ValueError(f"{model} has the label [{match[1]}] twice")
            labels[match[1]] = number
    return labels


def find_properties(model: str) -> set[str]:
    """Return the names of the assertions and invariants, other than lemmas."""
    return set(re.findall(r"^ *(?:assert|invariant) \[(?!lemma_)(\w+)\]", (SPEC / model).read_text(), re.MULTILINE))


def text_without(model: str, label: str) -> str:
    """Return the model's text with this rule blanked out, so that the other lines keep their numbers."""
    removed = find_labels(model)[label]
    lines = (SPEC / model).read_text().splitlines()
    return "".join(["\n" if number == removed else line + "\n" for number, line in enumerate(lines, 1)])
