"""`paxoskv raft`: administration commands for Raft mode."""

import asyncio
import json
import time

import click

from paxoskv.cli import json_option
from paxoskv.cli.data.keys import endpoints_option, timeout_option
from paxoskv.client.admin.leadership import transfer_to


@click.group(short_help="Administer a cluster in Raft mode.")
def raft() -> None:
    """Administer a cluster in Raft mode.

    \b
    Examples:
        paxoskv raft transfer --to 2
        paxoskv status               # show the leader and replication progress
    """


@raft.command(short_help="Transfer leadership to another node.")
@click.option("--to", "target", type=int, metavar="ID", required=True, help="Id of the new leader.")
@endpoints_option
@timeout_option
@json_option("Print the result or error as JSON.")
def transfer(target: int, endpoints: str, timeout: float, as_json: bool) -> None:
    """Transfer leadership to another node. Requests wait while that node catches up and is elected.

    A leader also transfers leadership automatically on SIGTERM.

    Exits with 0 once the node is the leader, or with 3 on timeout.

    \b
    Examples:
        paxoskv raft transfer --to 2
        paxoskv raft transfer --to 2 --timeout 20 --json
    """
    began = time.monotonic()
    term = asyncio.run(transfer_to(target, endpoints, timeout))
    seconds = time.monotonic() - began
    if as_json:
        click.echo(json.dumps({"leader": target, "term": term, "seconds": round(seconds, 3)}))
    else:
        click.echo(f"node {target} leads, in term {term}")
