"""`paxoskv lock`: runs a command while holding a lock."""

import asyncio
import contextlib
import os
import signal
import sys
from typing import Any, Final

import click

import paxoskv
from paxoskv.cli import Number
from paxoskv.cli.data import DURATION, connection_options
from paxoskv.cli.ending import run_until_sigterm

# A holder gives up a tenth of the TTL before the key expires. The command gets half of that to exit.
_GRACE_SHARE: Final = 0.05
# Exit codes as in a shell.
_NOT_EXECUTABLE: Final = 126
_NOT_FOUND: Final = 127
_SIGNALLED: Final = 128


@click.command(short_help="Run a command while holding a lock.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True)
@click.option(
    "--ttl",
    type=DURATION,
    default="10s",
    show_default=True,
    metavar="TIME",
    help="How long a dead holder keeps the lock.",
)
@click.option(
    "--wait",
    type=Number(min=0),
    metavar="SECONDS",
    help="Give up if the lock stays taken this long.  [default: no limit]",
)
@connection_options
def lock(name: str, command: tuple[str, ...], ttl: float, wait: float | None, **options: Any) -> None:
    """Wait for the lock NAME, run COMMAND, release the lock, and exit with the command's code.

    The command finds its fencing token in PAXOSKV_LOCK_TOKEN. If the lock is lost, it gets SIGTERM, and SIGKILL a
    twentieth of the TTL later, and the exit code is 4. If --wait ends first, nothing runs and the code is 3.

    \b
    Examples:
        paxoskv lock locks/migrate -- ./manage.py migrate
        paxoskv lock locks/report --wait 0 -- ./report.sh
    """

    async def main() -> int:
        async with (
            paxoskv.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv,
            kv.lock(os.fsencode(name), ttl, timeout=wait) as held,
        ):
            return await _run(command, held.token, _GRACE_SHARE * ttl)

    raise SystemExit(run_until_sigterm(main()))


async def _run(command: tuple[str, ...], token: int, grace_s: float) -> int:
    """Run the command to its end, passing signals on. If cancelled, stop it."""
    # A process group of its own lets us stop the command's children too, but could not read from the terminal.
    has_group = not sys.stdin.isatty()
    try:
        process = await asyncio.create_subprocess_exec(
            *command, env=os.environ | {"PAXOSKV_LOCK_TOKEN": str(token)}, process_group=0 if has_group else None
        )
    except OSError as error:
        click.echo(f"cannot run {command[0]!r}: {error.strerror}", err=True)
        return _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE

    def send(number: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if has_group:
                os.killpg(process.pid, number)
            elif number != signal.SIGINT:  # The terminal has sent it to the command already.
                process.send_signal(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, send, number)
    try:
        code = await process.wait()
    except asyncio.CancelledError:
        send(signal.SIGTERM)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), grace_s)
        send(signal.SIGKILL)
        await process.wait()
        raise
    return code if code >= 0 else _SIGNALLED - code
