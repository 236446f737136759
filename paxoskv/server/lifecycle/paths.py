"""Expansion of `~` and `$VARIABLE` in paths that no shell has processed."""

import os
import re
from pathlib import Path
from typing import NamedTuple

_REFERENCE = re.compile(r"^~[^/]*|\$([A-Za-z_]\w*)|\$\{([^}]*)\}")


class ExpandedPath(NamedTuple):
    """The path to use, and a warning for the user if expansion was skipped."""

    path: Path
    warning: str = ""


def expand_path(text: str, base: Path = Path()) -> ExpandedPath:
    """Strip surrounding whitespace and expand `~`, `$NAME` and `${NAME}`. A relative result starts at `base`.

    A node must never abandon its data for an empty directory. So a path that exists under its literal name is kept,
    unless it is an empty directory, such as one left behind when the data was moved.
    Raises ValueError for an empty path, an unknown user, or a variable that is unset or empty.
    """
    if "\0" in text:
        raise ValueError("a path cannot contain a NUL character")
    stripped, literal = text.strip(), base / text
    if (stripped != text or _REFERENCE.search(text)) and _is_in_use(literal):
        name = str(literal.absolute())
        return ExpandedPath(literal, f"using {name!r} without expanding it, because it exists under that literal name")
    if not stripped:
        raise ValueError("a path cannot be empty")
    return ExpandedPath(base / _REFERENCE.sub(lambda reference: _substitute(reference, base), stripped))


def _is_in_use(path: Path) -> bool:
    """Whether the path exists and is anything but a tree of empty directories."""
    try:
        return path.is_symlink() or any(_is_in_use(child) for child in path.iterdir() if child.name != "lost+found")
    except OSError:
        return os.path.lexists(path)


def _substitute(reference: re.Match[str], base: Path) -> str:
    written = reference[0]
    is_home = written.startswith("~")
    value = os.path.expanduser(written) if is_home else os.environ.get(reference[1] or reference[2])
    if value and value != written:
        return value
    parent_end = reference.string.find("/", reference.end())
    if parent_end > 0 and _is_in_use(base / reference.string[:parent_end]):
        return written  # Part of the name of an existing parent directory.
    if is_home:
        raise ValueError(f"the home directory {written} is unknown")
    raise ValueError(f"the environment variable {written} is unset or empty")
