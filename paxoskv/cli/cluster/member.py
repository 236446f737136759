"""`paxoskv member`: list and change a running cluster's members."""

import contextlib
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, cast

import click
import msgspec

from paxoskv.cli import json_option
from paxoskv.cli.cluster.selection import endpoints_or_listed, is_number, select_members
from paxoskv.cli.data.keys import endpoints_option, timeout_option
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.params import Keyword, config_option
from paxoskv.cli.questions import can_ask, require_consent
from paxoskv.cli.streams import say, warn
from paxoskv.client.admin import members
from paxoskv.client.client import Client, connect
from paxoskv.core.cluster.map import NODE_ID_MAX, PREFERRED, SPREAD
from paxoskv.core.cluster.quorum import majority
from paxoskv.core.errors import BadRequest, Unavailable
from paxoskv.core.slots import SLOTS
from paxoskv.server.monitoring.findings import printable
from paxoskv.server.monitoring.view import name_nodes
from paxoskv.wire.members import ApplyFile, ChangeReply, MapChange, MemberList, Remove, Replace, SetReplicas, SetRouting

_NODE_ID: Final = click.IntRange(1, NODE_ID_MAX)
_PROGRESS_S: Final = 1.0
_yes_option: Final = click.option(
    "-y", "--yes", is_flag=True, help="Do not ask before removing copies or running nodes."
)


@click.group(short_help="List and change members, the replica count or the routing.")
def member() -> None:
    """List and change the members of a running cluster.

    To add one node, use `paxoskv serve --join`. For a whole host, use `paxoskv config` and `member apply`.

    \b
    Examples:
        paxoskv member list
        paxoskv member remove 4 --dry-run
        paxoskv member set-replicas 3

    A change starts a move, in which the nodes copy keys to their new replicas while they keep serving. The move
    continues after Ctrl-C; repeat the command to follow its progress again.
    """


def _change_options[F: Callable[..., Any]](command: F) -> F:
    command = json_option("Print the plan and the resulting members as JSON.")(command)
    return click.option("--dry-run", is_flag=True, help="Show what would happen, and change nothing.")(command)


@member.command("list", short_help="Show the members and the progress of a move.")
@endpoints_option
@timeout_option
@json_option("Print the members as JSON.")
def list_members(endpoints: str, timeout: float, as_json: bool) -> None:
    """Show each member's zone, share of the keys, state and progress in a move.

    \b
    Examples:
        paxoskv member list
    """

    async def show(kv: Client) -> None:
        _show_members(await members.list_members(kv), as_json)

    _run(endpoints, timeout, show)


@member.command(short_help="Move nodes' keys to the other members.")
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True)
@endpoints_option
@timeout_option
@_yes_option
@_change_options
def remove(nodes: tuple[str, ...], endpoints: str, timeout: float, yes: bool, dry_run: bool, as_json: bool) -> None:
    """Remove live or dead members. A live one exits once the others have its keys.

    NODE is an id, or a host name or zone for all its nodes, which leave in one move. Removal by name is refused if it
    would put two replicas of a key into one zone.

    Removing a node that was lost while joining aborts its move. If the cluster would tolerate fewer failures
    afterwards, the command asks first on a terminal. In a script, or with --json, it warns instead.

    \b
    Examples:
        paxoskv member remove 4
        paxoskv member remove 7 8 9 --dry-run
        paxoskv member remove host-d
    """
    ids = [int(_NODE_ID(cast(Any, text))) for text in nodes if is_number(text)]
    if names := [text for text in nodes if not is_number(text)]:
        ids = _run(endpoints, timeout, lambda kv: _select_removable(kv, ids, names))
    _change_with_consent(endpoints, timeout, Remove(tuple(ids)), yes, dry_run, as_json)


async def _select_removable(kv: Client, ids: list[int], names: list[str]) -> list[int]:
    current = await members.fetch_map(kv)
    leaving = select_members(current.members, names, "NODE").union(ids)
    final = current.finish_move() if current.move else current
    staying = [each for each in final.members if each.id not in leaving]
    if staying and (shared := {*final.begin_move(staying, final.replicas).shared_zones()} - {*final.shared_zones()}):
        raise BadRequest(
            f"the remaining zones would hold several replicas of a key ({', '.join(sorted(shared))}), so one host "
            "could take its quorum; add or replace a host instead, or give the nodes' ids to remove them anyway"
        )
    return sorted(leaving)


