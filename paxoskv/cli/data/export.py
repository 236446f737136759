"""`paxoskv export`: writes the keys with a prefix as JSON Lines."""

import json
import os
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click

from paxoskv.backup.file import draft_of, is_backup
from paxoskv.backup.pages import read_page
from paxoskv.cli import ABSENT_OR_CONFLICT, check_writable
from paxoskv.cli.data.keys import connection_options, describe_no_keys
from paxoskv.cli.data.progress import ProgressLine, count_keys
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.params import FilePath
from paxoskv.cli.streams import ignore_output_errors, printing_result, say, write_bytes
from paxoskv.client.bulk import run_each
from paxoskv.client.client import Client, connect
from paxoskv.client.window import until_admitted
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.operations import GET
from paxoskv.core.text import value_fields
from paxoskv.wire.backup import Entry

Record = tuple[bytes, bytes, int | None]
"""A key, its value, and the milliseconds that it has left."""


def _output_file(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    if path is None or str(path) == "-":
        return None
    if path.exists() and not path.is_file():
        raise click.BadParameter(f"{path} is not a regular file; leave out --out and redirect standard output")
    return check_writable(context, parameter, path)


@click.command(short_help="Write the keys with a prefix as JSON Lines.")
@click.argument("prefix", default="")
@click.option(
    "-o",
    "--out",
    type=FilePath(dir_okay=False),
    callback=_output_file,
    help="File to create. It appears only once it is complete.  [default: standard output]",
)
@click.option("--overwrite", is_flag=True, help="Replace the file if it exists, unless it is a backup.")
@click.option("--strip-prefix", is_flag=True, help="Write the keys without PREFIX.")
@connection_options
def export(prefix: str, out: Path | None, overwrite: bool, strip_prefix: bool, **options: Any) -> None:
    """Write all keys, or those that start with PREFIX, for `paxoskv import`. Exits with 1 if there are none.

    Each line is a JSON object with key, value and, if the key expires, ttl: the seconds that it had left when it was
    read. Binary data is in key_base64 or value_base64. You need the read right for the whole prefix.

    An export is not a snapshot, and may hold part of a transaction. If it fails, it writes no file, and leaves the
    last line on standard output unfinished so that an import refuses it.

    \b
    Examples:
        paxoskv export config/ --out config.jsonl
        paxoskv export config/ | gzip > config.jsonl.gz
        paxoskv export a/ --strip-prefix | paxoskv import --add-prefix b/
    """

    def write_to(stream: BinaryIO) -> int:
        shows_progress = out is not None or not sys.stdout.isatty()
        return run_until_sigterm(_export(os.fsencode(prefix), strip_prefix, stream, shows_progress, options))

    def check_unused(path: Path) -> None:
        if is_backup(path):
            raise click.UsageError(
                f"{click.format_filename(path)} is a backup, which has more than an export; give another --out"
            )
        if not overwrite and path.exists():
            raise click.UsageError(f"{click.format_filename(path)} exists; add --overwrite to replace it")

    if out is None:
        keys = write_to(sys.stdout.buffer)
    else:
        check_unused(out)
        with draft_of(out) as draft:
            if keys := write_to(draft.stream):
                check_unused(out)
                draft.publish()
        with printing_result():
            if options["as_json"]:
                click.echo(json.dumps({"file": str(out) if keys else None, "keys": keys}))
            elif keys:
                click.echo(f"exported {count_keys(keys)} to {click.format_filename(out)}")
    if not keys:
        if not options["as_json"]:
            say(describe_no_keys(prefix), err=True)
        raise SystemExit(ABSENT_OR_CONFLICT)


async def _export(prefix: bytes, strips: bool, stream: BinaryIO, shows_progress: bool, options: dict[str, Any]) -> int:
    """Write the lines. The last brace is held back until the end, so that a partial output is never valid."""
    keys, skipped = 0, len(prefix) if strips else 0
    async with connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        try:
            with ProgressLine() as progress:
                async for records in _read_pages(kv, prefix):
                    lines = [_unfinished_line(key[skipped:], value, left_ms) for key, value, left_ms in records]
                    text = "}\n".join(["", *lines] if keys else lines)
                    keys += len(lines)
                    write_bytes(stream, text.encode())
                    if shows_progress:
                        progress.show(f"exported {count_keys(keys)}")
        except PaxosKVError:
            if keys:
                with ignore_output_errors():
                    write_bytes(stream, b"\n")  # The error gets a line of its own.
            raise
        if keys:
            write_bytes(stream, b"}\n")
    return keys


def _unfinished_line(key: bytes, value: bytes, left_ms: int | None) -> str:
    ttl = {} if left_ms is None else {"ttl": max(1, left_ms) / 1000}
    return json.dumps(value_fields(key, "key") | value_fields(value) | ttl).removesuffix("}")


async def _read_pages(kv: Client, prefix: bytes) -> AsyncIterator[list[Record]]:
    # A scan silently skips the keys that the user may not read. Rights are granted by prefix, so a read of the shortest
    # such key tests them. They can be revoked during the scan.
    check_rights = partial(until_admitted, partial(kv.get, prefix or b"\0"), kv._timeout)
    await check_rights()
    cursor = None
    while True:
        entries, cursor, _ = await read_page(kv, cursor, prefix)
        expiring = [entry for entry in entries if entry[3]]
        reread = iter(await run_each(expiring, partial(_read_record, kv), kv._open_window()))
        records = []
        for key, value, _, expires_at in entries:
            record = next(reread) if expires_at else (key, value, None)
            if isinstance(record, PaxosKVError):
                raise record
            if record is not None:
                records.append(record)
        yield records
        if cursor is None:
            break
    await check_rights()


async def _read_record(kv: Client, entry: Entry) -> Record | None:
    """Return None if the key is gone. Only a get tells the time left by the cluster's clock, along with the value."""
    key = entry[0]
    answer = await kv._call((GET, key, None, None, None, None), None)
    return (key, answer[1], answer[4] if len(answer) == 5 else None) if isinstance(answer[1], bytes) else None
