"""Reads examples from the manual and keeps its generated tables current."""

import os
import re
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def read_page(page: str) -> str:
    return (REPOSITORY / page).read_text(encoding="utf-8")


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", read_page(page), re.M | re.S)


def assert_generated(page: str, name: str, expected: str) -> None:
    """Compare the text between `<!-- name -->` and `<!-- /name -->` with `expected`. REWRITE=1 updates the page."""
    start, end = f"<!-- {name} -->\n", f"<!-- /{name} -->"
    before, rest = read_page(page).split(start)
    actual, after = rest.split(end)
    if os.environ.get("REWRITE"):
        (REPOSITORY / page).write_text(f"{before}{start}{expected}\n{end}{after}", encoding="utf-8")
    else:
        assert actual == expected + "\n", f"the {name} table in {page} is stale; run this test with REWRITE=1"
