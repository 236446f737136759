"""For commands that work through many keys: progress on a terminal, and a count however the command ends."""

import asyncio
import json
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, NoReturn, Self

import click

from paxoskv.cli.streams import ignore_output_errors, say

_INTERVAL_S: Final = 0.25
# How long an interrupt waits for the writes in flight, so that the count is exact.
_DRAIN_S: Final = 1.0
_CLEAR_LINE: Final = "\r\x1b[K"


class ProgressLine:
    """A line on a terminal's standard error, which is replaced at intervals and removed at the end."""

    def __init__(self) -> None:
        self._shown_at = time.monotonic()
        self._is_shown = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._is_shown:
            self._write("")

    def show(self, text: str) -> None:
        """Show the text, unless the last one is recent."""
        if time.monotonic() - self._shown_at >= _INTERVAL_S:
            self._shown_at, self._is_shown = time.monotonic(), True
            self._write(text)

    def _write(self, text: str) -> None:
        if sys.stderr.isatty():
            with ignore_output_errors():
                click.echo(_CLEAR_LINE + text, err=True, nl=False)


async def run_with_progress[T](
    work: Coroutine[Any, Any, T], describe: Callable[[], str], stop: Callable[[], None]
) -> T:
    """Run `work`. On cancellation, call `stop` and let it finish its requests in flight."""
    task = asyncio.create_task(work)
    with ProgressLine() as progress:
        try:
            while (await asyncio.wait([task], timeout=_INTERVAL_S))[1]:
                progress.show(describe())
        except asyncio.CancelledError:
            stop()
            await asyncio.wait([task], timeout=_DRAIN_S)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            raise
    return task.result()


def count_keys(count: int) -> str:
    """Return "1 key", "2 keys" and so on."""
    return "1 key" if count == 1 else f"{count:,} keys"


def fail(as_json: bool, code: int, name: str, message: str, definite: bool, **counts: int) -> NoReturn:
    """Report an error together with what was done before it, and exit."""
    if as_json:
        say(json.dumps({"error": name, "definite": definite, "message": message, **counts}))
    say(f"{name}: {message}", err=True)
    raise SystemExit(code) from None
