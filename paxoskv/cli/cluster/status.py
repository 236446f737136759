"""`paxoskv status`: the state and counters of each node."""

import asyncio
import json
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import click
import msgspec
from rich.table import Table
from rich.text import Text

from paxoskv.cli import DEFINITE_ERROR, json_option, make_console
from paxoskv.cli.data.keys import endpoints_option, timeout_option
from paxoskv.client.arguments import seconds_of
from paxoskv.client.nodes.credentials import Credentials
from paxoskv.client.nodes.routing import Router
from paxoskv.core import features
from paxoskv.core.cluster.map import SPREAD
from paxoskv.core.cluster.membership import named
from paxoskv.server.monitoring.findings import printable
from paxoskv.server.monitoring.health import Health
from paxoskv.server.monitoring.survey import STATE_BY_CAUSE, Status, ask_cluster, assess, member_zones

_ID_CHARACTERS = 12
_PEERS_LISTED_MAX = 4
_REMEDY_WIDTH = 78


def _field(*path: str) -> Callable[[Status], object]:
    def lookup(status: Status) -> object:
        found: Any = status
        for name in path:
            found = found.get(name) if isinstance(found, dict) else None
        return found

    return lookup


def _dropped(status: Status) -> object:
    return sum(peer.get("dropped_frames", 0) for peer in status.get("peers", {}).values())


def _clock_offset(status: Status) -> object:
    clock = status.get("clock")
    return clock and (clock["offset_s"] if clock["known"] else "time unknown")


def _free_space(status: Status) -> object:
    free = status.get("disk_available_bytes")
    return free and free >> 20


def _certificate_end(status: Status) -> object:
    end = status.get("certificate_expires_at")
    return end and time.strftime("%Y-%m-%d", time.gmtime(end))


def _last_scrub(status: Status) -> object:
    end = status.get("scrubbed_at")
    return end and time.strftime("%m-%d %H:%M:%S", time.gmtime(end))


def _routing(status: Status) -> object:
    """Return the routing in effect. Clients spread their calls until the feature is on."""
    if features.TAKE_OVER not in status.get("features", ()):
        return SPREAD
    return status["membership"]["routing"]


def _zone(status: Status) -> object:
    return member_zones([status]).get(status["node"]) or None


def _peers(status: Status) -> object:
    links = [f"{number}:{peer.get('state')}" for number, peer in status.get("peers", {}).items()]
    if len(links) <= _PEERS_LISTED_MAX:
        return " ".join(links)
    broken = [link for link in links if not link.endswith(":up")]
    return "\n".join([f"{len(links) - len(broken)} up", *broken])


_ROWS: list[tuple[str, Callable[[Status], object]]] = [
    ("node", _field("node")),
    ("mode", _field("mode")),
    ("incarnation", _field("incarnation")),
    ("cluster id", lambda status: (status.get("cluster_id") or "")[:_ID_CHARACTERS] or None),
    ("release", _field("release")),
    ("build", _field("build")),
    ("up for (s)", _field("uptime_s")),
    ("clock offset (s)", _clock_offset),
    ("certificate expires", _certificate_end),
    ("peers", _peers),
    ("routing", _routing),
    ("keys", _field("keys")),
    ("cached keys", _field("cached_keys")),
    ("cached bytes", _field("cached_bytes")),
    ("preferred node", lambda status: "yes" if status.get("preferred_over") else None),
    ("CPU load", _field("cpu_load")),
    ("operations", _field("engine", "operations")),
    ("operations in flight", _field("operations_in_flight")),
    ("operations per batch", _field("batches", "operations_per_turn")),
    ("disk", _field("disk")),
    ("disk free (MiB)", _free_space),
    ("last scrub (UTC)", _last_scrub),
    ("write stalls (s)", _field("write_stall_s")),
    ("journal rows", _field("storage", "journal_rows")),
    ("commit p50 (ms)", _field("storage", "commit_p50_ms")),
    ("commit p99 (ms)", _field("storage", "commit_p99_ms")),
    ("batches per commit", _field("storage", "rows_per_commit")),
    ("bytes per commit", _field("storage", "bytes_per_commit")),
    ("preemptions", _field("engine", "preemptions")),
    ("forwards sent", _field("engine", "relays_sent")),
    ("unknown outcomes", _field("engine", "unknown_outcomes")),
    ("dropped peer frames", _dropped),
    ("corrupt peer frames", _field("corrupt_frames")),
]


def _match(status: Status) -> object:
    """Return each follower's match index, which only the leader reports."""
    followers = status.get("raft", {}).get("followers", {})
    return " ".join(f"{number}:{follower.get('match')}" for number, follower in followers.items()) or None


# In Raft mode, these follow the node id and the mode.
_RAFT_ROWS: list[tuple[str, Callable[[Status], object]]] = [
    ("role", _field("raft", "role")),
    ("term", _field("raft", "term")),
    ("leader", lambda status: status.get("raft", {}).get("leader") or "none known"),
    ("commit index", _field("raft", "commit_index")),
    ("applied index", _field("raft", "applied_index")),
    ("match index", _match),
]
_NAME_WIDTH = max(len(name) for name, _ in [*_ROWS, *_RAFT_ROWS])


