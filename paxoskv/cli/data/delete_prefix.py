"""The work of `paxoskv delete --prefix`: progress on a terminal, and a count however the command ends."""

import asyncio
import json
import sys
from typing import Any, Final, NoReturn

import click

from paxoskv.cli import INTERRUPTED, exit_code
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.streams import ignore_output_errors, say
from paxoskv.client.client import connect
from paxoskv.client.prefix_deletion import PrefixDeletion
from paxoskv.core.errors import PaxosKVError

_PROGRESS_S: Final = 0.25
# How long an interrupt waits for the deletes in flight, so that the count is exact.
_DRAIN_S: Final = 1.0
_CLEAR_LINE: Final = "\r\x1b[K"


def delete_prefix(prefix: bytes, options: dict[str, Any]) -> int:
    """Delete the keys and return their number. After an error or an interrupt, report it and exit."""
    deletion = PrefixDeletion(prefix, all_keys=True, timeout=None)
    try:
        return run_until_sigterm(_run(deletion, options))
    except PaxosKVError as error:
        _fail(options, exit_code(error), error.code, str(error), error.definite, deletion.deleted)
    except KeyboardInterrupt:
        message = f"stopped after deleting {deletion.describe_count()} of the keys; repeat it to delete the rest"
        _fail(options, INTERRUPTED, "interrupted", message, False, deletion.deleted)


async def _run(deletion: PrefixDeletion, options: dict[str, Any]) -> int:
    async with connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        task = asyncio.create_task(deletion.run(kv))
        try:
            while (await asyncio.wait([task], timeout=_PROGRESS_S))[1]:
                _show_progress(f"deleted {deletion.deleted:,} keys")
        except asyncio.CancelledError:
            deletion.is_stopping = True
            await asyncio.wait([task], timeout=_DRAIN_S)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            raise
        finally:
            _show_progress("")
        return task.result()


def _show_progress(text: str) -> None:
    if sys.stderr.isatty():
        with ignore_output_errors():
            click.echo(_CLEAR_LINE + text, err=True, nl=False)


def _fail(options: dict[str, Any], code: int, name: str, message: str, definite: bool, deleted: int) -> NoReturn:
    if options["as_json"]:
        say(json.dumps({"error": name, "definite": definite, "message": message, "deleted": deleted}))
    say(f"{name}: {message}", err=True)
    raise SystemExit(code) from None
