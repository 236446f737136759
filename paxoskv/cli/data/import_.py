"""`paxoskv import`: checks JSON Lines against the cluster, and then writes them key by key."""

import contextlib
import json
import os
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, BinaryIO, Final, NoReturn

import click

from paxoskv.cli import ABSENT_OR_CONFLICT, INTERRUPTED, OUTCOME_UNKNOWN, exit_code
from paxoskv.cli.data.import_input import ImportInput, Record
from paxoskv.cli.data.keys import connection_options
from paxoskv.cli.data.progress import count_keys, fail, run_with_progress
from paxoskv.cli.ending import interrupt_on_sigterm, run_until_sigterm
from paxoskv.cli.params import InputFile
from paxoskv.cli.streams import IO_ERROR, printing_result
from paxoskv.client.client import Client, connect
from paxoskv.client.window import Job
from paxoskv.core.errors import ConditionFailed, PaxosKVError, Unavailable

_CONFLICT: Final = "the key exists with another value, so choose --overwrite or --skip-existing"


class _Import:
    """One run over a validated input. It stops at the first error."""

    def __init__(self, source: ImportInput, overwrite: bool, skip_existing: bool, dry_run: bool) -> None:
        self.written = 0
        """In a dry run, the keys that would be written."""
        self.skipped = 0
        self._source = source
        self._overwrite = overwrite
        self._skip_existing = skip_existing
        self._dry_run = dry_run
        self._compared = 0
        self._in_doubt = 0
        """The writes that are in flight, were cancelled, or have an unknown outcome."""
        self._is_stopping = False
        self._failure: tuple[Record, PaxosKVError] | None = None
        """The error of the earliest line that has one."""
        self._failed_at = ""

    async def run(self, options: dict[str, Any]) -> None:
        async with connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
            self._source.check_limits(*_limits_of(kv))
            await run_with_progress(self._load(kv), self._describe_progress, self._stop)

    async def _load(self, kv: Client) -> None:
        if self._dry_run and self._overwrite:
            self.written = self._source.keys
        elif self._dry_run or not (self._overwrite or self._skip_existing):
            await self._for_each(kv, self._compare, is_read=True)
        if not self._dry_run:
            await self._for_each(kv, self._write, is_read=False)

    async def _for_each(self, kv: Client, step: Callable[[Client, Record], Awaitable[object]], is_read: bool) -> None:
        """Run `step` for each record. A step that only reads returns the size of the value."""

        def job_of(record: Record) -> Job:
            size = len(record.key) + (0 if is_read else len(record.value))
            return partial(step, kv, record), size, partial(self._on_end, record)

        async with kv._open_window(None, int if is_read else None, lambda: self._is_stopping) as window:
            await window.feed(map(job_of, self._source.records()))
        if self._failure is not None:
            record, error = self._failure
            self._failed_at = f"{self._source.locate(record)}: "
            raise error

    def _on_end(self, record: Record, result: object) -> None:
        if isinstance(result, PaxosKVError):
            self._stop()
            if self._failure is None or record.line < self._failure[0].line:
                self._failure = record, result

    async def _compare(self, kv: Client, record: Record) -> int:
        value, version = await kv.get(record.key)
        if value is not None:
            self._check_existing(record, value, version)
        self._compared += 1
        if self._dry_run:
            self.written += value is None
            self.skipped += value is not None
        return len(value or b"")

    async def _write(self, kv: Client, record: Record) -> None:
        ttl = None if record.lifetime_ms is None else record.lifetime_ms / 1000
        self._in_doubt += 1
        try:
            await kv.put(record.key, record.value, ttl=ttl, if_version=None if self._overwrite else 0)
        except PaxosKVError as error:
            self._in_doubt -= error.definite
            if type(error) is not ConditionFailed:
                raise
            self._check_existing(record, error.value, error.version)
            self.skipped += 1
        else:
            self._in_doubt -= 1
            self.written += 1

    def _check_existing(self, record: Record, value: bytes | None, version: int) -> None:
        """An equal value is no conflict, so that an import can be repeated."""
        if value != record.value and not self._skip_existing:
            raise ConditionFailed(_CONFLICT, value, version)

    def _stop(self) -> None:
        self._is_stopping = True

    def _describe_progress(self) -> str:
        done = self.written + self.skipped
        verb, count = ("imported", done) if done and not self._dry_run else ("checked", self._compared)
        return f"{verb} {count:,} of {count_keys(self._source.keys)}"

    def exit_with(self, as_json: bool, code: int, name: str, reason: str) -> NoReturn:
        """Report a failure and how much was written. Codes 1 to 3 promise that nothing was."""
        written = 0 if self._dry_run else self.written
        if definite := not written and not self._in_doubt:
            outcome = "nothing was written"
        else:
            count = f"{'at least ' if self._in_doubt else ''}{written:,} of {count_keys(self._source.keys)}"
            outcome = f"stopped after writing {count}; repeat the import to write the rest"
            if code not in (INTERRUPTED, IO_ERROR):
                code, name = OUTCOME_UNKNOWN, "partly-imported"
        message = f"{self._failed_at}{reason}; {outcome}" if reason else outcome
        fail(as_json, code, name, message, definite, written=written)


