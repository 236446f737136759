"""`paxoskv bench`: a load generator."""

import asyncio
import contextlib
import dataclasses
import json
import os
import secrets
import time
from collections.abc import Iterator
from typing import Any

import click
from click.core import ParameterSource
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

from paxoskv import sync
from paxoskv.cli import DEFINITE_ERROR, Seconds, json_option, make_console
from paxoskv.cli.data.keys import endpoints_option
from paxoskv.cli.ending import require_main_thread
from paxoskv.cli.lab.workload import plan_of, workload_options
from paxoskv.cli.params import Keyword
from paxoskv.client.nodes.endpoints import parse_endpoints
from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.children import Show
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.processes import run as run_load
from paxoskv.tools.load.transfers import read_total
from paxoskv.tools.load.workers import WORKERS_MAX


@click.command(short_help="Measure throughput and latency.")
@endpoints_option
@click.option(
    "--duration",
    type=Seconds(0.1),
    metavar="SECONDS",
    default=10.0,
    show_default=True,
    help="Length of the measurement.",
)
@click.option(
    "--driver",
    type=Keyword(["generator", "client", "client-each", "blocking", "workers"]),
    default="generator",
    show_default=True,
    help="generator pipelines raw requests to measure server capacity. client runs tasks that share one Python client "
    "with default settings, like an application. client-each gives each task its own client and connections. "
    "blocking runs threads that share one blocking client. workers forks a process with its own blocking client for "
    "each of --clients. The last two support only --op put or incr in a closed loop.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, WORKERS_MAX),
    metavar="N",
    help="Fork N processes that each make one blocking call at a time, like Gunicorn or Celery workers, and also "
    "report their CPU time per call. Short for --driver workers --clients N.",
)
@click.option(
    "--pause",
    type=Seconds(0, 3600),
    metavar="SECONDS",
    default=0.0,
    help="Time that each worker waits between its calls, such as 50ms. Needs --workers.  [default: none]",
)
@click.option(
    "--retry-writes/--no-retry-writes",
    default=True,
    help="Let the Python client resend a write through another node after a failure. --driver generator never "
    "resends.  [default: retry-writes]",
)
@click.option(
    "--transaction",
    is_flag=True,
    help="Change two keys atomically in each write. --op incr and --op rmw then transfer amounts between keys, and "
    "their total is checked. Needs --driver client or client-each.",
)
@workload_options
@click.option(
    "--timeline",
    is_flag=True,
    help="Add the start time, counts per 10 ms and each client's longest gap to --json. With --rate and the client "
    "driver, also add the slowest call and the failures among the calls that began in each 10 ms. Prints 'measuring' "
    "on standard error when the load starts.",
)
@json_option("Print the result or error as JSON.")
def bench(
    endpoints: str,
    duration: float,
    driver: str,
    workers: int | None,
    pause: float,
    retry_writes: bool,
    transaction: bool,
    timeline: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Measure the throughput, latency and errors of a running cluster. Ctrl-C stops early.

    The benchmark overwrites keys that start with --prefix. The generator connects only to --endpoints, so list
    every node.

    \b
    Examples:
        paxoskv bench                            # 256 clients write for 10 s
        paxoskv bench --driver client            # through the Python client
        paxoskv bench --workers 64 --pause 50ms  # like a pre-fork web server
        paxoskv bench --read-ratio 0.9           # mostly reads
        paxoskv bench --rate 20000               # latency at 20,000 a second
        paxoskv bench --clients 96 --op incr --distribution one-key
                                                 # a hot key through all nodes
        paxoskv bench --op scan --distribution zipf --value-size 1000
                                                 # YCSB's workload E
        paxoskv bench --driver client --transaction --op rmw
                                                 # transfers between two keys

    Latency covers successful operations, including those still in flight at the end. The longest gap is the longest
    time without a success for one client, or for one process with --rate.

    Exits with 3 if no operation succeeds, if a load process dies, or if the final value of a one-key counter or the
    total after transfers is wrong or unreadable.
    """
    if workers:
        if _is_given("clients") or (_is_given("driver") and driver != "workers"):
            raise click.UsageError("--workers sets --driver and --clients; omit those")
        driver, options["clients"] = "workers", workers
    if driver == "workers":
        if options["processes"] not in (1, options["clients"]):
            raise click.UsageError("each worker is a process of its own; omit --processes")
        if options["clients"] > WORKERS_MAX:
            raise click.UsageError(f"--driver workers forks at most {WORKERS_MAX} processes; lower --clients")
        options["processes"] = options["clients"]
    elif pause:
        raise click.UsageError("--pause applies only to workers; add --workers")
    if driver not in ("generator", "client") and options["route"]:
        raise click.UsageError("--route applies only to --driver generator and --driver client")
    plan = plan_of(list(map(str, parse_endpoints(endpoints))), duration, **options)
    plan = dataclasses.replace(
        plan,
        driver=driver,
        retry_writes=retry_writes,
        transaction=transaction,
        timeline=timeline,
        pause_s=pause,
        route=plan.route if driver == "generator" else options["route"] or "key",
    )
    if driver in ("blocking", "workers") and (plan.rate or transaction or plan.op not in ("put", "incr")):
        raise click.UsageError(
            f"--driver {driver} supports neither --rate, --transaction, --op rmw nor --op scan; use --driver client"
            + (" and --clients instead of --workers" if workers else "")
        )
    if pause >= duration:
        click.echo(f"warning: a pause of {pause:g} s outlasts the run; for milliseconds, write 50ms", err=True)
    if transaction:
        _check_transaction(plan)
    processes = plan.parts
    counted = plan.op == "incr" and plan.distribution == "one-key"
    if counted:
        # Use a unique key, so that only this run's increments are counted.
        plan = dataclasses.replace(plan, prefix=f"{plan.prefix}{secrets.token_hex(4)}/")
    outcome = _run(plan, processes)
    result = {
        **outcome.to_json(),
        "clients": plan.clients,
        "processes": processes,
        "route": plan.route,
        "driver": driver,
    }
    if driver == "workers":
        result["pause_s"] = pause
    if counted:
        result["counter"] = _count(plan, outcome)
    if plan.transfers:
        result["total"] = _total(plan)
    if as_json:
        click.echo(json.dumps(result))
    else:
        _print(plan, processes, result)
    if not outcome.operations:
        click.echo("no operation succeeded", err=True)
    if not outcome.operations or any(not result[name]["correct"] for name in ("counter", "total") if name in result):
        raise SystemExit(DEFINITE_ERROR)


def _is_given(option: str) -> bool:
    return click.get_current_context().get_parameter_source(option) is ParameterSource.COMMANDLINE


def _check_transaction(plan: Plan) -> None:
    if plan.driver == "generator":
        raise click.UsageError("--transaction needs the Python client; add --driver client")
    if plan.op == "scan" or plan.distribution == "latest":
        raise click.UsageError("--transaction changes existing keys; --op scan and --distribution latest insert keys")
    if plan.keys < 2 or plan.distribution == "one-key":
        raise click.UsageError("--transaction needs at least two keys; change --keys or --distribution")
    if plan.transfers and not plan.load:
        raise click.UsageError("--transaction checks the total of transfers, so keys must start at 0; omit --no-load")


def _run(plan: Plan, processes: int) -> Outcome:
    require_main_thread()
    with _progress(plan) as show:
        return run_load(plan, processes, show)


@contextlib.contextmanager
def _progress(plan: Plan) -> Iterator[Show]:
    """Show a progress bar on terminals. With --timeline, also announce the start on standard error."""
    console = make_console(stderr=True)
    columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    # Automatic refreshing needs a thread, and a process with threads cannot safely fork workers.
    progress = Progress(*columns, console=console, auto_refresh=False, transient=True, disable=not console.is_terminal)
    with progress:
        bar = progress.add_task("starting", total=plan.warmup_s + plan.duration_s)
        before = (time.monotonic(), 0)
        begun = False

        def show(operations: int) -> None:
            nonlocal before, begun
            now = time.monotonic()
            if begun:
                speed = (operations - before[1]) / (now - before[0])
                text = f"{speed:,.0f} operations/s" if operations else "warming up"
                progress.update(bar, advance=now - before[0], description=text, refresh=True)
            elif plan.timeline:
                click.echo("measuring", err=True)
            begun = True
            before = (now, operations)

        yield show


def _count(plan: Plan, outcome: Outcome) -> dict[str, Any]:
    least, most = outcome.acknowledged_increments, outcome.acknowledged_increments + outcome.unknown_increments
    counter: dict[str, Any] = {"acknowledged": least, "unknown": outcome.unknown_increments}
    try:
        with sync.connect(plan.endpoints, timeout=10) as kv:
            final = int(kv.get(os.fsencode(f"{plan.prefix}0")).value or 0)
    except PaxosKVError as error:  # Report the measurements anyway.
        return counter | {"final": None, "correct": None, "error": str(error)}
    return counter | {"final": final, "correct": least <= final <= most}


def _total(plan: Plan) -> dict[str, Any]:
    try:
        final = asyncio.run(read_total(plan))
    except PaxosKVError as error:  # Report the measurements anyway.
        return {"final": None, "correct": None, "error": str(error)}
    return {"final": final, "correct": final == 0}


def _print(plan: Plan, processes: int, result: dict[str, Any]) -> None:
    operations = result["operations"]
    who = f"{plan.rate:,.0f} a second" if plan.rate else f"{plan.clients:,} clients"
    who += f", {processes} process{'es' * (processes > 1)}"
    if plan.driver == "workers":
        who = f"{processes} worker{'s' * (processes > 1)}"
        who += f" with pauses of {plan.pause_s * 1000:,.10g} ms" if plan.pause_s else ""
    written, read = ("inserts", "scans") if plan.op == "scan" else (f"{plan.op}s", "gets")
    if plan.transaction:
        written = f"two-key {written}"
    what = read if plan.read_ratio == 1 else written
    if 0 < plan.read_ratio < 1:
        what += f" and {100 * plan.read_ratio:g}% {read}"
    keys = "one key" if plan.distribution == "one-key" else f"{plan.keys:,} keys, {plan.distribution}"
    table = Table(show_header=False)
    table.add_row("load", f"{who}: {what}, {keys}")
    table.add_row("operations", f"{operations:,} in {result['duration_s']:,.1f} s")
    table.add_row("operations/s", f"{result['ops_per_s']:,.0f}")
    if "keys_per_scan" in result:
        table.add_row("keys per scan", f"{result['keys_per_scan']:,.1f}")
    for name, key in (("p50", "p50_ms"), ("p90", "p90_ms"), ("p99", "p99_ms"), ("p99.9", "p999_ms"), ("max", "max_ms")):
        table.add_row(f"latency {name} (ms)", f"{result[key]:,.2f}")
    table.add_row("longest gap (ms)", f"{result['longest_gap_ms']:,.2f}")
    if "client_cpu_us" in result:
        table.add_row("client CPU per call (µs)", f"{result['client_cpu_us']:,.0f}")
    errors = ", ".join(f"{name} {count:,}" for name, count in result["errors"].items())
    table.add_row("errors", Text(errors, "red") if errors else Text("none"))
    for address, count in result["coordinators"].items():
        table.add_row(f"through {address}", f"{count:,} ({count / operations:.0%})")
    verdicts = {True: Text("correct"), False: Text("WRONG", "red"), None: Text("could not be checked")}
    if total := result.get("total"):
        text = Text(f"{total.get('error') or format(total['final'], ',')}: ")
        table.add_row("total of all keys", text + verdicts[total["correct"]])
    if counter := result.get("counter"):
        final = counter.get("error") or f"{counter['final']:,}"
        text = Text(f"{final}; {counter['acknowledged']:,} acknowledged, {counter['unknown']:,} unknown: ")
        table.add_row("final value", text + verdicts[counter["correct"]])
    make_console().print(table)
