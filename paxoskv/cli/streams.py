"""Handling of standard streams that are closed, full or no longer read."""

import contextlib
import io
import os
import select
import sys
from collections.abc import Iterator
from typing import BinaryIO, Final, TextIO

import click

# Conventional exit codes: EX_IOERR and 128 + SIGPIPE.
IO_ERROR: Final = 74
BROKEN_PIPE: Final = 141


def repair_standard_streams() -> None:
    """Fill any of file descriptors 0 to 2 that a supervisor has closed, and make writes complete.

    Otherwise a socket would get that number, and libuv aborts when it closes one. The placeholders for standard input
    and output are opened in the wrong direction, so using them still fails.
    """
    for number, flags in ((0, os.O_WRONLY), (1, os.O_RDONLY), (2, os.O_WRONLY)):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, flags)  # open() returns the lowest free descriptor, which is `number`.
    if sys.stdin is None:
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stdout, sys.stderr = _with_whole_writes(sys.stdout), _with_whole_writes(sys.stderr)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Values may contain characters that the terminal's encoding lacks.
        sys.stdout.reconfigure(errors="backslashreplace")


def _with_whole_writes(stream: TextIO) -> TextIO:
    """Replace an unbuffered stream, as PYTHONUNBUFFERED makes them, by one that is flushed after each line.

    A signal ends a write to a full pipe early. Only a buffered stream then writes the rest; an unbuffered one drops it.
    """
    if not isinstance(getattr(stream, "buffer", None), io.FileIO):
        return stream
    return open(stream.fileno(), "w", buffering=1, encoding=stream.encoding, errors=stream.errors, closefd=False)


def _mute(stream: TextIO) -> None:
    """Redirect a broken stream to the null device, since Python flushes it again at exit."""
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def discard_blocked_output() -> None:
    """Discard standard output if writing to it would block. For use in signal handlers."""
    with contextlib.suppress(OSError, ValueError):
        if not select.select([], [sys.stdout], [], 0)[1]:
            _mute(sys.stdout)


@contextlib.contextmanager
def ignore_output_errors() -> Iterator[None]:
    """Ignore output errors, so that they do not replace the exit code."""
    try:
        yield
    except OSError:
        _mute(sys.stdout)
        _mute(sys.stderr)


@contextlib.contextmanager
def output_errors() -> Iterator[None]:
    """Convert I/O errors to conventional exit codes."""
    try:
        yield
    except BrokenPipeError:
        # The reader closed the pipe, as `head` does.
        _mute(sys.stdout)
        raise SystemExit(BROKEN_PIPE) from None
    except OSError as error:
        # Typically standard output on a full disk. The operation itself may have succeeded.
        _mute(sys.stdout)
        what = f"{error.strerror or error}" + (f": {error.filename}" if error.filename else "")
        with ignore_output_errors():
            click.echo(f"failed: something could not be read or written: {what}", err=True)
        raise SystemExit(IO_ERROR) from None


@contextlib.contextmanager
def printing_result() -> Iterator[None]:
    """If printing a result fails, report that the operation itself succeeded."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        _mute(sys.stdout)
        say(f"the operation completed, but its result could not be printed: {error.strerror or error}", err=True)
        raise SystemExit(IO_ERROR) from None


def write_bytes(stream: BinaryIO, data: bytes) -> None:
    """Write and flush."""
    stream.write(data)
    stream.flush()


def say(text: str, *, err: bool = False) -> None:
    """Print a line, ignoring output errors."""
    try:
        click.echo(text, err=err)
    except OSError:
        _mute(sys.stderr if err else sys.stdout)


def warn(text: str) -> None:
    """Print a warning on standard error."""
    # A node's standard error may be a `JournalStream`, which records other output as errors.
    if write_record := getattr(sys.stderr, "write_record", None):
        with ignore_output_errors():
            write_record("warning", f"warning: {text}")
    else:
        say(f"warning: {text}", err=True)
