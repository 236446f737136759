"""The progress bar of `paxoskv check`."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Protocol

from paxoskv.cli import make_console


class ShowProgress(Protocol):
    def __call__(self, text: str, completed: int, total: int | None) -> None: ...


@contextlib.contextmanager
def progress_bar(enabled: bool) -> Iterator[ShowProgress]:
    """Show a transient bar on standard error, if that is a terminal."""
    if not enabled or not sys.stderr.isatty():
        yield lambda text, completed, total: None
        return
    from rich.progress import BarColumn, Progress, TimeElapsedColumn

    columns = ("{task.description}", BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=make_console(stderr=True), transient=True) as bar:
        task = bar.add_task("reading", total=None)

        def show(text: str, completed: int, total: int | None) -> None:
            # One step is held back, because rich stops the clock of a task that has once been complete.
            bar.update(task, description=text, completed=completed, total=None if total is None else total + 1)

        yield show
