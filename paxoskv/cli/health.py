"""`paxoskv health`: whether every slot has a quorum."""

import asyncio
import json

import click
import msgspec

from paxoskv.cli import DEFINITE_ERROR, json_option
from paxoskv.cli.data import endpoints_option, timeout_option
from paxoskv.cli.status import print_failures, survey
from paxoskv.server.monitoring.health import assess


@click.command(short_help="Check that every slot has a quorum.")
@endpoints_option
@timeout_option
@json_option("Print the verdict and the members as one JSON object.")
def health(endpoints: str, timeout: float, as_json: bool) -> None:
    """Check that every slot has a quorum, and show how many more nodes may fail.

    One endpoint is enough to find all members. A member counts as failed if it does not answer in time, does not vote
    yet, is cut off from its peers, or has a full or hung disk. A clock that is more than 2 s off makes the cluster
    degraded, but its node still counts.

    Exits with 0 if every slot has a quorum, and otherwise with 3.

    \b
    Examples:
        paxoskv health
        paxoskv health --json | jq -e '.tolerated_failures > 0'
    """
    given, discovered = asyncio.run(survey(endpoints, timeout))
    verdict = assess(given + discovered)
    print_failures(given + discovered)
    if as_json:
        click.echo(json.dumps(msgspec.to_builtins(verdict)))
    else:
        for member in verdict.members:
            problems = [each for each in (member.problem, member.clock_problem) if each]
            click.echo(f"node {member.node}: {', '.join(problems) or 'ok'}")
        click.echo(verdict.summary)
    if not verdict.quorum:
        raise SystemExit(DEFINITE_ERROR)