@member.command(short_help="Add or replace the nodes of an edited cluster.toml.")
@config_option
@endpoints_option
@timeout_option
@_yes_option
@_change_options
def apply(config_path: Path, endpoints: str, timeout: float, yes: bool, dry_run: bool, as_json: bool) -> None:
    """Bring the members, zones and replica count in line with a cluster.toml, in one move and without a restart.

    The file needs a raised `epoch`, which `paxoskv config add-host` and `replace-host` give it. The command waits until
    all new nodes run with that file. On a terminal, it asks before it removes a running member. Without --endpoints, it
    connects to the nodes in the file.

    \b
    Examples:
        paxoskv member apply --config cluster.toml --dry-run
        paxoskv member apply --config cluster.toml
    """
    from paxoskv.server.config import load

    file = load(config_path)
    endpoints, change = endpoints_or_listed(endpoints, file), file.as_change()
    current = _run(endpoints, timeout, lambda kv: members.list_members(kv, members.excluded_by(change))).members
    listed = {node.id: (node.client, node.peer) for node in change.nodes}
    addresses = {each.id: (each.client, each.peer) for each in current}
    if moved := [node for node in addresses if listed.get(node, addresses[node]) != addresses[node]]:
        warn(f"the file has other addresses for {name_nodes(moved)}; an address changes only when its node restarts")
    if not yes and (leaving := [each.id for each in current if each.up and each.id not in listed]):
        warn(f"the file omits the running {name_nodes(leaving)}, which would be removed")
        if can_ask() and not (dry_run or as_json):
            require_consent("Continue?", "nothing was changed")
    _change_with_consent(endpoints, timeout, change, yes, dry_run, as_json)


@member.command(short_help="Give a member's keys to a new node.")
@click.argument("node", metavar="ID", type=_NODE_ID)
@click.option(
    "--with",
    "standby",
    metavar="HOST:PORT",
    default="",
    help="The new node's peer address.  [default: the peer address of node ID]",
)
@endpoints_option
@timeout_option
@_change_options
def replace(node: int, standby: str, endpoints: str, timeout: float, dry_run: bool, as_json: bool) -> None:
    """Replace a member with a node that was started with `paxoskv serve --join ... --standby`.

    \b
    Examples:
        paxoskv member replace 3
        paxoskv member replace 3 --with 127.0.0.1:7504
    """
    _run(endpoints, timeout, lambda kv: _change(kv, Replace(node, standby), dry_run, as_json))


def _parse_replicas(context: click.Context, parameter: click.Parameter, text: str) -> int:
    return 0 if text.strip().lower() == "all" else int(_NODE_ID(cast(Any, text), parameter, context))


@member.command("set-replicas", short_help="Change how many nodes store each key.")
@click.argument("replicas", metavar="N", callback=_parse_replicas)
@endpoints_option
@timeout_option
@_yes_option
@_change_options
def set_replicas(replicas: int, endpoints: str, timeout: float, yes: bool, dry_run: bool, as_json: bool) -> None:
    """Store each key on N nodes, or on every node if N is "all". Paxos mode only.

    A lower number deletes the other copies. The command then asks first on a terminal. In a script, or with --json, it
    warns instead.

    \b
    Examples:
        paxoskv member set-replicas 3
    """
    _change_with_consent(endpoints, timeout, SetReplicas(replicas), yes, dry_run, as_json)


@member.command("set-routing", short_help="Choose which nodes get the clients' calls.")
@click.argument("routing", metavar="SETTING", type=Keyword([PREFERRED, SPREAD]))
@endpoints_option
@timeout_option
@_change_options
def set_routing(
    routing: Literal["preferred", "spread"], endpoints: str, timeout: float, dry_run: bool, as_json: bool
) -> None:
    """Send writes to one node of each shard ("preferred", the default), or to all by key hash ("spread").

    "preferred" keeps a client's calls in one batch, which costs less CPU. Use "spread" if the preferred node is
    saturated. No data moves, and running clients follow the change. In Raft mode, the setting applies only to reads.

    \b
    Examples:
        paxoskv member set-routing spread
    """
    _run(endpoints, timeout, lambda kv: _set_routing(kv, SetRouting(routing), dry_run, as_json))


