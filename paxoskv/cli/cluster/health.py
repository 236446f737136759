"""`paxoskv health`: whether every key has a quorum, what is wrong, and whether a node may be stopped."""

import asyncio
import json
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from paxoskv.cli import ABSENT_OR_CONFLICT, DEFINITE_ERROR, json_option
from paxoskv.cli.cluster.selection import select_members
from paxoskv.cli.cluster.status import print_findings, survey
from paxoskv.cli.data.keys import endpoints_option, escaped, timeout_option
from paxoskv.client.client import connect
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import Member
from paxoskv.core.errors import AuthenticationFailed, PaxosKVError
from paxoskv.server.monitoring.findings import Finding
from paxoskv.server.monitoring.health import Health, check_stop, judge
from paxoskv.server.monitoring.survey import member_zones, view_of
from paxoskv.server.monitoring.view import View
from paxoskv.wire.vitals import BLANK_KEYS

_KEY_BYTES_MAX: Final = 64


@click.command(short_help="Check that all keys have a quorum, and list problems.")
@endpoints_option
@timeout_option
@click.option("--strict", is_flag=True, help="Also fail if there is any finding, even a warning.")
@click.option(
    "--without",
    metavar="NODE",
    multiple=True,
    help="Also fail unless it is safe to stop these nodes now. Give a node's id or client address, or a host name or "
    "zone for all its nodes. May be repeated.",
)
@json_option("Print the verdict, the members and the findings as one JSON object.")
def health(endpoints: str, timeout: float, strict: bool, without: tuple[str, ...], as_json: bool) -> None:
    """Check that all keys have a quorum, show how many more nodes may fail, and list findings with their remedies.

    Keys are hashed into slots, and a slot has a quorum while a majority of its replicas works. A finding is a problem
    that needs attention, such as a member that is down. Only admins see the names of keys that a node cannot repair.

    One endpoint is enough to find all members. A member counts as failed if neither this command nor its peers reach
    it, or if it is joining, is cut off from its peers, or has a full or hung disk. Broken links between working nodes
    lower the margin too, and so does a member that is catching up on writes that it has missed.

    Exits with 3 unless a quorum for every key is confirmed, with 1 if there is one but --strict or --without fails,
    and otherwise with 0. A node that cannot repair a blank key does not count towards that quorum.

    \b
    Examples:
        paxoskv health
        paxoskv health --strict           # for monitoring
        paxoskv health --without 3        # before you stop node 3
        paxoskv health --without host-b   # before you stop a host or zone
        paxoskv health --json | jq '.findings[].message'
    """
    extra: dict[str, object] = {}
    try:
        given, discovered = asyncio.run(survey(endpoints, timeout))
    except AuthenticationFailed as error:
        given, discovered = [{"up": False, "error": f"{error.code}: {error}", "cause": "login"}], []
        extra = {"error": error.code, "definite": error.definite, "message": str(error)}  # As for any command.
    view = view_of(given + discovered)
    verdict, zones = judge(view), member_zones(given + discovered)
    if any([each.kind == "keys-blank" for each in verdict.findings]):
        verdict = asyncio.run(_name_blank_keys(verdict, view, endpoints, timeout))
    stop = None
    if without and view.reports:
        members = [Member(each.node, each.address or "", zone=zones.get(each.node, "")) for each in view.reports]
        stop = check_stop(view, select_members(members, without, "--without"))
    if as_json:
        print_findings(given + discovered, verdict, errors_only=True)
        if without:
            extra["without"] = msgspec.to_builtins(stop)
        click.echo(json.dumps(msgspec.to_builtins(verdict) | extra))
    else:
        for member in verdict.members:
            state = member.problem or ("catching up" if member.lagging else None)
            difference = "data differs" if member.node in view.differing() else None
            problems = [each for each in (state, difference, member.clock_problem) if each]
            zone = f" (zone {zones[member.node]})" if zones.get(member.node) else ""
            click.echo(f"node {member.node}: {', '.join(problems) or 'ok'}{zone}")
        print_findings(given + discovered, verdict)
        click.echo(verdict.summary)
        if stop:
            click.echo(stop.summary)
    if not verdict.quorum:
        raise SystemExit(DEFINITE_ERROR)
    if (strict and verdict.findings) or (stop and not stop.safe):
        raise SystemExit(ABSENT_OR_CONFLICT)


async def _name_blank_keys(verdict: Health, view: View, endpoints: str, timeout: float) -> Health:
    """Add keys to the findings `keys-blank`. Nodes tell them only to admins."""
    counts: dict[int | None, int] = {
        each.node: each.condition.lasting_blanks for each in view.reports if each.condition
    }

    async def name_keys(finding: Finding) -> Finding:
        if finding.kind != "keys-blank":
            return finding
        try:
            async with connect(endpoints, timeout=timeout) as kv:
                keys = await call(kv, BLANK_KEYS, None, list[bytes], node=finding.node)
        except PaxosKVError:
            keys = []
        names = [escaped(key[:_KEY_BYTES_MAX]) + "..." * (len(key) > _KEY_BYTES_MAX) for key in keys]
        rest = counts[finding.node] - len(names)
        listed = ", ".join(names) + (f" and {rest:,} more" if rest > 0 else "")
        return replace(finding, message=f"{finding.message} ({listed if names else 'see its log for the keys'})")

    return replace(verdict, findings=await asyncio.gather(*map(name_keys, verdict.findings)))
