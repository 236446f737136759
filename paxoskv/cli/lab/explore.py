"""`paxoskv explore`: model-checks every interleaving of a few operations."""

import json
import sys
from typing import Any

import click

from paxoskv.cli import check_asserts, json_option
from paxoskv.cli.params import Keyword, ListOption
from paxoskv.core.build import COMPILED
from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.errors import ConfigurationError

_DIGITS_MAX = 9
_NODES_MAX = 5
_EXAMPLES = "1: incr a; 2: incr a"


def _parse_operations(
    context: click.Context, parameter: click.Parameter, text: str
) -> tuple[tuple[int, tuple[int, bytes, bytes | int | None, bytes | int | None]], ...]:
    """Parse `1: incr a; 2: cas a new if old` into (node, request) pairs."""
    from paxoskv.check.history import KINDS
    from paxoskv.core import operations

    found = []
    for part in filter(str.strip, text.split(";")):
        node, colon, request = part.partition(":")
        words, _, condition = request.partition(" if ")
        name, *rest = words.split() or [""]
        if (
            not colon
            or not node.strip().isdecimal()
            or len(node.strip()) > _DIGITS_MAX
            or name not in KINDS
            or not rest
        ):
            raise click.BadParameter(
                f"{part.strip()!r} is not an operation; write NODE: KIND KEY [VALUE] [if VALUE], as {_EXAMPLES!r}; "
                f"kinds are {', '.join(KINDS)}"
            )
        kind = operations.KIND_NAMES.index(name)
        value = rest[1] if len(rest) > 1 else None
        try:
            argument: bytes | int | None = value.encode() if value is not None else None
            if kind == operations.INCR:
                argument = int(value or 1)
            expected: bytes | int | None = condition.strip().encode() or None
            if expected is not None and kind in (operations.PUT, operations.DELETE):
                expected = int(expected)
        except ValueError:
            raise click.BadParameter(f"{part.strip()!r}: a number was expected") from None
        if not operations.is_well_formed(kind, argument, expected):
            raise click.BadParameter(f"{part.strip()!r}: {name} does not take these arguments")
        found.append((int(node), (kind, rest[0].encode(), argument, expected)))
    return tuple(found)


def _parse_members(context: click.Context, parameter: click.Parameter, text: str) -> tuple[int, ...]:
    node_id: click.ParamType[Any] = click.IntRange(1, _NODES_MAX)
    return tuple(sorted({node_id.convert(word, parameter, context) for word in text.split(",") if word.strip()}))