@member.command(short_help="Cancel the move in progress.")
@endpoints_option
@timeout_option
@_change_options
def abort(endpoints: str, timeout: float, dry_run: bool, as_json: bool) -> None:
    """Cancel the move in progress and keep the previous placement. A node that was joining is removed.

    An abort needs only a majority of the previous replicas, so it also works if a joining node is lost.

    \b
    Examples:
        paxoskv member abort
    """
    _run(endpoints, timeout, lambda kv: _abort(kv, dry_run, as_json))


def _run[T](endpoints: str, timeout: float, action: Callable[[Client], Awaitable[T]]) -> T:
    async def connected() -> T:
        async with connect(endpoints, timeout=timeout) as kv:
            return await action(kv)

    return run_until_sigterm(connected())


class _Progress:
    """Prints progress on standard error when it changes, at a limited rate."""

    def __init__(self) -> None:
        self._line = ""
        self._next_at = 0.0

    def _report(self, line: str) -> None:
        if line != self._line and time.monotonic() >= self._next_at:
            self._line, self._next_at = line, time.monotonic() + _PROGRESS_S
            say(line, err=True)

    def waiting(self, reason: str) -> None:
        self._report(f"waiting: {reason}")

    def moving(self, found: MemberList) -> None:
        if found.waiting_reason:
            self._report(found.waiting_reason)
            return
        done = min([each.progress for each in found.members if each.up and each.state != "leaving"], default=0.0)
        copied = sum([each.copied_keys for each in found.members])
        down = ", ".join([str(each.id) for each in found.members if not each.up])
        self._report(f"moving: {done:.0%}, {copied:,} keys copied" + (f"; unreachable: {down}" if down else ""))


class _Reduction(NamedTuple):
    """A change that leaves fewer copies of each key."""

    before: int
    after: int

    def _tolerated_failures(self) -> list[int]:
        return [copies - majority(range(copies)) for copies in self]

    def needs_consent(self, change: MapChange) -> bool:
        """Whoever removes a node expects to lose its copies, but not to tolerate fewer failures."""
        before, after = self._tolerated_failures()
        return not isinstance(change, Remove) or after < before

    def __str__(self) -> str:
        tolerated = self._tolerated_failures()
        return (
            f"copies of each key: {self.before} -> {self.after}; failures tolerated: {tolerated[0]} -> {tolerated[1]}; "
            "the other copies are deleted"
        )


def _reduction_of(plan: ChangeReply) -> _Reduction | None:
    before = sum([each.before for each in plan.transfers]) // SLOTS
    after = before + sum([each.gains - each.loses for each in plan.transfers]) // SLOTS
    return _Reduction(before, after) if after < before else None


async def _predict_reduction(kv: Client, change: Remove | SetReplicas | ApplyFile) -> _Reduction | None:
    """Work from the map, because a cluster that is moving refuses dry runs but queues the change itself."""
    current = await members.fetch_map(kv, members.excluded_by(change))
    staying = set(current.ids).difference(current.move.leaving if current.move else ())
    replicas = (current.move or current).replicas
    if isinstance(change, Remove):
        staying.difference_update(change.nodes)
    elif isinstance(change, ApplyFile):
        staying, replicas = {node.id for node in change.nodes}, change.replicas or replicas
    else:
        replicas = change.replicas
    before = min(len(current.ranges[0].old), len(current.ranges[0].new))
    after = min(replicas or len(staying), len(staying))
    return _Reduction(before, after) if after < before else None


def _change_with_consent(
    endpoints: str, timeout: float, change: Remove | SetReplicas | ApplyFile, yes: bool, dry_run: bool, as_json: bool
) -> None:
    async def preview(kv: Client) -> _Reduction | None:
        reduction = await _predict_reduction(kv, change)
        if reduction is None or not reduction.needs_consent(change):
            return None
        # Do not ask about a change that is invalid. One that only has to wait is still worth a question.
        with contextlib.suppress(Unavailable):
            for line in _describe_transfers(await members.begin_change(kv, change, dry_run=True)):
                say(line, err=True)
        return reduction

    has_consent = yes
    if can_ask() and not (yes or dry_run or as_json) and (found := _run(endpoints, timeout, preview)):
        say(str(found), err=True)
        require_consent("Continue?", "nothing was changed")
        has_consent = True
    _run(endpoints, timeout, lambda kv: _change(kv, change, dry_run, as_json, has_consent))


