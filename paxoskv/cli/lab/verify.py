"""`paxoskv verify`: inject faults into a live cluster and check the history."""

import contextlib
import itertools
import json
import os
import re
import secrets
import time
from pathlib import Path

import click
from click.core import ParameterSource

from paxoskv.cli import Number, Seconds, is_given, json_option, make_folder, streams
from paxoskv.cli.data.keys import login_options
from paxoskv.cli.ending import interrupt_on_sigterm, require_main_thread, run_until_sigterm, terminate_on_hangup
from paxoskv.cli.params import Keyword, ListOption, UserPath
from paxoskv.client.nodes.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.client.nodes.endpoints import parse_endpoints
from paxoskv.core.engine import MODE_NAMES

_DEFAULT_FAULTS = ("kill", "pause", "partition", "slow-link", "disk-stall", "clock")
_FAULTS = (*_DEFAULT_FAULTS, "membership")
# Transactions on the same keys run one at a time, so more clients would only add timeouts.
_TRANSACTION_CLIENTS = 12
_RUN_NAME_BYTES = 6
_EXIT_CODES = {"ok": 0, "illegal": 1, "unknown": 3}


def _faults(context: click.Context, parameter: click.Parameter, text: str) -> tuple[str, ...]:
    names = tuple(text.lower().replace(",", " ").split())
    if names == ("none",):
        return ()
    for name in names:
        if name not in _FAULTS:
            raise click.BadParameter(f"there is no fault {name!r}; there are {', '.join(_FAULTS)}, and none")
    return names