@click.command(short_help="Model-check every interleaving of a few operations.")
@click.option("--mode", type=Keyword(MODE_NAMES), default="paxos", show_default=True, help="Consensus protocol.")
@click.option(
    "--operations",
    cls=ListOption,
    default=_EXAMPLES,
    show_default=True,
    callback=_parse_operations,
    help="Client operations, separated by semicolons. Each is `NODE: KIND KEY [VALUE] [if VALUE]`, where KIND is get, "
    "put, delete, cas, incr, append or swap.",
)
@click.option(
    "--nodes", type=click.IntRange(1, _NODES_MAX), metavar="N", default=3, show_default=True, help="Number of nodes."
)
@click.option(
    "--losses",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Maximum number of lost network frames.",
)
@click.option(
    "--duplicates",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Maximum number of duplicated network frames.",
)
@click.option(
    "--crashes",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Maximum number of crashes with restart.",
)
@click.option(
    "--interrupt-first",
    is_flag=True,
    help="With --crashes: crash only the node of the first operation, at any time after it has received it. The other "
    "operations start after the last crash.",
)
@click.option(
    "--ticks",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Maximum number of timer expirations (heartbeats in Raft mode).",
)
@click.option(
    "--forgets",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Paxos only: maximum number of times that deleted keys are garbage-collected.",
)
@click.option(
    "--crowded",
    is_flag=True,
    help="Paxos only: start with node 1 owning every key, each set to 0.",
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Paxos only: let nodes take keys over in one round, which needs at most three nodes.",
)
@click.option(
    "--timeouts",
    type=click.IntRange(0),
    metavar="N",
    default=0,
    show_default=True,
    help="Raft only: maximum number of election timeouts.",
)
@click.option(
    "--begin",
    type=Keyword(["elected", "cold", "earlier-term"]),
    default="elected",
    show_default=True,
    help="Raft only: initial state. elected: node 1 leads. cold: no leader and empty logs. earlier-term: figure "
    "3.7(c) of the Raft dissertation.",
)
@click.option(
    "--move-to",
    cls=ListOption,
    metavar="ID,...",
    default="",
    callback=_parse_members,
    help="Start near the end of a membership change to these nodes, and let its completion race with aborts.",
)
@click.option(
    "--aborts",
    type=click.IntRange(0),
    metavar="N",
    default=1,
    show_default=True,
    help="With --move-to: maximum number of aborts.",
)
@click.option("--slow-disks", is_flag=True, help="Interleave other events between a disk write and its commit.")
@click.option(
    "--states",
    type=click.IntRange(1),
    metavar="N",
    default=200_000,
    show_default=True,
    help="Maximum number of states to visit.",
)
@json_option("Print the result or error as JSON.")
def explore(
    mode: str,
    operations: tuple[tuple[int, tuple[int, bytes, bytes | int | None, bytes | int | None]], ...],
    nodes: int,
    losses: int,
    duplicates: int,
    crashes: int,
    interrupt_first: bool,
    ticks: int,
    forgets: int,
    crowded: bool,
    take_over: bool,
    timeouts: int,
    begin: str,
    move_to: tuple[int, ...],
    aborts: int,
    slow_disks: bool,
    states: int,
    as_json: bool,
) -> None:
    """Model-check the production engine on every interleaving of a few operations.

    A breadth-first search tries all delivery orders and faults within the given bounds. It checks invariants and
    linearizability in every state, reads from every node in quiescent states, and checks Raft's five safety properties
    in Raft mode. It prints the shortest path to any violation. It does not run on the compiled build.

    Exits with 0 if there is no violation, 1 if there is one, and 3 if the search reached --states first.

    \b
    Examples:
        paxoskv explore --operations "1: incr a" --duplicates 1
        paxoskv explore --operations "1: incr a; 2: get a" --losses 1
        paxoskv explore --operations "1: put a x; 2: cas a y if x" --states 50000
        paxoskv explore --operations "1: incr a" --crashes 1 --slow-disks
        paxoskv explore --operations "1: incr a; 1: delete a" --forgets 1
        paxoskv explore --operations "2: put a x; 3: put a y" --crowded
        paxoskv explore --operations "2: incr a" --crowded --take-over --crashes 1
        paxoskv explore --operations "2: incr a; 1: incr a" --crowded \\
            --take-over --crashes 1 --interrupt-first
        paxoskv explore --operations "" --nodes 1 --move-to 1,2 --losses 1
        paxoskv explore --mode raft --operations "1: incr a; 2: get a"
        paxoskv explore --mode raft --operations "1: incr a" --timeouts 1
        paxoskv explore --mode raft --begin cold --operations "" --timeouts 1
        paxoskv explore --mode raft --begin earlier-term --operations "" \\
            --timeouts 1 --states 20000
    """
    check_asserts()
    if COMPILED:
        raise ConfigurationError(
            "this is the compiled build, whose engines cannot be copied; use the "
            "interpreted build from `make install` or `pip install`"
        )
    from paxoskv.sim.explore.search import explore as run
    from paxoskv.sim.explore.world import Bounds

    for node, _ in operations:
        if not 1 <= node <= nodes:
            raise click.UsageError(f"there is no node {node}; there are {nodes}")

    if mode == "paxos" and (timeouts or begin != "elected"):
        raise click.UsageError("--timeouts and --begin need --mode raft")
    if mode == "raft" and forgets:
        raise click.UsageError("--forgets needs --mode paxos")
    if mode == "raft" and crowded:
        raise click.UsageError("--crowded needs --mode paxos")
    if mode == "raft" and take_over:
        raise click.UsageError("--take-over needs --mode paxos")
    if interrupt_first and not (crashes and operations):
        raise click.UsageError("--interrupt-first needs --crashes and an operation")
    if begin == "earlier-term" and nodes != 3:
        raise click.UsageError("--begin earlier-term needs three nodes")
    if move_to and (forgets or crowded or take_over or begin != "elected" or (ticks and mode == "paxos")):
        raise click.UsageError(
            "--move-to excludes --forgets, --crowded, --take-over, --begin and, in Paxos mode, --ticks"
        )
    joining = [node for node in move_to if node > nodes]
    if move_to == tuple(range(1, nodes + 1)) or joining != list(range(nodes + 1, nodes + 1 + len(joining))):
        raise click.UsageError(f"--move-to must change the members, and number new ones consecutively from {nodes + 1}")

    def progress(count: int, depth: int) -> None:
        if sys.stderr.isatty() and not as_json:
            click.echo(f"\rdepth {depth}, {count:,} states", err=True, nl=False)

    bounds = Bounds(
        operations,
        nodes=nodes,
        losses=losses,
        duplicates=duplicates,
        crashes=crashes,
        interrupt_first=interrupt_first,
        ticks=ticks,
        slow_disks=slow_disks,
        states_max=states,
        mode=mode,
        forgets=forgets,
        crowded=crowded,
        take_over=take_over,
        timeouts=timeouts,
        begin=begin,
        move_to=move_to,
        aborts=aborts,
    )
    found = run(bounds, progress)
    if as_json:
        click.echo(
            json.dumps(
                {
                    "states": found.states,
                    "transitions": found.transitions,
                    "depth": found.depth,
                    "complete": found.complete,
                    "violation": found.violation or None,
                    "trace": found.trace,
                    "seconds": round(found.seconds, 3),
                }
            )
        )
    else:
        if sys.stderr.isatty():
            click.echo(err=True)
        click.echo(
            f"{found.states:,} states, {found.transitions:,} transitions, depth {found.depth}, {found.seconds:.1f} s"
        )
        if found.violation:
            click.echo(f"violation: {found.violation}")
            for number, step in enumerate(found.trace, 1):
                click.echo(f"{number:3}. {step}")
        elif found.complete:
            click.echo("no violation within these bounds")
        else:
            click.echo("no violation so far; --states ended the search before all states were seen")
    raise SystemExit(1 if found.violation else 0 if found.complete else 3)
