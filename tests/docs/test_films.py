"""The animation guide lists the scenarios and keyboard shortcuts that exist."""

import re
from pathlib import Path

from harness.manual import assert_generated, read_page

from paxoskv.tools import film
from paxoskv.tools.film.scenarios import SCENARIOS

GUIDE = "docs/guides/animate-a-trace.md"


def test_every_scenario_is_listed() -> None:
    rows = [f"| `{scenario.name}` | {scenario.sentence} |" for scenario in SCENARIOS.values()]
    assert_generated(GUIDE, "scenarios", "\n".join(["| Scenario | Description |", "| --- | --- |", *rows]))


def test_every_shortcut_is_listed() -> None:
    script = (Path(film.__file__).parent / "hands.js").read_text(encoding="utf-8")
    shortcuts = re.findall(r'^  \["(.+?)", "(?:.+?)"\],$', script, re.M)
    _, table = read_page(GUIDE).split("| Key | Action |")
    assert shortcuts
    for keys in shortcuts:
        for key in re.split(r" and |, ", keys):
            assert key in table, key
