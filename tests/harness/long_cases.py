"""The generated list of the cases that are too long for `make test`, with their CPU seconds."""

import json
from collections import defaultdict
from pathlib import Path

FILE = Path("tests/long_cases.json")
# The entry of a case that has only been skipped. It may take any time on a machine that has what it needs.
UNMEASURED = 0.0
_QUICK_CPU_S = 0.1
_QUICK_WALL_S = 1.0
# Measurements vary. An entry stays as it is unless it is wrong by this factor, so that cases do not change tiers.
_TOLERANCE = 1.5


def is_long(cost, factor=1.0):
    """Whether a case needs processes or a costly fixture, or exceeds `factor` times the limits of a quick one."""
    return cost.is_heavy or cost.cpu_s > factor * _QUICK_CPU_S or cost.wall_s > factor * _QUICK_WALL_S


def load(root):
    """Return the CPU seconds by pytest's id."""
    files = json.loads((root / FILE).read_text())
    return {f"{file}::{case}": seconds for file, cases in files.items() for case, seconds in cases.items()}


def merge(listed, costs):
    """Return the list with new measurements. A case that failed or was skipped says nothing about its time."""
    merged = dict(listed)
    for name, cost in costs.items():
        old, new = listed.get(name), max(round(cost.cpu_s, 1), _QUICK_CPU_S)
        if cost.was_skipped:
            merged.setdefault(name, UNMEASURED)
        if not cost.has_passed:
            continue
        if not is_long(cost, 1.0 if old is None else 1 / _TOLERANCE):
            merged.pop(name, None)
        elif old in (None, UNMEASURED) or abs(new - old) > (_TOLERANCE - 1) * min(old, new) + _QUICK_CPU_S:
            merged[name] = new
    return merged


def save(root, listed):
    files = defaultdict(dict)
    for name, seconds in listed.items():
        file, _, case = name.partition("::")
        files[file][case] = seconds
    draft = (root / FILE).with_suffix(".new")
    draft.write_text(json.dumps(files, indent=1, sort_keys=True) + "\n")
    draft.replace(root / FILE)
