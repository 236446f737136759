"""`paxoskv lock`: runs a command while holding a lock."""

import os
from typing import Any, Final

import click

import paxoskv
from paxoskv.cli import Number
from paxoskv.cli.data import DURATION, connection_options
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.process_group import run_in_group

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
    try:
        code = await run_in_group(command, os.environ | {"PAXOSKV_LOCK_TOKEN": str(token)}, grace_s)
    except OSError as error:
        click.echo(f"cannot run {command[0]!r}: {error.strerror}", err=True)
        return _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
    return code if code >= 0 else _SIGNALLED - code