async def _change(kv: Client, change: MapChange, dry_run: bool, as_json: bool, has_consent: bool = False) -> None:
    progress = _Progress()
    plan = await members.begin_change(kv, change, dry_run, progress.waiting)
    reduction = _reduction_of(plan)
    if reduction and reduction.needs_consent(change) and not has_consent:
        warn(str(reduction) if dry_run else f"{reduction} (--yes silences this warning)")
    elif reduction and not as_json:
        say(str(reduction), err=True)
    if not as_json:
        _show_plan(plan, dry_run)
    if dry_run:
        found = await members.list_members(kv, members.excluded_by(change))
    else:
        found = await members.finish_change(kv, change, plan, progress.moving)
    if as_json or not dry_run:
        _show_members(found, as_json, dry_run=dry_run, transfers=plan.transfers, warnings=plan.warnings)


async def _set_routing(kv: Client, change: SetRouting, dry_run: bool, as_json: bool) -> None:
    found = before = await members.list_members(kv)
    plan = await members.begin_change(kv, change, dry_run, _Progress().waiting)
    if not dry_run:
        found = await members.finish_change(kv, change, plan)
    if as_json:
        _show_members(found, True, dry_run=dry_run, previous_routing=before.routing, requested_routing=change.routing)
        return
    was = "unchanged" if before.routing == change.routing else f"was {before.routing}"
    click.echo(f"routing: {change.routing} ({was})")
    if dry_run:
        click.echo("dry run: nothing was changed")


async def _abort(kv: Client, dry_run: bool, as_json: bool) -> None:
    was_moving, found = await members.abort_move(kv, dry_run, _Progress().waiting)
    if not as_json:
        click.echo(f"the move {'would be' if dry_run else 'was'} aborted" if was_moving else "no move is in progress")
    _show_members(found, as_json, dry_run=dry_run, aborted=was_moving and not dry_run)


def _describe_transfers(plan: ChangeReply) -> list[str]:
    lines = []
    for each in [each for each in plan.transfers if each.gains or each.loses]:
        shares = f"{each.before / SLOTS:.0%} -> {(each.before + each.gains - each.loses) / SLOTS:.0%} of the keys"
        lines.append(f"node {each.node} gains {each.gains:,} slots and loses {each.loses:,} ({shares})")
    return lines or ["no keys need to move"]


def _show_plan(plan: ChangeReply, dry_run: bool) -> None:
    click.echo("\n".join(_describe_transfers(plan)))
    for warning in plan.warnings:
        warn(warning)
    if dry_run:
        click.echo("dry run: nothing was changed")


def _show_members(found: MemberList, as_json: bool, **fields: object) -> None:
    if as_json:
        click.echo(json.dumps(msgspec.to_builtins(found) | msgspec.to_builtins(fields)))
        return
    rows = [["id", "client", "peer", "zone", "share", "state", "progress" if found.moving else ""]]
    for each in found.members:
        state = each.state if each.up else "down" if each.state == "active" else f"down, {each.state}"
        # An active member without progress waits for the new nodes to start. "0 keys" would read as if it had none.
        has_progress = found.moving and each.state != "leaving" and (each.state != "active" or each.progress)
        progress = f"{each.progress:.0%}, {each.copied_keys:,} keys" if has_progress else ""
        rows.append([str(each.id), each.client, each.peer, each.zone or "-", f"{each.share:.0%}", state, progress])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        click.echo("  ".join(map(str.ljust, row, widths, strict=False)).rstrip())
    spare = found.tolerated_failures
    health = f"further failures tolerated: {spare}" if spare >= 0 else "some keys have no quorum"
    if found.margin_reason:
        health += f", while {printable(found.margin_reason)}"
    routing = f"routing: {found.routing}; " if found.routing not in (None, PREFERRED) else ""
    click.echo(f"map epoch {found.epoch}; replicas: {found.replicas or 'all'}; {routing}{health}")
    if found.waiting_reason:
        click.echo(found.waiting_reason)
    elif found.moving and spare < 0:
        click.echo("start the nodes that are down, or go back to the previous members with `paxoskv member abort`")
    if found.shared_zones:
        warn(f"some keys have several replicas in one zone ({', '.join(found.shared_zones)})")
