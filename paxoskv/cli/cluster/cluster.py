"""`paxoskv cluster`: a whole cluster on this machine."""

import asyncio
import contextlib
import json
import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FrameType

import click

from paxoskv.cli import format_command, json_option
from paxoskv.cli.ending import require_main_thread
from paxoskv.cli.params import ElectionTimeout, Keyword, Size, UserPath
from paxoskv.cli.streams import discard_blocked_output, warn
from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.errors import ConfigurationError, PaxosKVError
from paxoskv.server import config
from paxoskv.storage.directory import lost_votes
from paxoskv.tools.local import launcher, roster

_POLL_S = 0.1
_EXIT_RESTART = 70
_ENVIRONMENT_NAME = "client.env"
_CREDENTIALS = ("PAXOSKV_TLS_CA", "PAXOSKV_USER", "PAXOSKV_PASSWORD")


@click.command(short_help="Run a whole cluster on this machine.")
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    metavar="N",
    envvar="PAXOSKV_NODES",
    help="Number of nodes.  [default: 3, or from DIR]",
)
@click.option(
    "--dir",
    "folder",
    type=UserPath(),
    metavar="DIR",
    required=True,
    envvar="PAXOSKV_DIR",
    help="Directory for data, logs and cluster.toml. Created if missing.",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65_000),
    metavar="PORT",
    envvar="PAXOSKV_BASE_PORT",
    help="Node i listens for clients on PORT+i and for peers on PORT+100+i.  [default: 7400, or from DIR]",
)
@click.option(
    "--mode", type=Keyword(MODE_NAMES), envvar="PAXOSKV_MODE", help="Consensus protocol.  [default: paxos, or from DIR]"
)
@click.option(
    "--replicas",
    type=click.IntRange(1, 9),
    metavar="N",
    envvar="PAXOSKV_REPLICAS",
    help="Paxos only: store each key on N nodes.  [default: on all nodes, or from DIR]",
)
@click.option(
    "--election-timeout",
    type=ElectionTimeout(),
    envvar="PAXOSKV_ELECTION_TIMEOUT",
    help="Raft only: elect another leader after one to two times this much silence, from 50ms to 2s.  "
    "[default: 400ms, or from DIR]",
)
@click.option(
    "--replace",
    type=click.IntRange(1, 255),
    metavar="ID",
    multiple=True,
    help="Replace a node whose data is lost. May be repeated, but a majority must remain.",
)
@click.option("--http", is_flag=True, envvar="PAXOSKV_HTTP", help="Serve node i's dashboard and metrics on PORT+200+i.")
@click.option("--api", is_flag=True, envvar="PAXOSKV_API", help="Serve node i's HTTP API for keys on PORT+300+i.")
@click.option(
    "--secure",
    is_flag=True,
    envvar="PAXOSKV_SECURE",
    help="Create the cluster with TLS and an admin user, and write the client settings to DIR/client.env.",
)
@click.option(
    "--cache-bytes",
    type=Size(),
    envvar="PAXOSKV_CACHE_BYTES",
    help="Size of each node's record cache.  [default: as for `paxoskv serve`]",
)
@click.option(
    "--fault-injection",
    is_flag=True,
    envvar="PAXOSKV_FAULT_INJECTION",
    help="Let any client inject disk stalls and clock jumps. Never use this in production.",
)
@click.option(
    "--trace",
    type=UserPath(file_okay=False),
    metavar="DIR",
    envvar="PAXOSKV_TRACE",
    help="Write event traces to DIR/node-N.jsonl, for `paxoskv film DIR/*.jsonl`.",
)
@json_option("Print one JSON object per event.")
def cluster(
    nodes: int | None,
    folder: Path,
    base_port: int | None,
    mode: str | None,
    replicas: int | None,
    election_timeout: float | None,
    replace: tuple[int, ...],
    http: bool,
    api: bool,
    secure: bool,
    cache_bytes: int | None,
    fault_injection: bool,
    trace: Path | None,
    as_json: bool,
) -> None:
    """Run a cluster on loopback, one process per node. Ctrl-C stops all nodes.

    \b
    Examples:
        paxoskv cluster --nodes 3 --dir ./data
        paxoskv cluster --dir ./data     # the same cluster again, with its data
        paxoskv cluster --dir ./data --replace 3    # node 3's data is lost

    The configuration is in DIR/cluster.toml and the logs in DIR/node-N.log. Every option except --replace has an
    environment variable: --base-port 8400 is PAXOSKV_BASE_PORT=8400. Nodes also inherit the tuning variables of
    `paxoskv serve`. A node that was added with `paxoskv serve --join` is restarted too if its data is in DIR/node-N.
    """
    require_main_thread()
    options = ["--fault-injection"] if fault_injection else []
    if cache_bytes is not None:
        options += ["--cache-bytes", str(cache_bytes)]
    if trace is not None:
        options += ["--trace", str(trace.absolute())]
    if replace:
        found = config.load(folder / launcher.CONFIG_NAME)
        launcher.check_settings(found, nodes, base_port, mode, replicas, election_timeout)
        if trace is not None:
            _create_directory(trace)  # Fail before any node is replaced.
        for old, new in launcher.replace(folder, replace).items():
            _report(
                as_json,
                f"node {new} replaces node {old} and will copy the data; it adds no fault tolerance while "
                "`paxoskv member list` shows it as joining",
                event="replaced",
                node=old,
                by=new,
            )
    had_folder, is_new = folder.exists(), not os.path.exists(folder / launcher.CONFIG_NAME)
    local = launcher.LocalCluster(
        launcher.prepare(folder, nodes, base_port, mode, replicas, secure, election_timeout),
        options,
        http=http,
        api=api,
    )
    for settings in local.config.nodes.values():
        if warning := settings.data_setting.expand().warning:
            warn(warning)
    stopping = False

    def on_signal(number: int, frame: FrameType | None) -> None:
        nonlocal stopping
        stopping = True
        discard_blocked_output()

    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)
    try:
        local.check_ports()
    except ConfigurationError:
        if is_new:
            # Nothing has started, so allow a retry in the same directory with another --base-port.
            local.config.path.unlink()
            if not had_folder:
                folder.rmdir()
        raise
    if trace is not None:
        _create_directory(trace)  # It may be inside the cluster directory, which had to be empty until now.
    environment, setup = folder / _ENVIRONMENT_NAME, None
    if secure or (os.path.exists(environment) and all(node.tls_dir for node in local.config.nodes.values())):
        from paxoskv.tools.local.secure import SecureSetup  # Importing `cryptography` is slow.

        setup = SecureSetup(local.config, environment)
        setup.issue_certificates()

    def client_variables() -> Mapping[str, str]:
        return setup.read_environment() if setup else os.environ

    try:
        for number in local.config.nodes:
            local.start(number)
        for number, node in local.nodes.items():
            # Even when stopping, wait until every node has created its data directory.
            seconds = local.wait_ready(number, given_up=lambda: stopping)
            if not stopping:
                _report_ready(as_json, node, seconds)
        if not is_new and not stopping:
            _start_joined_nodes(as_json, local, client_variables(), given_up=lambda: stopping)
        if setup and not stopping:
            setup.update_endpoints(local.endpoints)
            asyncio.run(setup.add_admin())
        if not stopping:
            _report_all_ready(as_json, local, environment if setup else None)
        exited_nodes: set[int] = set()
        while not stopping:
            time.sleep(_POLL_S)
            for number in [number for number in local.nodes if number not in exited_nodes]:
                if (code := local.nodes[number].process.poll()) is None or stopping:
                    continue
                if code == _EXIT_RESTART and lost_votes.is_damage(lost_votes.read(local.nodes[number].config.data)):
                    _restart_damaged(as_json, local, number)
                else:
                    exited_nodes.add(number)
                    _report_exit(as_json, local, number, code, client_variables())
        _report(as_json, "stopping", event="stopping")
    finally:
        local.stop_all()
    _report(as_json, "stopped", event="stopped")


