"""Links, source paths and commands in the manual refer to things that exist."""

import itertools
import re
import shlex
from pathlib import Path

import click
import pytest
from harness.manual import REPOSITORY, read_page

from paxoskv.cli import main

MANUAL = sorted(REPOSITORY.glob("docs/**/*.md"))
CONTENTS = "docs/README.md"
OTHER_PAGES = (
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "bench/README.md",
    "bench/soak/README.md",
    "comparison/README.md",
)
PAGES = [*OTHER_PAGES, *(str(page.relative_to(REPOSITORY)) for page in MANUAL)]


def local_links(page: str) -> list[tuple[Path, str]]:
    """Return the target file and anchor of each link within the repository."""
    source = REPOSITORY / page
    text = re.sub(r"^class \w+\[.*", "", read_page(page), flags=re.M)  # `class Name[T](Base)` looks like a link.
    links = re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", text)
    return [((source.parent / path).resolve() if path else source, anchor) for path, anchor in links]


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES)
def test_links_and_source_paths_resolve(page: str) -> None:
    for target, anchor in local_links(page):
        assert target.exists()
        assert not anchor or anchor in anchors(target), target
    for path in re.findall(r"`((?:paxoskv|tests|bench|comparison|docs)/[\w./-]*)`", read_page(page)):
        assert (REPOSITORY / path).exists()


def test_the_contents_page_links_to_every_page() -> None:
    listed = {target for target, _ in local_links(CONTENTS)}
    assert [page for page in PAGES if page != CONTENTS and (REPOSITORY / page).resolve() not in listed] == []


def test_the_readme_links_to_the_contents_page() -> None:
    assert (REPOSITORY / CONTENTS).resolve() in {target for target, _ in local_links("README.md")}


def test_example_commands_use_existing_options() -> None:
    lines = re.findall(r"^(?: {4,}| *\$ )paxoskv (\w.*)$", "\n".join(map(read_page, PAGES)).replace("\\\n", ""), re.M)
    assert lines
    context = click.Context(main)
    for line in lines:
        name, *arguments = shlex.split(line, comments=True)
        command = main.get_command(context, name)
        if isinstance(command, click.Group):
            command = command.get_command(context, arguments[0])
        assert command is not None, line
        known = {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
        own = itertools.takewhile(lambda argument: argument != "--", arguments)
        assert {argument.partition("=")[0] for argument in own if argument.startswith("--")} <= known, line
