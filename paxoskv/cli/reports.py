"""Keeps an earlier run's report from passing for that of a run that ended before it could write one."""

import contextlib
import json
import os
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import click

_PAGE_START: Final = re.compile(
    rb'<!doctype html>\s<html lang="en">\s(?:<head>\s)?<meta charset="utf-8">\s'
    rb"(?:<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; img-src data:; base-uri 'none';"
    rb"|<meta [^>]*>\s<title>paxoskv: )"
)
"""How the pages of `check.report`, `tools.film` and `tools.compare` begin."""
_ORDER_FIELDS: Final = frozenset(("number", "client", "kind", "key", "start", "finish", "outcome"))
"""The fields of every line that `check.linearization` writes. A recorded history has no `number`."""
_PAGE_START_BYTES: Final = 1024
_LINE_BYTES_MAX: Final = 64 << 20
"""Limits the memory for a file without line breaks."""


def clear_reports(outputs: Mapping[str, Path | None], inputs: Iterable[str | Path] = ()) -> None:
    """Empty each output file that holds an earlier report. Call this before anything that can fail or take long.

    `outputs` maps options to their files. An output that is one of `inputs`, where "-" is standard input, is a usage
    error. Any other kind of file is left as it is: its name may be a slip, and this run may have nothing to put there.
    """
    existing = {option: path for option, path in outputs.items() if path is not None and os.path.isfile(path)}
    for source in inputs:
        for option, path in existing.items():
            if _is_same_file(path, source):
                raise click.UsageError(f"{option} {path} is also the input file; give another one")
    for option, path in existing.items():
        if _is_order(path) if option == "--linearization" else _is_page(path):
            try:
                os.truncate(path, 0)
            except OSError as error:
                raise click.UsageError(f"{option}: {path} cannot be written: {error.strerror}") from None


def _is_same_file(path: Path, source: str | Path) -> bool:
    with contextlib.suppress(OSError, ValueError):
        return os.path.samestat(path.stat(), os.fstat(sys.stdin.fileno()) if source == "-" else os.stat(source))
    return False


def _is_page(path: Path) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return _PAGE_START.match(file.read(_PAGE_START_BYTES)) is not None
    return False


def _is_order(path: Path) -> bool:
    with contextlib.suppress(OSError, ValueError, RecursionError), path.open("rb") as file:
        fields = json.loads(file.readline(_LINE_BYTES_MAX))
        return isinstance(fields, dict) and {name.removesuffix("_base64") for name in fields} >= _ORDER_FIELDS
    return False
