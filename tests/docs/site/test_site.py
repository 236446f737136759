"""The built site works from the file system without a network, and its build is strict."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest
from harness.browser import page_or_skip
from harness.manual import REPOSITORY, read_page

SITE = Path(os.environ["PAXOSKV_SITE"]).resolve()
# Resolves to the link and the excerpt of each result, once all have been shown.
SEARCH_RESULTS = """new Promise(function poll(resolve) {
    const items = [...document.querySelectorAll("ul.search li")];
    const finished = document.querySelector(".search-summary")?.textContent;
    if (!finished || !items.every((item) => item.querySelector(".context"))) return setTimeout(poll, 20, resolve);
    resolve(items.map((item) => [item.querySelector("a").href, item.querySelector(".context").textContent]));
})"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with page_or_skip(tmp_path_factory.mktemp("profile")) as page:
        yield page


def test_the_home_page_is_the_readme_with_the_contents_in_its_sidebar(page):
    page.open(SITE / "index.html")
    headings = page.run("[...document.querySelectorAll('article :is(h1, h2)')].map((h) => h.firstChild.textContent)")
    assert headings == re.findall(r"^##? (.+)$", read_page("README.md"), re.M)
    sidebar = page.run("[...document.querySelectorAll('.sidebar-tree a')].map((link) => link.textContent)")
    listed = re.findall(r"^- \[(.+?)\]", read_page("docs/README.md"), re.M)
    assert sidebar == ["Contents", *listed]


def test_a_search_finds_a_page_and_shows_an_excerpt_without_a_network(page):
    page.open(SITE / "search.html")
    page.run("Search.performSearch('Redlock')")
    results = page.run(SEARCH_RESULTS)
    guide = (SITE / "docs/guides/use-a-redis-client.html").as_uri()
    assert any(link.startswith(guide) and "Redlock" in excerpt for link, excerpt in results), results
    assert [url for url in page.fetched if not url.startswith(("file:", "data:"))] == []
    assert page.complaints == []


def test_every_page_refers_only_to_files_of_the_site():
    """Sphinx does not check the links and images in raw HTML."""
    for file in SITE.rglob("*.html"):
        for tag, url in set(
            re.findall(r'<(\w+)[^<>]* (?:href|src|srcset)="([^"#?]+)', file.read_text(encoding="utf-8"))
        ):
            is_outside_link = tag == "a" and re.match(r"\w+:", url)
            assert is_outside_link or (file.parent / unquote(url)).is_file(), (file, url)


def test_a_linked_source_file_is_a_page(page):
    page.open(SITE / "paxoskv/paxos/reference.py.html")
    shown = page.run("document.querySelector('article pre').textContent")
    assert shown.strip() == (REPOSITORY / "paxoskv/paxos/reference.py").read_text(encoding="utf-8").strip()


def test_the_build_reports_broken_links_and_unlisted_pages(tmp_path):
    shutil.copytree(REPOSITORY / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("*.md", "*.png"))
    shutil.copy(REPOSITORY / "pyproject.toml", tmp_path)
    (tmp_path / "README.md").write_text("# Home\n")
    pages = {
        "README.md": "# Contents\n\n## Group\n\n- [API](api.md): [works](api.md#clientget), [broken](api.md#lost)\n",
        "api.md": "# API\n\n## `Client.get`\n\n[works](#clientget), [works](README.md#group), [broken](gone.py)\n",
        "forgotten.md": "# Forgotten\n",
    }
    for name, text in pages.items():
        (tmp_path / "docs" / name).write_text(text)
    done = subprocess.run([sys.executable, "docs/build.py", "site"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert len(re.findall("WARNING", done.stderr)) == 3, done.stderr
    assert all(fault in done.stderr for fault in ("'lost'", "'gone.py'", "forgotten.md"))
    assert 'id="clientget"' in (tmp_path / "site/docs/api.html").read_text(encoding="utf-8")
