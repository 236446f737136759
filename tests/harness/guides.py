"""Reads the shell commands in the operations guides."""

import re
import textwrap
from typing import NamedTuple

from harness.manual import read_page

GUIDES = ("deploy", "replace-a-node", "scale", "recover", "backup", "upgrade", "monitor", "secure")
_BLOCK = re.compile(r"^ *```(\w*)\n((?s:.*?))^ *```$|(?<=\n\n)((?: {4,}\S.*\n)+)", re.MULTILINE)
_SHELLS = ("", "sh", "bash", "shell", "console")


class Command(NamedTuple):
    guide: str
    text: str

    def matches(self, guide, pattern):
        return guide == self.guide and re.search(pattern, self.text) is not None


def commands_in(markdown):
    """Return each line of a code block, without comments. In a block with `$` prompts, the other lines are output."""
    found = []
    for language, fenced, indented in _BLOCK.findall(markdown):
        if language in _SHELLS:
            lines = re.sub(r" *\\\n *", " ", textwrap.dedent(fenced or indented)).splitlines()
            prompted = [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]
            found += [text for line in prompted or lines if (text := re.sub(r"(^| +)#.*", "", line))]
    return found


COMMANDS = [Command(guide, text) for guide in GUIDES for text in commands_in(read_page(f"docs/guides/{guide}.md"))]
