"""What the checks of a run's histories share."""

import html
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from paxoskv import check
from paxoskv.check.formats import jsonl

_PROGRESS_S: Final = 5.0


def write_history(path: Path, history: check.History | check.TransactionHistory) -> None:
    """Write a history atomically: a truncated one may lack writes that its reads observed."""
    unfinished = path.with_name(f"{path.name}.part")
    with unfinished.open("w", encoding="utf-8") as file:
        jsonl.write(history, file)
    unfinished.replace(path)


def add_notice(page: Path, title: str, sentences: Collection[str]) -> None:
    """Add a list to the header of an HTML report, unless it is empty."""
    if not sentences:
        return
    items = "".join(f"<li>{html.escape(sentence)}</li>" for sentence in sentences)
    notice = f'<div role="alert"><b>{title}:</b><ul>{items}</ul></div></header>'
    page.write_bytes(page.read_bytes().replace(b"</header>", notice.encode(errors="replace"), 1))


def worst(verdicts: Collection[check.Verdict]) -> check.Verdict:
    """Illegal outranks unknown, which outranks ok."""
    return next((each for each in (check.Verdict.ILLEGAL, check.Verdict.UNKNOWN) if each in verdicts), check.Verdict.OK)


class Heartbeat:
    """A `tick` function for the checker that reports progress every few seconds."""

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._reported_at = time.monotonic()

    def __call__(self, _steps: int) -> None:
        """Report if it is time."""
        if time.monotonic() - self._reported_at > _PROGRESS_S:
            self._reported_at = time.monotonic()
            self._report()
