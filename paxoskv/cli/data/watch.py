"""`paxoskv watch`: prints a key's or prefix's state and then its changes, or runs a command for each."""

import base64
import contextlib
import json
import os
import signal
import tempfile
import threading
from collections.abc import Iterator
from typing import IO, Any, Final, Protocol

import click

import paxoskv
from paxoskv import sync
from paxoskv.cli import INTERRUPTED
from paxoskv.cli.data.keys import connection_options, escaped
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.job.job import CannotRun, Job, handle_signals
from paxoskv.cli.job.keeper import EXIT_S, USER_SIGNALS
from paxoskv.cli.streams import say, warn
from paxoskv.core.text import value_fields
from paxoskv.wire.security.memory_file import open_memory_file

_CHECK_S: Final = 0.25
# A state is reported once this many checks in a row have found it, so that a change of node passes in silence.
_CHECKS: Final = 4
_HEALTHY: Final = ""


class _WatchCommand(click.Command):
    """Takes a command only after a -- that follows the key, so that a second key is not run as a program."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        count_after_dashes = len(args) - args.index("--") - 1 if "--" in args else 0
        rest = super().parse_args(ctx, args)
        command: list[str] = list(ctx.params.get("command") or ())
        if len(command) < count_after_dashes and command[:1] == ["--"]:  # The first -- came before the key.
            ctx.params["command"] = tuple(command[1:])
        elif command and len(command) != count_after_dashes and not ctx.resilient_parsing:
            raise click.UsageError(
                f"Got an extra argument, {command[0]!r}. Give one key, and then -- before a command.", ctx
            )
        return rest


@click.command(cls=_WatchCommand, short_help="Print a key's changes, or run a command on each.")
@click.argument("key")
@click.argument("command", nargs=-1, metavar="[-- COMMAND...]")
@click.option("--prefix", is_flag=True, help="Watch all keys that begin with KEY.")
@click.option(
    "--skip-renewals/--no-skip-renewals",
    default=None,
    help="Skip changes that only renew a TTL.  [default: skip them if there is a COMMAND]",
)
@connection_options
def watch(key: str, command: tuple[str, ...], prefix: bool, skip_renewals: bool | None, **options: Any) -> None:
    """Print the current state of KEY, then each change, until interrupted.

    A line has the key and its value, separated by a tab, or only the key if it is absent. Intermediate values may be
    skipped, but the last one is always printed. The watch continues through node failures, and reports outages on
    standard error.

    With a COMMAND, run that instead of printing a line, one run at a time. A run that fails is reported and not
    repeated. The command gets the value on standard input, and these variables:

    \b
        PAXOSKV_WATCH_KEY         the key, with any NUL byte as \\x00
        PAXOSKV_WATCH_KEY_BASE64  the exact key, in base64
        PAXOSKV_WATCH_VERSION     its version, or 0 if it is absent
        PAXOSKV_WATCH_PRESENT     1, or 0 if it is absent

    \b
    Examples:
        paxoskv watch config/db
        paxoskv watch services/ --prefix --json
        paxoskv watch config/nginx -- ./install-and-reload.sh
    """
    watched: dict[str, Any] = {
        "prefix" if prefix else "key": os.fsencode(key),
        "skip_renewals": bool(command) if skip_renewals is None else skip_renewals,
    }
    try:
        if command:
            run_until_sigterm(_run_on_events(command, watched, options))
        else:
            _print_events(watched, options)
    except KeyboardInterrupt:
        raise SystemExit(INTERRUPTED) from None
    except CannotRun as error:
        raise SystemExit(error.report()) from None


def _print_events(watched: dict[str, Any], options: dict[str, Any]) -> None:
    with (
        sync.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv,
        kv.watch(**watched) as events,
        _reporting_health(events),
    ):
        for event in events:
            if options["as_json"]:
                fields = value_fields(event.key, "key") | value_fields(event.value)
                click.echo(json.dumps(fields | {"version": event.version}))
            else:
                click.echo("\t".join([escaped(part) for part in (event.key, event.value) if part is not None]))


async def _run_on_events(command: tuple[str, ...], watched: dict[str, Any], options: dict[str, Any]) -> None:
    """Take the next event only after a run has ended, so that it has the latest value."""
    job: Job | None = None
    handle_signals(USER_SIGNALS, lambda number: job.forward(number) if job else None)
    async with (
        paxoskv.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv,
        kv.watch(**watched) as events,
    ):
        with _reporting_health(events):
            async for event in events:
                is_first = job is None
                try:
                    with _file_of(event.value or b"") as value:
                        async with (job := Job(command, value, shares_ctrl_c=True)):
                            status = await job.run(_variables_of(event), EXIT_S)
                    failure = _describe(command[0], status) if status else ""
                except CannotRun as error:
                    if is_first:  # Probably a mistake. Later, the program may just be in the middle of an update.
                        raise
                    failure = str(error)
                if failure:
                    state = "absent" if event.value is None else f"version {event.version}"
                    warn(f"the run for '{escaped(event.key)}' ({state}) failed: {failure}")


def _variables_of(event: paxoskv.Event) -> dict[str, str]:
    return {
        "PAXOSKV_WATCH_KEY": os.fsdecode(event.key.replace(b"\0", rb"\x00")),
        "PAXOSKV_WATCH_KEY_BASE64": base64.b64encode(event.key).decode(),
        "PAXOSKV_WATCH_VERSION": str(event.version),
        "PAXOSKV_WATCH_PRESENT": "0" if event.value is None else "1",
    }


@contextlib.contextmanager
def _file_of(value: bytes) -> Iterator[IO[bytes]]:
    """Put the value in a nameless file. Unlike a pipe, that is complete whenever and whether the command reads it."""
    with open_memory_file() or tempfile.TemporaryFile() as file:
        file.write(value)
        file.seek(0)
        yield file


def _describe(program: str, status: int) -> str:
    if status > 0:
        return f"{program!r} exited with code {status}"
    return f"{program!r} was ended by signal {-status} ({signal.strsignal(-status)})"


class _Watch(Protocol):
    """The watch of either client."""

    @property
    def is_connected(self) -> bool: ...

    @property
    def error(self) -> BaseException | None: ...


@contextlib.contextmanager
def _reporting_health(watch: _Watch) -> Iterator[None]:
    """Report when the watch loses or regains the cluster. A thread checks, since the caller may be busy for long."""
    is_done = threading.Event()
    thread = threading.Thread(target=_report_changes, args=(watch, is_done), daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join(_CHECK_S)  # It may be blocked on standard error.


def _report_changes(watch: _Watch, is_done: threading.Event) -> None:
    reported, previous, count = _HEALTHY, _HEALTHY, 0
    while not is_done.wait(_CHECK_S):
        error = watch.error
        if not watch.is_connected:
            state = "the watch has no connection to a quorum, and keeps trying"
        else:
            state = _HEALTHY if error is None else "the watch cannot read some of its keys, and keeps trying"
        count, previous = count + 1 if state == previous else 1, state
        if state != reported and count >= _CHECKS:
            if state == _HEALTHY:
                say("the watch is connected, and can read all its keys", err=True)
            else:
                warn(state if error is None else f"{state}: {error}")
            reported = state
