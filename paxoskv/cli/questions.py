"""Asks for consent on a terminal. Questions go to standard error, so that a command's output stays clean."""

import signal
import sys

import click

from paxoskv.cli import Interrupted
from paxoskv.cli.ending import interrupt_on_sigterm, require_main_thread
from paxoskv.cli.streams import say


def can_ask() -> bool:
    """Whether someone can see a question and answer it."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def require_consent(question: str, otherwise: str) -> None:
    """Return if the answer is yes. Any other answer, or a signal, raises Interrupted with the text `otherwise`."""
    require_main_thread()
    # The handler of a running event loop would only cancel a task, and leave the read blocked.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with interrupt_on_sigterm():
            click.echo(f"{question} [y/N] ", err=True, nl=False)
            answer = sys.stdin.buffer.readline()
    except KeyboardInterrupt:
        answer = b""
    finally:
        signal.signal(signal.SIGINT, before)
    if not answer.endswith(b"\n"):
        say("", err=True)
    if answer.strip().lower() not in (b"y", b"yes"):
        raise Interrupted(otherwise)
