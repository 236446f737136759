"""A browser for the tests of the animation's page."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from harness.browser import Page, page_or_skip

from paxoskv.tools.film import Reel, write_html

READY = """new Promise((done) => {
  const wait = () => (film.ready && film.painted > 0 && !film.scheduled ? done() : setTimeout(wait, 5));
  wait();
})"""


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with page_or_skip(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def show(page: Page, tmp_path: Path) -> Iterator[Callable[..., None]]:
    """Open an animation, and check afterwards that the browser reported no errors."""
    path = tmp_path / "film.html"

    def open_film(*reels: Reel) -> None:
        write_html(path, reels)
        page.open(path)
        page.run(READY)

    page.complaints.clear()
    page.fetched.clear()
    yield open_film
    assert page.complaints == []
    assert {url for url in page.fetched if not url.startswith("data:")} == {path.absolute().as_uri()}
