"""Sphinx settings for the manual. `make docs` applies them through build.py."""

import json
import posixpath
import re
import tomllib
from pathlib import Path
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx

project = "paxoskv"
release = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"][
    "version"
]

extensions = ["myst_parser"]
source_suffix = {".md": "markdown"}
myst_heading_anchors = 6
# Smart quotes would turn the two hyphens of a flag into a dash.
smartquotes = False
highlight_language = "text"

html_theme = "furo"
html_title = f"paxoskv {release}"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_copyright = False
html_use_index = False

CONTENTS = "docs/README"

# The content of each searchable page, by file name.
_page_bodies: dict[str, str] = {}


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Turn each list of the contents page into a group in the sidebar. Sphinx warns about a page that is in none."""
    if name != "index":
        return
    source[0] += f"\n```{{toctree}}\n:hidden:\n\n{CONTENTS}\n```\n"
    contents = (app.srcdir / f"{CONTENTS}.md").read_text(encoding="utf-8")
    for section in contents.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        pages = [(title, posixpath.normpath(f"docs/{link}")) for title, link in links]
        entries = "".join(f"{title} <{'self' if page == name else page}>\n" for title, page in pages)
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n"


def allow_unlisted_files(app: Sphinx, doctree: nodes.document) -> None:
    """Source files, and pages outside docs/, are in the site because a page links to them, and are not listed."""
    if not app.env.docname.startswith("docs/") or "no-search" in app.env.metadata[app.env.docname]:
        app.env.metadata[app.env.docname]["orphan"] = True


def collect_page_body(app: Sphinx, name: str, template: str, context: dict[str, Any], doctree: object) -> None:
    if name == "search":
        app.add_js_file("page-bodies.js")
        app.add_js_file("offline-search.js")
    elif "no-search" not in app.env.metadata[name]:
        _page_bodies[f"{name}.html"] = context["body"]


def write_page_bodies(app: Sphinx, error: Exception | None) -> None:
    """Write the text from which offline-search.js serves the excerpts in search results."""
    if error is None:
        script = f"const PAGE_BODIES = {json.dumps(_page_bodies)};\n"
        (app.outdir / "_static/page-bodies.js").write_text(script, encoding="utf-8")


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", allow_unlisted_files)
    app.connect("html-page-context", collect_page_body)
    app.connect("build-finished", write_page_bodies)
