"""The command that runs one transaction, given as JSON."""

import asyncio
import json
import os
import sys
from typing import Any, BinaryIO, Final

import click

from paxoskv.cli.data.keys import connection_options, escaped
from paxoskv.cli.params import InputFile
from paxoskv.cli.streams import printing_result
from paxoskv.client.client import connect
from paxoskv.client.transactions.execution import execute
from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.limits import VALUE_BYTES_CEILING
from paxoskv.core.results import Result
from paxoskv.core.transaction import Action
from paxoskv.wire.transaction_json import describe_results, op_of, read_actions

_INPUT_BYTES_MAX: Final = 4 * VALUE_BYTES_CEILING
_PATH_BYTES_MAX: Final = 256


@click.command(short_help="Run a transaction over several keys.")
@click.argument("text", metavar="[JSON]", required=False)
@click.option("--file", type=InputFile(), metavar="FILE", help="Read the transaction from this file.")
@connection_options
def txn(text: str | None, file: BinaryIO | None, **options: Any) -> None:
    """Apply a JSON list of actions, all or none. It is read from standard input if JSON is - or is left out.

    Instead of a list, you may give one action per line, but then input that ends early cannot be noticed. Each action
    is an object with "op", "key" and these fields:

    \b
        check    one of version, value (null: absent) and exists
        get
        put      value [ttl] [keep_ttl] [if_version]
        delete   [if_version]
        cas      expected (null: absent) value [ttl] [keep_ttl]
        incr     [by] [ttl]
        append   suffix
        swap     value [ttl] [keep_ttl]
        expire   ttl [if_version]
        persist  [if_version]

    A ttl is seconds, or text such as "30m". For binary data, use key_base64, value_base64, expected_base64 or
    suffix_base64. A number as a value is stored as it is written, and a version may be in quotes. Checks see the state
    before the transaction, and other actions see the effects of earlier ones.

    Prints a line for each action: its op, key, version and any value, separated by tabs and escaped as by scan. If a
    condition fails, nothing changes and the exit code is 1. Reading or deleting an absent key is not a failure.

    \b
    Examples:
        paxoskv txn '[{"op": "incr", "key": "ada", "by": -5},
                      {"op": "incr", "key": "bob", "by": 5}]'
        paxoskv txn --file rename.json --json
        jq -c .actions plan.json | paxoskv txn
    """
    actions = _parse(_read(text, file))
    results = asyncio.run(_commit(actions, options))
    with printing_result():
        if options["as_json"]:
            click.echo(json.dumps(describe_results(actions, results)))
        else:
            for line in map(_line_of, actions, results, strict=False):
                click.echo(line)


async def _commit(actions: list[Action], options: dict[str, Any]) -> list[Result]:
    async with connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        return await execute(kv, actions, {}, kv._timeout)


def _read(text: str | None, file: BinaryIO | None) -> bytes:
    if text is not None and file is not None:
        raise click.UsageError("give the transaction as an argument or with --file, not both")
    if text is not None and text != "-":
        return os.fsencode(text)
    if text is None and file is None and sys.stdin.isatty():
        raise click.UsageError("give the transaction as an argument, with --file, or on standard input")
    data = (file or sys.stdin.buffer).read(_INPUT_BYTES_MAX + 1)
    if len(data) > _INPUT_BYTES_MAX:
        raise OutOfLimits(f"the transaction's JSON has more than {_INPUT_BYTES_MAX} bytes; split it into smaller ones")
    return data


def _parse(data: bytes) -> list[Action]:
    """Decode and validate a transaction, so that bad input needs no connection."""
    if not data.strip():
        raise click.UsageError(
            "the transaction is empty; give its JSON as an argument, with --file or on standard input"
        )
    try:
        return read_actions(data)
    except OutOfLimits:
        raise
    except BadRequest as error:
        is_name = len(data) < _PATH_BYTES_MAX and b"\0" not in data
        is_file = is_name and os.path.isfile(os.path.expanduser(data.removeprefix(b"@")))
        raise click.UsageError(f"{error}{'; to read a file, use --file' if is_file else ''}") from None


def _line_of(action: Action, result: Result) -> str:
    columns = [op_of(action), escaped(action.key), str(result.version)]
    if type(result.value) is bytes:
        columns.append(escaped(result.value))
    elif type(result.value) is int:
        columns.append(str(result.value))
    return "\t".join(columns)
