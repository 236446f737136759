"""An installed package has no manual, so a text that cites a page says where the page is.

The form is `docs/guides/deploy.md in the paxoskv source`, or with a heading
`"Use another volume" (docs/guides/deploy.md in the paxoskv source)`.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness.manual import REPOSITORY, read_page

PACKAGE = REPOSITORY / "paxoskv"
PUBLIC_MODULES = [
    PACKAGE / f"{name}.py"
    for name in ("__init__", "sync", "pytest_plugin", "testing/__init__", "check/__init__", "check/pytest_plugin")
]
CITATION = re.compile(r'(?:"([^"]+)" \()?(docs/[\w/-]+\.md) in the paxoskv source')


def shown_texts(path: Path) -> Iterator[str]:
    """Yield a file's strings. Of its docstrings, users see those of commands and of public modules."""
    source = path.read_text(encoding="utf-8")
    if not re.search(r"docs/|\.md\b", source):
        return
    if path.suffix != ".py":
        yield source
        return
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr) and path not in PUBLIC_MODULES}
    for node in nodes:
        if isinstance(node, ast.FunctionDef) and node.decorator_list and path.is_relative_to(PACKAGE / "cli"):
            yield ast.get_docstring(node) or ""
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value


def find_faults(text: str) -> list[str]:
    """Return the bare citations in a text, and the cited pages and headings that do not exist."""
    text = " ".join(text.split())
    # A heading in another form would not be checked.
    faults = re.findall(r'" in docs/\S*', text) + re.findall(r"\bdocs/\S*|\w\.md\b", CITATION.sub("", text))
    for heading, page in CITATION.findall(text):
        if not (REPOSITORY / page).is_file():
            faults.append(page)
        elif heading and heading not in re.findall(r"^#+ (.+)$", read_page(page), re.M):
            faults.append(heading)
    return faults


def test_every_citation_says_where_the_manual_is_and_names_an_existing_page_and_heading() -> None:
    paths = [path for suffix in ("py", "html", "js", "lua") for path in PACKAGE.rglob(f"*.{suffix}")]
    texts = [(path, text) for path in paths for text in shown_texts(path)]
    assert any(CITATION.search(text) for _, text in texts)
    assert [(str(path), fault) for path, text in texts for fault in find_faults(text)] == []


@pytest.mark.parametrize(
    "text",
    [
        "see docs/guides/recover.md",
        "see recover.md",
        "see docs/guides/gone.md in the paxoskv source",
        "see docs/guides/recover.md#gone in the paxoskv source",
        'see "Gone" (docs/guides/recover.md in the paxoskv source)',
        'see "Gone" in docs/guides/recover.md in the paxoskv source',
    ],
)
def test_a_bad_citation_is_found(text: str) -> None:
    assert find_faults(text)


def test_the_source_distribution_includes_the_manual() -> None:
    assert "graft docs" in read_page("MANIFEST.in").splitlines()
