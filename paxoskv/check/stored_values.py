"""Recovers the EDN text of the values that `formats.jepsen.key_value` stored as bytes. See `History.notation`."""

import re
from typing import Final

PLAIN_STRING: Final = re.compile(r"(?!(?:nil|true|false)\Z)[A-Za-z_][\w ./@-]*+\Z")
"""A string that is stored without its quotes."""
NIL: Final = b"nil"
"""Nil in a history where it is an ordinary value, and not an absent key."""
NOT_A_STRING: Final = "#edn "
"""Marks other values in a history of appended strings, so that 1 differs from "1"."""


def to_edn(value: bytes, notation: str) -> str:
    """The EDN text that is read as `value` in a history with this notation."""
    text = value.decode(errors="backslashreplace")
    if notation == "edn-list" and (not text or text.endswith(" ")):
        return f"[{text[:-1]}]"
    if notation == "edn-string" and text.startswith(NOT_A_STRING):
        return text.removeprefix(NOT_A_STRING)
    return f'"{escape(text)}"' if notation == "edn-string" or PLAIN_STRING.match(text) else text


def escape(text: str) -> str:
    """`text` as it is written between double quotes, in EDN and in JSON."""
    return text.replace("\\", "\\\\").replace('"', '\\"')
