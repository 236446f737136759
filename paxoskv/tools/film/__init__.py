"""Renders traces as an animation (a film) in one self-contained HTML file.

The file is page.html with this package's style sheet and scripts inlined, plus the compressed data of one or two traces
(`paxoskv.tools.film.reel`). Its content security policy blocks network requests and all other scripts, so keys and
values cannot execute as code.
"""

import base64
import html
import json
import os
import zlib
from collections.abc import Sequence
from typing import Final

from paxoskv.check.report import document
from paxoskv.tools.film.reel import Cut, Reel, make_reel

__all__ = ["Cut", "Reel", "make_reel", "write_html"]

REELS_MAX: Final = 2

_SCRIPTS: Final = (
    "text.js",
    "reel.js",
    "card_state.js",
    "claims.js",
    "captions.js",
    "clock.js",
    "colours.js",
    "stage.js",
    "paint.js",
    "cards.js",
    "callers.js",
    "flights.js",
    "scrubber.js",
    "page.js",
    "hands.js",
    "start.js",
)


def write_html(path: str | os.PathLike[str], reels: Sequence[Reel]) -> None:
    """Write an animation of one trace, or of two on a shared clock, to `path`. Raises OSError."""
    assert 0 < len(reels) <= REELS_MAX
    data = json.dumps([reel.to_json() for reel in reels], separators=(",", ":"), ensure_ascii=False)
    fills = document.parts(__name__, "page.css", _SCRIPTS) | {
        "title": html.escape(title(reels)),
        "data": base64.b64encode(zlib.compress(data.encode("utf-8", "replace"), 6)).decode("ascii"),
    }
    page = document.filled(document.resource(__name__, "page.html"), fills)
    with open(path, "w", encoding="utf-8", newline="\n") as target:
        target.write(page)


def title(reels: Sequence[Reel]) -> str:
    """Return the page title."""
    names = [reel.begin.get("title") or f"A cluster in {reel.begin['mode']} mode" for reel in reels]
    return " and ".join(dict.fromkeys(names)).encode("utf-8", "replace").decode("utf-8")
