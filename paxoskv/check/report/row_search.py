"""Marks the table rows that the search box of a model's or a transaction report can find. See row_search.js."""

from collections.abc import Iterable
from html import escape
from typing import Final

from paxoskv.check.sentences import printable

SCRIPTS: Final = ("query.js", "row_search.js")


def attributes(*, kind: str, client: int | str, lines: Iterable[int], call: str, facts: Iterable[str]) -> str:
    """The attributes of an operation's row. `call` holds its values, and is pinned together with `facts`."""
    fields = {
        "kind": kind,
        "client": str(client),
        "lines": " ".join(map(str, lines)),
        "call": call,
        "facts": " · ".join(filter(None, facts)),
    }
    return " ".join(f'data-{field}="{escape(printable(text))}"' for field, text in fields.items())
