"""Reads the shell commands in the operations guides."""

import re
from typing import NamedTuple

from harness.examples import commands
from harness.manual import parse_blocks, read_page

GUIDES = {
    name: f"docs/guides/{name}.md" for name in ("deploy", "scale", "recover", "backup", "upgrade", "monitor", "secure")
}
GUIDES["replacement"] = "docs/reference/replacement.md"


class Command(NamedTuple):
    guide: str
    text: str
    shows_output: bool

    def matches(self, guide, pattern):
        return guide == self.guide and re.search(pattern, self.text) is not None


COMMANDS = [
    Command(guide, text, block.language == "console")
    for guide, page in GUIDES.items()
    for block in parse_blocks(read_page(page))
    if block.language in ("sh", "console")
    for text in commands(block.text)
]
