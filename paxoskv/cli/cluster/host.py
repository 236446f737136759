"""`paxoskv host`: run all nodes of this host."""

import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from paxoskv.cli import json_option
from paxoskv.cli.cluster.service import ServiceCommand, exit_on_shutdown_signals
from paxoskv.cli.params import config_option

if TYPE_CHECKING:
    from paxoskv.host.directories import Host


def host_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that select a host's nodes."""
    name = click.option(
        "--name",
        metavar="HOST",
        envvar="PAXOSKV_NODE",
        help="This host's name or address in cluster.toml, or the id of one of its nodes.  [default: the host name]",
    )
    data = click.option(
        "--data",
        metavar="DIR",
        envvar="PAXOSKV_DATA",
        help="Data directory of the host's first node. The others are beside it.  [default: from cluster.toml]",
    )
    return config_option(name(data(command)))


def describe_host(config_path: Path, name: str | None, data: str | None) -> Host:
    """Return the host that these options and this process's variables describe."""
    from paxoskv.host.directories import DATA, Host

    if data == "":
        raise click.UsageError("--data is empty; name the first node's directory, or leave the option out")
    return Host(config_path, (name or socket.gethostname()).strip(), {**os.environ, DATA: data or ""})


@click.command(
    cls=ServiceCommand,
    short_help="Run all nodes of this host, one for each core to use.",
    context_settings={"ignore_unknown_options": True},  # A node's errors name options of `serve`.
)
@host_options
@click.option(
    "--stop-when-safe",
    is_flag=True,
    envvar="PAXOSKV_STOP_WHEN_SAFE",
    help="After SIGTERM, keep serving until the stop of all these nodes costs no quorum, as for `paxoskv serve`.",
)
@json_option("Report an error as one JSON object.")
@click.argument("options", metavar="[SERVE_OPTION...]", nargs=-1, type=click.UNPROCESSED)
def host(
    config_path: Path, name: str | None, data: str | None, stop_when_safe: bool, as_json: bool, options: tuple[str, ...]
) -> None:
    """Run this host's nodes in the foreground until SIGTERM or Ctrl-C.

    The command runs every member in the host's data directories, and starts the nodes that cluster.toml adds as soon as
    the file changes. It restarts a node that ends or hangs. If the file is invalid or outdated, the members start with
    their saved settings; `paxoskv config check` finds such a mistake before a rollout.

    A node uses one core. `paxoskv config set-nodes-per-host` changes how many nodes each host has.

    The nodes get all other options and all variables of `paxoskv serve`. A variable for an address or for the data
    directory describes the first node. The other nodes use the next ports, and directories named by their client ports.

    \b
    Examples:
        paxoskv host --config cluster.toml
        paxoskv host --config cluster.toml --name host-a --cache-bytes auto

    Exits with 0 after a clean stop or once the cluster has removed all nodes, with 2 if the settings let no node start,
    and with 3 if no node has a usable data directory.
    """
    exit_on_shutdown_signals()
    # These imports are slow, so they follow the signal handlers.
    from paxoskv.host.children import Children
    from paxoskv.host.supervisor import Supervisor
    from paxoskv.runtime.logs import NodeLog
    from paxoskv.tools.local.launcher import own_python

    command = [*own_python(), "-m", "paxoskv", "serve", "--stop-with-stdin", "--stop-with-host", *options]
    command += ["--stop-when-safe"] if stop_when_safe else []
    log = NodeLog("host", "info")
    try:
        code = Supervisor(describe_host(config_path, name, data), Children(command), log).run()
    finally:
        log.flush()
    raise SystemExit(code)
