"""`paxoskv config check`: show what `paxoskv host` would run with a cluster.toml."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from paxoskv.cli import json_option
from paxoskv.cli.cluster.host import describe_host, host_options
from paxoskv.cli.streams import say
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config

if TYPE_CHECKING:
    from paxoskv.host.plan import NodePlan

_STATES: Final = {
    "member": "starts from its directory",
    "new": "has no data on this machine",
    "unreadable": "its directory cannot be read, so it was not compared with the file",
    "omitted": "the file omits it, so it keeps its saved settings until the cluster has removed it",
}


@click.command(short_help="Show a host's nodes under a file, or the file's error.")
@host_options
@json_option("Print the file's epoch and the host's nodes as JSON.")
def check(config_path: Path, name: str | None, data: str | None, as_json: bool) -> None:
    """Show the nodes that `paxoskv host` would run with a cluster.toml. Nothing is changed or started.

    A host ignores a file that it cannot use, so check an edit before you roll it out. On the host itself, as a user who
    may read its data directories, the command also compares the file with the nodes there. Elsewhere, give --name.
    It does not read certificates.

    \b
    Examples:
        paxoskv config check --config cluster.toml
        paxoskv config check --config cluster.toml --name host-a

    Exits with 2 if the file is invalid, lacks the host, or would keep a member from starting, as one does that is older
    than the last that the member has used. The command does not ask the cluster.
    """
    from paxoskv.host.directories import may_hold_node
    from paxoskv.host.plan import plan_host

    host = describe_host(config_path, name, data)
    file, plan = config.load(config_path), plan_host(host)
    if plan.problem:
        raise ConfigurationError(plan.problem)
    rows = []
    for node in plan.nodes:
        if (objection := _find_objection(node, config_path)) and node.listed_id:
            raise ConfigurationError(objection)
        if node.stored_id:
            state = "omitted" if objection else "member"
        else:
            state = "unreadable" if may_hold_node(node.data) and not node.displaced_id else "new"
        rows.append({"id": node.stored_id or node.listed_id, "port": node.port, "data": str(node.data), "state": state})
    if as_json:
        say(json.dumps({"path": str(config_path), "epoch": file.epoch, "host": host.name, "nodes": rows}))
        return
    say(f"{config_path} is valid: epoch {file.epoch}, nodes: {len(file.nodes)}, on {host.name}: {len(rows)}")
    for row in rows:
        say(f"node {row['id']}: port {row['port']}, {row['data']}, {_STATES[str(row['state'])]}")


def _find_objection(node: NodePlan, path: Path) -> str:
    """Return why the member in a directory would not use the file, or ""."""
    from paxoskv.host.plan import NODE
    from paxoskv.server.lifecycle.file_choice import choose_file
    from paxoskv.server.lifecycle.startup import Startup

    name = node.variables[NODE]
    number, host = (int(name), "") if name.isdecimal() else (0, name)
    flags = {"data": str(node.data)} | ({"tls_dir": given} if (given := node.variables.get("PAXOSKV_TLS_DIR")) else {})
    startup = Startup(None, number, flags, host=host, host_file=path)
    # The file may not be in its final place yet, from which its relative paths start.
    return choose_file(startup, config.Options(), loads_certificates=False).file_problem