def _restart_damaged(as_json: bool, local: launcher.LocalCluster, number: int) -> None:
    ended = local.nodes[number]
    ended.wait()
    node = launcher.current_id(ended.config)
    text = f"node {node} has found its files damaged, and restarts; see {ended.log_path} for how it recovers"
    _report(as_json, text, event="restarting", node=node)
    local.start(number)


def _create_directory(folder: Path) -> None:
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(f"the directory {folder} cannot be created: {error.strerror or error}") from None


def _start_joined_nodes(
    as_json: bool, local: launcher.LocalCluster, variables: Mapping[str, str], given_up: Callable[[], bool]
) -> None:
    """Start the members that are not in cluster.toml, or say why not."""
    try:
        members = asyncio.run(roster.fetch(local, variables)) or roster.from_config(local.config)
    except PaxosKVError as error:
        warn(f"only the nodes in cluster.toml were started, because the members cannot be listed: {error}")
        return
    running = members.running(local.config)
    listed = [node.client for node in local.config.nodes.values()]
    for number, address in members.addresses.items():
        # A member whose address the file gives to another node is being replaced.
        if number in local.nodes or address in listed or given_up():
            continue
        if number in running:
            state = "runs separately, and Ctrl-C does not stop it"
        elif settings := roster.find_joined_node(local.config, number):
            try:
                _report_ready(as_json, local.adopt(settings), local.wait_ready(number, given_up=given_up))
                continue
            except ConfigurationError as error:
                local.abandon(number)
                state = f"is down: {error}"
        else:
            state = (
                f"is down, and its data is not in {local.config.path.parent / f'node-{number}'}. "
                f"To start it, in another shell:\n  {format_command('serve', '--data', 'ITS_DATA_DIRECTORY')}"
            )
        text = f"node {number} ({address}) {state}"
        _report(as_json, text, event="not-started", node=number, client=str(address), up=number in running)


