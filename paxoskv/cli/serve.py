"""`paxoskv serve`: run one node."""

import os
import signal
from pathlib import Path
from types import FrameType
from typing import NoReturn

import click

from paxoskv.cli import check_asserts, json_option
from paxoskv.cli.params import Keyword, Size, UserPath
from paxoskv.cli.streams import warn
from paxoskv.net import loops
from paxoskv.paxos.ballot import STEP_MAX
from paxoskv.server import config
from paxoskv.server.logs import LEVELS
from paxoskv.server.signals import shutdown_signals


@click.command(short_help="Run one node of a cluster.")
@click.option(
    "--config",
    "config_path",
    required=True,
    envvar="PAXOSKV_CONFIG",
    type=UserPath(dir_okay=False),
    help="Path of the cluster.toml shared by all nodes.",
)
@click.option(
    "--node", type=int, metavar="ID", required=True, envvar="PAXOSKV_NODE", help="This node's id in cluster.toml."
)
@click.option("--data", envvar="PAXOSKV_DATA", metavar="DIR", help="Data directory.  [default: from cluster.toml]")
@click.option(
    "--listen-client", envvar="PAXOSKV_LISTEN_CLIENT", metavar="HOST:PORT", help="Address to bind for clients."
)
@click.option("--listen-peer", envvar="PAXOSKV_LISTEN_PEER", metavar="HOST:PORT", help="Address to bind for peers.")
@click.option(
    "--advertise-client",
    envvar="PAXOSKV_ADVERTISE_CLIENT",
    metavar="HOST:PORT",
    help="Client address that this node reports. Also set it in the other nodes' cluster.toml.",
)
@click.option(
    "--advertise-peer",
    envvar="PAXOSKV_ADVERTISE_PEER",
    metavar="HOST:PORT",
    help="Peer address shown in logs and status. Peers dial the address in their own cluster.toml.",
)
@click.option(
    "--cache-bytes",
    type=Size(),
    default="256m",
    show_default=True,
    envvar="PAXOSKV_CACHE_BYTES",
    help="Size of the record cache, such as 512m or 1.5Gi.",
)
@click.option(
    "--journal-bytes",
    type=Size(),
    default="32m",
    show_default=True,
    envvar="PAXOSKV_JOURNAL_BYTES",
    help="Journal size that triggers a checkpoint. Bounds recovery time.",
)
@click.option(
    "--operations-max",
    # Upper bound: each operation may use two of a ballot's sequence numbers, and all nodes forward to one owner. Lower
    # bound: a multi-key Redis command must fit on an idle node.
    type=click.IntRange(1024, STEP_MAX // 8),
    metavar="N",
    default=65_536,
    show_default=True,
    envvar="PAXOSKV_OPERATIONS_MAX",
    help="Maximum operations in flight. Further ones are rejected as overloaded.",
)
@click.option(
    "--log-level",
    type=Keyword(LEVELS, aliases={"warn": "warning"}),
    default="info",
    show_default=True,
    envvar="PAXOSKV_LOG_LEVEL",
    help="Minimum severity to log.",
)
@click.option(
    "--fault-injection",
    is_flag=True,
    envvar="PAXOSKV_FAULT_INJECTION",
    help="Let any client inject disk stalls and clock jumps. Never use this in production.",
)
@click.option(
    "--lease-reads",
    is_flag=True,
    envvar="PAXOSKV_LEASE_READS",
    help="Raft only: serve reads under a leader lease. Set it on all nodes. Reads can be stale if clock rates "
    "differ by 10% or more.",
)
@click.option(
    "--redis-serial",
    is_flag=True,
    envvar="PAXOSKV_REDIS_SERIAL",
    help="Run each Redis connection's commands one at a time. Preserves pipeline order across keys, at one round "
    "trip per command.",
)
@click.option(
    "--trace",
    type=UserPath(),
    envvar="PAXOSKV_TRACE",
    help="Write an event trace for `paxoskv film` to this file, or to node-ID.jsonl in this directory.",
)
@click.option(
    "--trace-bytes",
    type=Size(),
    default="16m",
    show_default=True,
    envvar="PAXOSKV_TRACE_BYTES",
    help="Maximum trace size. The file is rotated at half this size, and one old file is kept.",
)
@click.option("--stop-with-stdin", is_flag=True, hidden=True, help="Stop when standard input ends.")
@json_option("Report an error as one JSON object.")
def serve(
    config_path: Path,
    node: int,
    data: str | None,
    listen_client: str | None,
    listen_peer: str | None,
    advertise_client: str | None,
    advertise_peer: str | None,
    cache_bytes: int,
    journal_bytes: int,
    operations_max: int,
    log_level: str,
    fault_injection: bool,
    lease_reads: bool,
    redis_serial: bool,
    trace: Path | None,
    trace_bytes: int,
    stop_with_stdin: bool,
    as_json: bool,
) -> None:
    """Run one node in the foreground until SIGTERM or Ctrl-C.

    All nodes read the same cluster.toml. `paxoskv cluster` generates one that you can adapt.

    \b
    Examples:
        paxoskv serve --config cluster.toml --node 2
        PAXOSKV_CONFIG=cluster.toml PAXOSKV_NODE=2 paxoskv serve

    Every option has an environment variable: --cache-bytes 1g is PAXOSKV_CACHE_BYTES=1g.

    On SIGTERM the node finishes pending operations and exits with 0. After a failed disk commit it exits with 70 and
    can safely be restarted.
    """
    # Until the node installs its own handlers, there is nothing to clean up.
    for number in shutdown_signals():
        signal.signal(number, _leave)
    check_asserts()
    # This import is slow, so it follows the signal handlers.
    from paxoskv.server import resources, run

    given = {
        "data": data,
        "listen_client": listen_client,
        "listen_peer": listen_peer,
        "client": advertise_client,
        "peer": advertise_peer,
    }
    options = config.Options(
        cache_bytes,
        journal_bytes,
        operations_max,
        log_level,
        fault_injection,
        {name: value for name, value in given.items() if value is not None},
        stop_with_stdin,
        lease_reads,
        trace,
        trace_bytes,
        redis_serial,
    )
    cluster = config.load(config_path)
    if warning := config.override(cluster.node(node), options.overrides).data_setting.expand().warning:
        warn(warning)
    # Closing the loop also starts a thread, so this wraps the whole run.
    with resources.threads_explained():
        code = loops.run(lambda: run.serve(cluster, node, options))
    raise SystemExit(code)


def _leave(number: int, frame: FrameType | None) -> NoReturn:
    # SystemExit could be swallowed during an import, for example in a weakref callback, and the node would keep
    # running.
    os._exit(0)