@click.command(short_help="Check a live cluster for linearizability under faults.")
@click.option(
    "--out",
    type=UserPath(file_okay=False),
    help="New directory for the history, report and summary.  [default: verify, verify-2, ...]",
)
@click.option("--nodes", type=click.IntRange(1, 9), metavar="N", default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--replicas", type=click.IntRange(1, 9), metavar="N", help="Paxos only: nodes that store each key.  [default: all]"
)
@click.option("--mode", type=Keyword(MODE_NAMES), default="paxos", show_default=True, help="Consensus protocol.")
@click.option(
    "--duration",
    type=Seconds(0.5),
    metavar="SECONDS",
    default=30.0,
    show_default=True,
    help="Duration of the load and faults.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, 10_000),
    metavar="N",
    default=24,
    show_default=True,
    help="Number of concurrent clients.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, 1000),
    metavar="N",
    default=8,
    show_default=True,
    help="Number of keys. Fewer keys mean more contention.",
)
@click.option(
    "--workload",
    type=Keyword(["mixed", "register", "counter", "append", "contended", "churn"]),
    default="mixed",
    show_default=True,
    help="Writes to mix with the reads. mixed has every kind. register has put, delete, cas and swap. counter has "
    "only incr. append has only appends. contended has mostly cas and incr. churn deletes keys often.",
)
@click.option(
    "--transactions",
    is_flag=True,
    help="Test transactions with list-append and bank workloads. Combines with every option but --workload, "
    f"and lowers the default of --clients to {_TRANSACTION_CLIENTS}.",
)
@click.option(
    "--faults",
    cls=ListOption,
    metavar="NAME,...",
    default=",".join(_DEFAULT_FAULTS),
    show_default=True,
    callback=_faults,
    help="Comma-separated faults to inject, or none. Add membership to remove, replace and add nodes throughout.",
)
@click.option("--locks/--no-locks", default=True, show_default=True, help="Also test a lock and a semaphore.")
@click.option(
    "--seed", type=int, metavar="N", default=1, show_default=True, help="Random seed for the workload and faults."
)
@click.option(
    "--endpoints",
    cls=ListOption,
    metavar="HOST:PORT,...",
    help="Test a running cluster. No faults are injected by default. Give --fault-command, or the --faults disk-stall "
    "and clock if its nodes run with --fault-injection.",
)
@login_options
@click.option(
    "--prefix",
    default="paxoskv-verify/",
    show_default=True,
    metavar="PREFIX",
    help="With --endpoints: each run adds a random name to this prefix, uses only keys under it, and deletes them.",
)
@click.option(
    "--fault-command",
    "fault_commands",
    nargs=3,
    multiple=True,
    metavar="NAME START HEAL",
    help="With --endpoints: shell commands that start and heal a fault on the node at $FAULT_HOST and $FAULT_PORT. "
    "HEAL also runs if START fails or verify is interrupted. Repeat the option for several faults, which take turns.",
)
@click.option(
    "--fault-duration",
    type=Seconds(0, min_open=True),
    metavar="SECONDS",
    default=5.0,
    show_default=True,
    help="Time between START and HEAL of a --fault-command, and between HEAL and the next START.",
)
@click.option(
    "--fault-timeout",
    type=Seconds(0, min_open=True),
    metavar="SECONDS",
    default=60.0,
    show_default=True,
    help="Time after which START or HEAL is killed and counts as failed.",
)
@click.option(
    "--rate",
    type=Number(0, min_open=True),
    metavar="N",
    help="Begin at most N operations, transactions and lock acquires per second in total.  [default: no limit]",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    help="Base of the cluster's port range.  [default: a free range]",
)
@click.option("--trace", is_flag=True, help="Also write all nodes' events to trace.jsonl, for `paxoskv film`.")
@json_option("Print summary.json.")
def verify(
    out: Path | None,
    nodes: int,
    replicas: int | None,
    mode: str,
    duration: float,
    clients: int,
    keys: int,
    workload: str,
    transactions: bool,
    faults: tuple[str, ...],
    locks: bool,
    seed: int,
    endpoints: str | None,
    prefix: str,
    fault_commands: tuple[tuple[str, str, str], ...],
    fault_duration: float,
    fault_timeout: float,
    rate: float | None,
    base_port: int | None,
    trace: bool,
    as_json: bool,
) -> None:
    """Inject faults into a live cluster and check that its history is linearizable.

    Starts a local cluster and runs a workload under faults. It then heals the cluster, reads every key through every
    node, and writes history.jsonl, report.html and summary.json to --out. Ctrl-C stops early and checks the history so
    far.

    Other clients compete for a lock and a semaphore. The number of holders must stay within the limit, and fencing
    tokens must increase. Their history and report are locks.jsonl and locks.html.

    With --transactions, half of the clients append to lists and read them, and the others transfer money between
    accounts and audit them. --keys sets the number of lists and of accounts. Both histories must be strictly
    serializable. They are saved as list-append.jsonl and bank.jsonl, each with an HTML report.

    Exits with 0 if no history has a violation, 1 if one has, and 3 if the run is undecided: a check gave up, no write
    was acknowledged, a fault command failed, or a node did not recover or missed a final read.

    \b
    Examples:
        paxoskv verify
        paxoskv verify --seed 7 --faults kill,partition --out verify-7
        paxoskv verify --transactions --mode raft
        paxoskv verify --nodes 7 --replicas 3 \\
            --faults membership,kill,pause,partition
        paxoskv verify --endpoints 127.0.0.1:7401,127.0.0.1:7402 --faults none
        paxoskv verify --endpoints kv1:7401,kv2:7401,kv3:7401 --rate 200 \\
            --fault-command stop \\
            'ssh "$FAULT_HOST" systemctl stop paxoskv' \\
            'ssh "$FAULT_HOST" systemctl start paxoskv'

    Of the faults, kill is SIGKILL followed by a restart, and pause is SIGSTOP. Proxies between the nodes add delays,
    resets and one-way or two-way partitions. disk-stall delays a node's disk writes, and clock makes its clock jump.
    A seed fixes the faults and operations, but not their exact timing.
    """
    from paxoskv.cli.lab.verify_output import show, show_interruption
    from paxoskv.tools.verify.availability import SEVERAL
    from paxoskv.tools.verify.fault_commands import FaultCommand
    from paxoskv.tools.verify.leftovers import Leftovers
    from paxoskv.tools.verify.nemesis import WITHOUT_PROCESSES
    from paxoskv.tools.verify.plan import Plan
    from paxoskv.tools.verify.run import judge, record

    if transactions:
        if is_given("workload"):
            raise click.UsageError("--transactions runs its own workloads; omit --workload")
        if keys < 2:
            raise click.UsageError("--transactions needs --keys of at least 2")
        if not is_given("clients"):
            clients = _TRANSACTION_CLIENTS
        if clients < 2:
            raise click.UsageError("--transactions needs --clients of at least 2, one for each workload")
    if endpoints:
        for name in ("nodes", "replicas", "mode", "base_port"):
            if is_given(name):
                option = f"--{name.replace('_', '-')}"
                raise click.UsageError(
                    f"{option} applies only to a cluster that verify starts; omit it with --endpoints"
                )
        if not is_given("faults"):
            faults = ()
        elif impossible := [name for name in faults if name not in WITHOUT_PROCESSES]:
            raise click.UsageError(
                f"a running cluster cannot be given {', '.join(impossible)}; "
                f"{', '.join(WITHOUT_PROCESSES)} can, if its nodes run with --fault-injection"
            )
        if trace:
            raise click.UsageError("a running cluster writes its own traces: `paxoskv serve --trace`")
        if not prefix.isprintable():
            raise click.UsageError("--prefix must be printable text")
    else:
        _refuse("--endpoints", "user", "tls_ca", "prefix", "fault_commands")
        # Exported credentials belong to another cluster. Joining nodes would inherit them too.
        for variable in (CA_VARIABLE, USER_VARIABLE, PASSWORD_VARIABLE):
            os.environ.pop(variable, None)
    if not fault_commands:
        _refuse("--fault-command", "fault_duration", "fault_timeout")
    elif "disk-stall" in faults:
        raise click.UsageError(
            "a disk stall cannot be ended while a --fault-command cuts off its node; use them in separate runs"
        )
    _check_fault_commands(fault_commands, {SEVERAL, *faults})
    if "membership" in faults and nodes == 1:
        raise click.UsageError("the membership fault needs at least two nodes")
    require_main_thread()
    out = out or _free_folder()
    make_folder(out, "another --out")
    plan = Plan(
        out,
        nodes,
        mode,
        duration,
        clients,
        keys,
        workload,
        faults,
        seed,
        list(map(str, parse_endpoints(endpoints))) if endpoints else (),
        base_port,
        trace,
        replicas,
        locks,
        transactions,
        prefix=f"{prefix}{secrets.token_hex(_RUN_NAME_BYTES)}/".encode() if endpoints else b"",
        rate=rate or 0.0,
        fault_commands=[FaultCommand(*each) for each in fault_commands],
        fault_duration_s=fault_duration,
        fault_timeout_s=fault_timeout,
    )
    began, leftovers = time.monotonic(), Leftovers()

    def say(text: str) -> None:
        if not as_json:
            streams.say(f"{time.monotonic() - began:6.1f} s  {text}", err=True)

    try:
        with terminate_on_hangup():
            recording = run_until_sigterm(record(plan, say, streams.warn, leftovers))
        # Outside the loop, in which a signal only cancels a task at its next await.
        with interrupt_on_sigterm():
            report = judge(recording, say)
    except BaseException as error:
        leftovers.report(streams.warn)
        if isinstance(error, KeyboardInterrupt):
            show_interruption(out)
        with contextlib.suppress(OSError):
            out.rmdir()  # Free the name if nothing was written.
        raise
    if as_json:
        click.echo(json.dumps(report.to_json()))
    else:
        show(report)
    for warning in recording.warnings:
        streams.warn(warning)
    raise SystemExit(_EXIT_CODES[report.verdict.value])


def _refuse(missing: str, *names: str) -> None:
    """Refuse the flags of these parameters, which have no effect without the option `missing`."""
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and context.get_parameter_source(parameter.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{parameter.opts[0]} needs {missing}")


def _check_fault_commands(commands: tuple[tuple[str, str, str], ...], taken: set[str]) -> None:
    for name, start, heal in commands:
        if not re.fullmatch(r"\w[\w.-]*", name):
            raise click.UsageError(f"--fault-command takes NAME START HEAL, and NAME is one word, not {name!r}")
        if name in taken:
            raise click.UsageError(f"the fault name {name!r} is in use; give --fault-command another")
        # A forgotten HEAL would take the next option's place, and the fault would never end.
        if any(not command.strip() or command.startswith("-") for command in (start, heal)):
            raise click.UsageError(f"--fault-command {name} needs two commands, START and HEAL")
        taken.add(name)


def _free_folder() -> Path:
    """Return the first unused name of verify, verify-2, ..."""
    names = itertools.chain(["verify"], (f"verify-{number}" for number in itertools.count(2)))
    return next(path for path in map(Path, names) if not path.exists())