def _report_ready(as_json: bool, node: launcher.NodeProcess, seconds: float) -> None:
    number, pid = launcher.current_id(node.config), node.process.pid
    client, peer = str(node.config.client), str(node.config.peer)
    _report(
        as_json,
        f"node {number} ready: clients {client}, peers {peer}, pid {pid}",
        event="ready",
        node=number,
        client=client,
        peer=peer,
        pid=pid,
        seconds=round(seconds, 3),
    )


def _report_all_ready(as_json: bool, local: launcher.LocalCluster, environment: Path | None) -> None:
    if local.http:
        url = f"http://{launcher.http_address(next(iter(local.config.nodes.values())))}/"
        _report(as_json, f"dashboard: {url}", event="dashboard", url=url)
    if local.api:
        first = next(iter(local.config.nodes.values()))
        url = f"{'https' if first.tls_dir else 'http'}://{launcher.api_address(first)}/v1/"
        _report(as_json, f"HTTP API: {url}", event="api", url=url)
    endpoints = ",".join(local.endpoints)
    export = f". {shlex.quote(str(environment.absolute()))}" if environment else f"export PAXOSKV_ENDPOINTS={endpoints}"
    commands = [export, format_command("put", "greeting", "hello"), format_command("get", "greeting")]
    # A shell that has sourced a secure cluster's client.env could not connect to a cluster without TLS.
    stale = [name for name in _CREDENTIALS if os.environ.get(name)]
    if stale and not any(node.tls_dir for node in local.config.nodes.values()):
        commands.insert(0, f"unset {' '.join(stale)}")
    _report(
        as_json,
        "\n  ".join([f"all {len(local.nodes)} nodes ready. Next, in another shell:", *commands]),
        event="all-ready",
        endpoints=endpoints,
        config=str(local.config.path),
    )


def _report_exit(
    as_json: bool, local: launcher.LocalCluster, number: int, code: int, variables: Mapping[str, str]
) -> None:
    members = None
    with contextlib.suppress(PaxosKVError):
        members = asyncio.run(roster.fetch(local, variables))
    node = local.nodes[number].config
    own = launcher.current_id(node)
    if own in launcher.departed_nodes(local.config) or (members and own not in members.addresses):
        _report(as_json, f"node {own} was removed from the cluster and has exited", event="ended", node=own, code=code)
        return
    how = launcher.describe_exit(code) + ("" if code < 0 else f" ({local.nodes[number].log_tail})")
    members = members or roster.from_config(local.config)
    rest = members.describe_availability(members.running(local.config))
    # Do not resolve symlinks: data paths are relative to the link.
    from_file = ["--config", str(local.config.path.absolute()), "--node", str(number)]
    identity = from_file if number in local.config.nodes else ["--data", str(node.data.absolute())]
    again = format_command("serve", *identity, *local.options_for(number, node))
    advice = f"To start it again, in another shell:\n  {again}"
    if (evidence := lost_votes.read(node.data)) is not None:
        how, advice = launcher.describe_exit(code), str(lost_votes.explain(node.data, evidence))
    _report(
        as_json,
        f"node {own} {how}; {rest}. {advice}",
        event="ended",
        node=own,
        code=code,
    )


def _report(as_json: bool, text: str, **fields: object) -> None:
    click.echo(json.dumps(fields) if as_json else text)