@click.command(short_help="Show the state of each node.")
@endpoints_option
@timeout_option
@json_option("Print a JSON array with one object for each endpoint.")
def status(endpoints: str, timeout: float, as_json: bool) -> None:
    """Show each node's state, mode, peers, key count, disk latency and counters.

    One endpoint is enough to find all members, which are grouped by zone. In Raft mode, also show each node's role,
    term, leader and log positions. The findings of `paxoskv health` follow, and the last line says how many more
    failures the cluster tolerates.

    Exits with 3 only if no node answers. To test for a quorum, use `paxoskv health`.

    \b
    Examples:
        paxoskv status
        paxoskv status --timeout 1        # if a node hangs
        paxoskv status --json | jq '.[].keys'
    """
    given, discovered = asyncio.run(survey(endpoints, timeout))
    nodes = given + discovered
    health = assess(nodes)
    if as_json:
        click.echo(
            json.dumps([node | {"health": msgspec.to_builtins(health)} if node["up"] else node for node in given])
        )
    else:
        console, running = make_console(), _running_addresses(health)
        for title, group in _group_by_zone(nodes, health):
            for part in _split_by_width(group, console.width):
                console.print(_table(part, running, title))
        for line in describe_features(nodes):
            console.print(Text(line))
        print_findings(nodes, health)
        click.echo(health.summary)
    if not any(node["up"] for node in nodes):
        raise SystemExit(DEFINITE_ERROR)


async def survey(endpoints: str, timeout: float) -> tuple[list[Status], list[Status]]:
    """Return the status of each endpoint, and of each other member, even of one at its connection limit."""

    async def ask(addresses: str) -> list[Status]:
        router = Router(addresses, credentials=replace(Credentials.resolve(), is_status_only=True))
        router.start()
        try:
            return await router.status(seconds_of(timeout))
        finally:
            await router.close()

    return await ask_cluster(endpoints, ask)


def describe_features(nodes: Sequence[Status]) -> Iterator[str]:
    """Yield a line with the enabled features, and one for each feature that a node supports but is still off."""
    enabled = {name for node in nodes for name in node.get("features", ())}
    if enabled:
        yield f"features: {' '.join(sorted(enabled))}"
    for name in sorted({name for node in nodes for name in node.get("capabilities", ())} - enabled):
        older = sorted({node["node"] for node in nodes if node["up"] and name not in node.get("capabilities", ())})
        awaited = f"upgraded (not yet: {named(older)})" if older else "upgraded and up"
        yield f"{name}: off until all members are {awaited}"


def print_findings(nodes: Sequence[Status], health: Health, errors_only: bool = False) -> None:
    """Print the findings. Errors of endpoints that none of them mentions go to standard error."""
    findings, running = [] if errors_only else health.findings, _running_addresses(health)
    for node in nodes:
        error = printable(node.get("refusal") or "" if node["up"] else node["error"])
        if error and not any(error in each.message for each in findings):
            is_down = _is_down(node) and node.get("address") not in running
            subject = f"node {node['node']} is" if node["up"] else "down:" if is_down else "not checked:"
            click.echo(f"{subject} {error}", err=True)
    for each in findings:
        click.echo(f"{each.severity}: {each.message}")
        click.echo(textwrap.indent(textwrap.fill(each.remedy, _REMEDY_WIDTH, break_on_hyphens=False), "  "))


def _running_addresses(health: Health) -> set[str]:
    """Return the addresses of the members that did not answer, but that their peers reach."""
    nodes = {each.node for each in health.findings if each.kind == "node-not-reached"}
    return {each.address for each in health.members if each.address and each.node in nodes}


def _is_down(node: Status) -> bool:
    return node.get("cause") not in STATE_BY_CAUSE


def _group_by_zone(nodes: Sequence[Status], health: Health) -> list[tuple[str, list[Status]]]:
    """Return a title and the nodes for each zone, or one group if no zone has several nodes."""
    zones, ids = member_zones(nodes), {each.address: each.node for each in health.members}
    groups: dict[str, list[Status]] = {}
    for node in sorted(nodes, key=lambda node: node.get("node") or ids.get(node["address"], 0)):
        groups.setdefault(zones.get(node.get("node") or ids.get(node["address"], 0), ""), []).append(node)
    if all([len(group) == 1 for zone, group in groups.items() if zone]):
        return [("", list(nodes))]
    return [(f"zone {zone}" if zone else "no zone", groups[zone]) for zone in sorted(groups)]


def _split_by_width(nodes: Sequence[Status], width: int) -> list[Sequence[Status]]:
    """Split the nodes into groups whose tables fit the terminal's width."""
    cells = [[str(node["address"]), *str(_peers(node)).split("\n"), str(_match(node) or "")] for node in nodes]
    column = max(max(map(len, texts)) for texts in cells) + len("│  ")
    count = max(1, (width - _NAME_WIDTH - len("│  │")) // column)
    return [nodes[start : start + count] for start in range(0, len(nodes), count)]


def _table(nodes: Sequence[Status], running: set[str], title: str) -> Table:
    table = Table()
    table.add_column(Text(title))
    for node in nodes:
        table.add_column(Text(str(node["address"])), justify="right")
    table.add_row("up", *[Text("via peers", "yellow") if node["address"] in running else _up(node) for node in nodes])
    raft = any("raft" in node for node in nodes)
    zone = [("zone", _zone)] if not title and any([_zone(node) for node in nodes if node["up"]]) else []
    for name, lookup in [_ROWS[0], *zone, _ROWS[1], *(_RAFT_ROWS if raft else ()), *_ROWS[2:]]:
        table.add_row(name, *[Text(_show(lookup(node)) if node["up"] else "") for node in nodes])
    return table


def _up(node: Status) -> Text:
    if not node["up"]:
        return Text("NO" if _is_down(node) else STATE_BY_CAUSE[node["cause"]], "red")
    if node.get("refusal"):
        return Text("refused", "red")
    return Text("joining", "yellow") if node.get("joining") else Text("yes")


def _show(value: object) -> str:
    if value is None:
        return "-"
    return f"{value:,}" if isinstance(value, int | float) else str(value)
