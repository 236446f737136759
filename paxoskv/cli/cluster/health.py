"""`paxoskv health`: whether every slot has a quorum, what is wrong, and whether a node may be stopped."""

import asyncio
import json
from collections.abc import Sequence

import click
import msgspec

from paxoskv.cli import ABSENT_OR_CONFLICT, DEFINITE_ERROR, json_option
from paxoskv.cli.cluster.status import print_findings, survey
from paxoskv.cli.data.keys import endpoints_option, timeout_option
from paxoskv.core.errors import AuthenticationFailed
from paxoskv.server.monitoring.findings import name_nodes
from paxoskv.server.monitoring.health import check_stop, judge
from paxoskv.server.monitoring.survey import view_of
from paxoskv.server.monitoring.view import Report


@click.command(short_help="Check that all keys have a quorum, and list problems.")
@endpoints_option
@timeout_option
@click.option("--strict", is_flag=True, help="Also fail if there is any finding, even a warning.")
@click.option(
    "--without",
    metavar="NODE",
    multiple=True,
    help="Also fail unless it is safe to stop this node now. Give its id, host name or client address. May be "
    "repeated.",
)
@json_option("Print the verdict, the members and the findings as one JSON object.")
def health(endpoints: str, timeout: float, strict: bool, without: tuple[str, ...], as_json: bool) -> None:
    """Check that all keys have a quorum, show how many more nodes may fail, and list findings with their remedies.

    Keys are hashed into slots, and a slot has a quorum while a majority of its replicas works. A finding is a problem
    that needs attention, such as a member that is down.

    One endpoint is enough to find all members. A member counts as failed if neither this command nor its peers reach
    it, or if it is joining, is cut off from its peers, or has a full or hung disk. Broken links between working nodes
    lower the margin too.

    Exits with 3 unless a quorum for every slot is confirmed, with 1 if there is one but --strict or --without fails,
    and otherwise with 0.

    \b
    Examples:
        paxoskv health
        paxoskv health --strict           # for monitoring
        paxoskv health --without 3        # before you stop node 3
        paxoskv health --json | jq '.findings[].message'
    """
    extra: dict[str, object] = {}
    try:
        given, discovered = asyncio.run(survey(endpoints, timeout))
    except AuthenticationFailed as error:
        given, discovered = [{"up": False, "error": f"{error.code}: {error}", "cause": "login"}], []
        extra = {"error": error.code, "definite": error.definite, "message": str(error)}  # As for any command.
    view = view_of(given + discovered)
    verdict = judge(view)
    stop = None
    if without and view.reports:
        stop = check_stop(view, {_find_member(view.reports, name) for name in without})
    if as_json:
        print_findings(given + discovered, verdict, errors_only=True)
        if without:
            extra["without"] = msgspec.to_builtins(stop)
        click.echo(json.dumps(msgspec.to_builtins(verdict) | extra))
    else:
        for member in verdict.members:
            problems = [each for each in (member.problem, member.clock_problem) if each]
            click.echo(f"node {member.node}: {', '.join(problems) or 'ok'}")
        print_findings(given + discovered, verdict)
        click.echo(verdict.summary)
        if stop:
            click.echo(stop.summary)
    if not verdict.quorum:
        raise SystemExit(DEFINITE_ERROR)
    if (strict and verdict.findings) or (stop and not stop.safe):
        raise SystemExit(ABSENT_OR_CONFLICT)


def _find_member(reports: Sequence[Report], name: str) -> int:
    """A replacement keeps its predecessor's host name but not its id, so scripts need the name."""

    def names_of(report: Report) -> tuple[str, ...]:
        address = (report.address or "").lower()
        host = address.rpartition(":")[0].strip("[]")
        first_label = () if host.replace(".", "").isdigit() else (host.partition(".")[0],)
        return str(report.node), address, host, *first_label

    matches = [each.node for each in reports if name and name.lower() in names_of(each)]
    if len(matches) != 1:
        found = f"matches {name_nodes(matches)}" if matches else "is not a member"
        members = ", ".join(f"{each.node} ({each.address})" if each.address else str(each.node) for each in reports)
        raise click.BadParameter(f"{name!r} {found}; the members are {members}", param_hint="--without")
    return matches[0]
