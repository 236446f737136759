"""`paxoskv watch`: prints a key's or prefix's state, and then its changes."""

import json
import os
from typing import Any

import click

from paxoskv import sync
from paxoskv.cli import INTERRUPTED, value_fields
from paxoskv.cli.data import connection_options, escaped


@click.command(short_help="Print a key's value whenever it changes.")
@click.argument("key")
@click.option("--prefix", is_flag=True, help="Watch all keys that begin with KEY.")
@connection_options
def watch(key: str, prefix: bool, **options: Any) -> None:
    """Print the current state of KEY, then each change, until interrupted.

    A line has the key and its value, separated by a tab, or only the key if it is absent. Intermediate values may be
    skipped, but the last one is always printed. The watch continues through node failures.

    \b
    Examples:
        paxoskv watch config/db
        paxoskv watch services/ --prefix --json
    """
    name = os.fsencode(key)
    with sync.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"]) as kv:
        try:
            for event in kv.watch(prefix=name) if prefix else kv.watch(name):
                if options["as_json"]:
                    fields = value_fields(event.key, "key") | value_fields(event.value)
                    click.echo(json.dumps(fields | {"version": event.version}))
                else:
                    click.echo("\t".join([escaped(part) for part in (event.key, event.value) if part is not None]))
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None
