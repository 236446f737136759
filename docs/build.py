"""Builds the manual as a static site: python docs/build.py OUTPUT

The pages are written for the repository, and link to files outside docs/. This script follows their links and copies
what it finds to a temporary directory with the repository's layout. Sphinx then builds that directory with conf.py.
The repository's README is the home page.
"""

import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

from pygments.lexers import find_lexer_class_for_filename
from sphinx.cmd.build import build_main

DOCS = Path(__file__).resolve().parent
REPOSITORY = DOCS.parent
HOME = REPOSITORY / "README.md"
# Larger files are offered for download, because highlighting them is slow.
SHOWN_BYTES_MAX = 100_000
# Code is matched first, so that what looks like a link inside it stays as it is.
CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,})(?s:.*?)^ *(?P=fence)$|`[^`\n]*`|(?<=\]\()(?P<path>[^)#:\s]+)(?=[)#\s])", re.MULTILINE
)


def is_shown_as_source(path: Path) -> bool:
    if path.suffix in (".md", ".svg") or path.stat().st_size > SHOWN_BYTES_MAX:
        return False
    return b"\0" not in path.read_bytes()


def staged_name(path: Path) -> Path:
    """Return the name under which Sphinx gets a file or directory. Pages end in .md."""
    if path == HOME:
        return Path("index.md")
    name = path.relative_to(REPOSITORY)
    return Path(f"{name}.md") if path.is_dir() or is_shown_as_source(path) else name


def markdown_of(path: Path) -> str:
    """Return a page's text, or a page that shows a source file or lists a directory."""
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    heading = f"---\nno-search: true\n---\n# `{path.relative_to(REPOSITORY)}`\n\n"
    if path.is_dir():
        # Subdirectories are not linked, or one link could pull in the whole repository.
        entries = sorted(entry for entry in path.iterdir() if not entry.name.startswith((".", "__")))
        return heading + "".join(
            f"- `{entry.name}/`\n" if entry.is_dir() else f"- [`{entry.name}`]({path.name}/{entry.name})\n"
            for entry in entries
        )
    lexer = find_lexer_class_for_filename(path.name)
    fence = "`" * 10  # Longer than any fence in the file.
    return f"{heading}{fence}{lexer.aliases[0] if lexer else 'text'}\n{path.read_text(encoding='utf-8')}\n{fence}\n"


def stage(path: Path, folder: Path) -> None:
    """Copy `path`, and everything that it links to, into `folder`."""
    copy = folder / staged_name(path)
    if copy.exists():
        return
    copy.parent.mkdir(parents=True, exist_ok=True)
    if copy.suffix != ".md":
        shutil.copyfile(path, copy)
        return

    def follow_link(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (path.parent / match["path"]).resolve()
        if not target.exists() or REPOSITORY not in target.parents:
            return match[0]  # Sphinx reports it.
        stage(target, folder)
        return os.path.relpath(folder / staged_name(target), copy.parent)

    copy.touch()  # Ends cycles of links.
    copy.write_text(CODE_OR_LINK.sub(follow_link, markdown_of(path)), encoding="utf-8")


def build(output: Path) -> int:
    """Build the site, and return Sphinx's exit code. Any warning is a failure."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "paxoskv")
        for page in [HOME, *sorted(DOCS.rglob("*.md"))]:
            stage(page, folder)
        options = ["--quiet", "--fail-on-warning", "--conf-dir", str(DOCS), "--doctree-dir", f"{temporary}/doctrees"]
        return build_main([*options, str(folder), str(output)])


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python docs/build.py OUTPUT")
    sys.exit(build(Path(sys.argv[1])))