def _limits_of(kv: Client) -> tuple[int, int]:
    """Return the lowest limits on keys and values. Nodes differ while the limits are being changed."""
    hellos = [link.connection.hello for link in kv._router.links if link.connection and link.connection.hello]
    if not hellos:
        raise Unavailable("the connection to the cluster was lost")
    return min(hello.key_bytes_max for hello in hellos), min(hello.value_bytes_max for hello in hellos)


@click.command("import", short_help="Load keys from JSON Lines.")
@click.argument("file", type=InputFile(), required=False)
@click.option("--overwrite", is_flag=True, help="Replace the value and time to live of keys that exist.")
@click.option("--skip-existing", is_flag=True, help="Leave keys that exist as they are.")
@click.option("--add-prefix", default="", metavar="PREFIX", help="Put this before every key.")
@click.option("--dry-run", is_flag=True, help="Check the input against the cluster, and write nothing.")
@connection_options
def import_(
    file: BinaryIO | None, overwrite: bool, skip_existing: bool, add_prefix: str, dry_run: bool, **options: Any
) -> None:
    """Write the keys in FILE, or on standard input, as `paxoskv export` prints them. Exits with 1 if there are none.

    Each line is a JSON object with key or key_base64, value or value_base64, and optionally ttl: seconds, or text such
    as "30m", counted from when the key is written. A version is ignored.

    The whole input is checked first, in a temporary file. Nothing is written if a line is invalid, repeats a key or
    exceeds the cluster's limits. By default, nothing is written either if a key exists with another value, and the exit
    code is 1. Keys that have the same value are skipped.

    The import is not atomic. After an error or Ctrl-C, it says how many keys it has written, and can be repeated.

    \b
    Examples:
        paxoskv import config.jsonl --dry-run
        paxoskv import config.jsonl --overwrite
        zcat config.jsonl.gz | paxoskv import --add-prefix staging/
    """
    if overwrite and skip_existing:
        raise click.UsageError("give --overwrite or --skip-existing, not both")
    if file is None and sys.stdin.isatty():
        raise click.UsageError("give a FILE, or the lines on standard input")
    is_file = file is not None and file is not sys.stdin.buffer
    name = click.format_filename(file.name) if file is not None and is_file else "standard input"
    as_json = options["as_json"]
    with contextlib.closing(ImportInput(name)) as source:
        job = _Import(source, overwrite, skip_existing, dry_run)
        try:
            with interrupt_on_sigterm():
                source.read(file or sys.stdin.buffer, os.fsencode(add_prefix))
            if not source.keys:
                job.exit_with(as_json, ABSENT_OR_CONFLICT, "no-keys", f"{name} has no keys")
            run_until_sigterm(job.run(options))
        except PaxosKVError as error:
            job.exit_with(as_json, exit_code(error), error.code, str(error))
        except sqlite3.OperationalError as error:
            job.exit_with(as_json, IO_ERROR, "io", f"the temporary file failed ({error}); check the space in TMPDIR")
        except KeyboardInterrupt:
            job.exit_with(as_json, INTERRUPTED, "interrupted", "")
    with printing_result():
        if as_json:
            click.echo(json.dumps({"written": job.written, "skipped": job.skipped, "dry_run": dry_run}))
        else:
            skipped = f", {'skip' if dry_run else 'skipped'} {job.skipped:,} existing" if job.skipped else ""
            click.echo(f"{'would import' if dry_run else 'imported'} {count_keys(job.written)}{skipped}")
