"""`paxoskv certs`: create a CA and node certificates."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click

from paxoskv.cli import json_option
from paxoskv.cli.params import UserPath, config_option
from paxoskv.cli.streams import say, warn
from paxoskv.core.address import Address
from paxoskv.server import config
from paxoskv.wire.security import tls

_SHARED: Final = "shared"


def _parse_addresses(context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]) -> list[Address]:
    try:
        return [Address.parse(text) for text in texts]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _find_joined(directory: Path, cluster: str) -> dict[Path, Address]:
    """Return the directories that were issued with --peer, and warn of those that a plain run does not renew."""
    from paxoskv.wire.security.certificates import issued_peers

    joined = {}
    for path in sorted(directory.glob("peer-*/")):
        if peers := issued_peers(path, cluster):
            joined[path] = peers[0]
        else:
            warn(f"{path} is not renewed: it has no readable certificate of this cluster; issue one with --peer")
    if (directory / _SHARED).is_dir():
        warn(f"{directory / _SHARED} is not renewed; for that, give --shared")
    return joined


@click.command(short_help="Create a CA and TLS certificates for nodes.")
@config_option
@click.option(
    "--dir",
    "directory",
    type=UserPath(file_okay=False),
    metavar="DIR",
    help="Directory for the CA and certificates.  [default: certs, next to cluster.toml]",
)
@click.option("--node", "ids", type=int, metavar="ID", multiple=True, help="Issue only for this node. May be repeated.")
@click.option(
    "--peer",
    "peers",
    metavar="HOST:PORT",
    multiple=True,
    callback=_parse_addresses,
    help="Issue only for the node that joins with this peer address. May be repeated.",
)
@click.option(
    "--shared",
    is_flag=True,
    help="Issue one certificate for all nodes instead, in the subdirectory `shared`, as for a Kubernetes Secret. "
    "--peer adds nodes to it.",
)
@click.option(
    "--host", "hosts", metavar="NAME", multiple=True, help="Another name or IP address for clients. May be repeated."
)
@click.option(
    "--days", type=click.IntRange(1, 3650), metavar="N", default=365, show_default=True, help="Validity period."
)
@json_option("Print the paths, host names and expiry times as JSON.")
def certs(
    config_path: Path,
    directory: Path | None,
    ids: tuple[int, ...],
    peers: list[Address],
    shared: bool,
    hosts: tuple[str, ...],
    days: int,
    as_json: bool,
) -> None:
    """Write one certificate directory per node, for `paxoskv serve --tls-dir`.

    The first run creates the CA. Later runs keep it and renew the certificates, which running nodes reload. They
    also renew those issued with --peer, and keep each certificate's host names. To drop a node or a name, delete the
    node's directory first.

    \b
    Examples:
        paxoskv certs --config cluster.toml
        paxoskv certs --config cluster.toml --node 2 --host kv.example.com
        paxoskv certs --config cluster.toml --peer 10.0.0.4:7501
        paxoskv certs --config cluster.toml --shared
    """
    from paxoskv.wire.security.certificates import CA_KEY_FILE, Authority

    if shared and ids:
        raise click.UsageError("give either --shared or --node")
    cluster = config.load(config_path)
    nodes = [cluster.node(number) for number in (ids if ids or (peers and not shared) else cluster.nodes)]
    directory = directory or config_path.parent / "certs"
    authority, lifetime = Authority(directory), timedelta(days=days)
    if shared:
        addresses, names = [node.peer for node in nodes], [node.client.host for node in nodes]
        issued = [
            authority.issue_shared(directory / _SHARED, cluster.cluster, addresses + peers, [*names, *hosts], lifetime)
        ]
    else:
        joined = {directory / f"peer-{peer.host}-{peer.port}": peer for peer in peers}
        if not (ids or peers):
            joined = _find_joined(directory, cluster.cluster)
        issued = [
            authority.issue(
                directory / f"node-{node.id}", cluster.cluster, node.id, node.peer, [node.client.host, *hosts], lifetime
            )
            for node in nodes
        ]
        issued += [authority.issue(path, cluster.cluster, 0, peer, hosts, lifetime) for path, peer in joined.items()]
    ca = directory / tls.CA_FILE
    if authority.is_new:
        warn(
            f"{directory} had no CA, so a new one was created, as a new cluster needs. Nodes and clients that already "
            f"use TLS will not trust these certificates; for them, give --dir the directory with their {CA_KEY_FILE}"
        )
    if not authority.has_root:
        warn(
            f"{ca} is an intermediate CA without its root, so nodes will refuse each other's certificates; append the "
            "CAs above it, up to the root, to that file and run this command again"
        )
    if not authority.is_new and authority.expires_at < datetime.now(UTC) + lifetime:
        warn(
            f"the CA expires on {authority.expires_at:%Y-%m-%d}, and its certificates stop working then; replace it "
            "before that, as described in docs/guides/secure.md in the paxoskv source"
        )
    if as_json:
        details = [
            {
                "path": str(each.directory),
                "hosts": each.hosts,
                "expires_at": each.expires_at.isoformat(),
                "renewed": each.is_renewal,
            }
            for each in issued
        ]
        summary = {
            "ca": str(ca),
            "ca_created": authority.is_new,
            "ca_expires_at": authority.expires_at.isoformat(),
            "issued": [str(each.directory) for each in issued],
            "days": days,
            "certificates": details,
        }
        say(json.dumps(summary))
        return
    say(f"created the CA {ca}; keep {directory / CA_KEY_FILE} secret" if authority.is_new else f"using the CA {ca}")
    for each in issued:
        verb = "renewed" if each.is_renewal else "issued"
        say(f"{verb} {each.directory} for {', '.join(each.hosts)}, valid until {each.expires_at:%Y-%m-%d %H:%M} UTC")
