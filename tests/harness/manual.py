"""Reads examples from the manual and keeps its generated tables current."""

import functools
import os
import re
from pathlib import Path
from typing import NamedTuple

from markdown_it import MarkdownIt

REPOSITORY = Path(__file__).parents[2]
_PARSER = MarkdownIt().enable("table").disable("inline")


class Block(NamedTuple):
    """A fenced or indented code block."""

    line: int
    language: str
    text: str
    is_generated: bool


def read_page(page: str) -> str:
    return (REPOSITORY / page).read_text(encoding="utf-8")


@functools.cache
def parse_blocks(markdown: str) -> list[Block]:
    generated = [
        range(markdown.count("\n", 0, found.start()), markdown.count("\n", 0, found.end()))
        for found in re.finditer(r"^<!-- ([^/\n]+) -->$.*?^<!-- /\1 -->", markdown, re.M | re.S)
    ]
    return [
        Block(token.map[0] + 1, token.info.strip(), token.content, any(token.map[0] in each for each in generated))
        for token in _PARSER.parse(markdown)
        if token.type in ("fence", "code_block")
    ]


def code_blocks(page: str, language: str) -> list[str]:
    return [block.text for block in parse_blocks(read_page(page)) if block.language == language]


def example(page: str, excerpt: str) -> str:
    """Return the page's only code block that contains `excerpt`, for a test that runs all of it.

    tests/docs/test_every_example.py finds the calls of this function, so pass literals or the module's constants.
    """
    found = [block.text for block in parse_blocks(read_page(page)) if excerpt in block.text]
    assert len(found) == 1, f"{len(found)} code blocks of {page} contain {excerpt!r}"
    return found[0]


def assert_generated(page: str, name: str, expected: str) -> None:
    """Compare the text between `<!-- name -->` and `<!-- /name -->` with `expected`. REWRITE=1 updates the page."""
    start, end = f"<!-- {name} -->\n", f"<!-- /{name} -->"
    before, rest = read_page(page).split(start)
    actual, after = rest.split(end)
    if os.environ.get("REWRITE"):
        (REPOSITORY / page).write_text(f"{before}{start}{expected}\n{end}{after}", encoding="utf-8")
    else:
        assert actual == expected + "\n", f"the {name} table in {page} is stale; run this test with REWRITE=1"
