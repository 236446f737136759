"""A cluster of real node processes on loopback: for `paxoskv cluster`, the demo, tests and benchmarks."""

import contextlib
import dataclasses
import errno
import itertools
import math
import os
import random
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.cluster.quorum import blocking_size
from paxoskv.core.errors import ConfigurationError, ProtocolError, StorageError
from paxoskv.core.limits import ELECTION_S_DEFAULT
from paxoskv.runtime.child import Child
from paxoskv.runtime.child import describe_exit as describe_exit
from paxoskv.runtime.child import last_line as last_line
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import node_files
from paxoskv.storage.directory import datafile, lost_votes
from paxoskv.storage.errors import NeedsNewerRelease
from paxoskv.wire import client, framing
from paxoskv.wire.security import tls

BASE_PORT: Final = 7400
PEER_PORT_OFFSET: Final = 100
HTTP_PORT_OFFSET: Final = 200
API_PORT_OFFSET: Final = 300
# Below the ephemeral port range.
FREE_BASE_PORTS = range(20_000, 31_000)
_CLUSTER_SPAN: Final = API_PORT_OFFSET + PEER_PORT_OFFSET
"""A cluster's ports lie within this distance above its base port."""
_WORKER_VARIABLES: Final = ("PYTEST_XDIST_WORKER", "PYTEST_XDIST_WORKER_COUNT")
READY_S_MAX: Final = 180.0
"""Startup timeout. Replaying a long journal on a busy machine can take over a minute."""
STOP_S_MAX: Final = 20.0
_REJOINING: Final = 'event="rejoining after damage"'
CONFIG_NAME: Final = "cluster.toml"
BEGUN_NAME: Final = ".begun"
"""Marker file that distinguishes a cluster that has lost all its data from a new one."""
# Per-node settings, which the nodes must not all inherit from the launcher's environment.
_ONE_NODE_VARIABLES: Final = frozenset(
    "PAXOSKV_" + name
    for name in (
        "CONFIG",
        "NODE",
        "DATA",
        "LISTEN_CLIENT",
        "LISTEN_PEER",
        "LISTEN_HTTP",
        "LISTEN_API",
        "HTTP_TLS",
        "ADVERTISE_CLIENT",
        "ADVERTISE_PEER",
        "TRACE",
        "JOIN",
        "REJOIN",
        "REPLACE",
        "STANDBY",
        "TLS_DIR",
        "ZONE",
    )
)


def prepare(
    folder: Path,
    nodes: int | None,
    base_port: int | None,
    mode: str | None,
    replicas: int | None = None,
    secure: bool = False,
    election_s: float | None = None,
) -> ClusterConfig:
    """Load the configuration in `folder`, creating it if the directory is new or empty.

    None leaves a setting unspecified. Raises ConfigurationError if the directory holds anything but a matching cluster.
    """
    if replicas and mode == "raft":
        raise ConfigurationError(config.RAFT_IS_NOT_SHARDED)
    path = folder / CONFIG_NAME
    try:
        if not path.exists():
            if election_s is not None and mode != "raft":
                raise ConfigurationError(config.PAXOS_HAS_NO_ELECTIONS)
            base_port = BASE_PORT if base_port is None else base_port
            _create_config(path, nodes or 3, base_port, mode or "paxos", replicas, secure, election_s)
            return config.load(path)
    except OSError as error:
        raise ConfigurationError(
            f"{folder} cannot be used: {error.strerror}; give a --dir that can be written to"
        ) from None
    found = config.load(path)
    check_settings(found, nodes, base_port, mode, replicas, election_s)
    if secure and not all(node.tls_dir for node in found.nodes.values()):
        raise ConfigurationError(
            f"{folder} holds a cluster without TLS; use another --dir, or see "
            "docs/guides/secure.md in the paxoskv source"
        )
    found = _without_departed(found)
    missing = [number for number in _without_data(found) if not _has_ticket(found.nodes[number])]
    # A replacement node may not have been started yet.
    lost = [number for number in missing if found.epoch == 1 or _log_path(found, number).exists()]
    # If no node has data, the first start may have failed.
    if lost and (len(missing) < len(found.nodes) or (folder / BEGUN_NAME).exists()):
        raise ConfigurationError(
            f"the data of {_named(lost)} is gone from {folder}, and an empty disk under an old id "
            f"would break the promises that it made; put back the original directory (never a copy), "
            f"or {_remedy(found, lost)}"
        )
    return found


def departed_nodes(found: ClusterConfig) -> set[int]:
    """Return the nodes in cluster.toml that have been removed or replaced online."""
    departed: set[int] = set()
    for node in found.nodes.values():
        with contextlib.suppress(StorageError):  # The node reports this itself.
            departed.update(node_files.departed_nodes(node.data))
    return departed.intersection(found.nodes)


def current_id(node: NodeConfig) -> int:
    """Return the id under which a node runs. After damage, it has rejoined in the same directory under a new one."""
    with contextlib.suppress(StorageError):  # The node reports this itself.
        saved = node_files.read(node.data / node_files.SETTINGS, node_files.SavedSettings)
        if node.id and saved is not None and saved.first_id and not saved.is_removed:
            return saved.node
    return node.id


def _has_ticket(node: NodeConfig) -> bool:
    return (node.data / node_files.TICKET).exists()


def _without_departed(found: ClusterConfig) -> ClusterConfig:
    departed = {number for number in departed_nodes(found) if current_id(found.nodes[number]) == number}
    if departed == set(found.nodes):
        raise ConfigurationError(
            f"all nodes in {found.path} were removed; start the others with `paxoskv serve --data`"
        )
    return dataclasses.replace(found, nodes={node.id: node for node in found.nodes.values() if node.id not in departed})


def _named(numbers: Collection[int]) -> str:
    """Return text such as "node 3" or "nodes 1, 2 and 3"."""
    *others, last = map(str, numbers)
    return f"nodes {', '.join(others)} and {last}" if others else f"node {last}"


def _remedy(found: ClusterConfig, lost: Collection[int]) -> str:
    """Return the remedy for the permanent loss of these nodes' data."""
    if _majority_remains(found, lost):
        options = " ".join(f"--replace {number}" for number in lost)
        return f"give {options}, which puts a new node in {'its' if len(lost) == 1 else 'each'} place"
    return f"create a new cluster in another --dir: no majority of its {len(found.nodes)} nodes is left to copy from"


def _majority_remains(found: ClusterConfig, lost: Collection[int]) -> bool:
    return len(lost) < blocking_size(found.nodes)


def check_settings(
    found: ClusterConfig,
    nodes: int | None,
    base_port: int | None,
    mode: str | None,
    replicas: int | None,
    election_s: float | None,
) -> None:
    """Raise ConfigurationError if the cluster differs from any setting that is not None."""
    folder = found.path.parent
    if nodes is not None and nodes != len(found.nodes):
        raise ConfigurationError(
            f"{folder} holds a cluster of {len(found.nodes)} nodes, not {nodes}; leave --nodes out, or give another "
            "--dir"
        )
    first_port = min(node.client.port for node in found.nodes.values())
    if base_port is not None and first_port != base_port + 1:
        raise ConfigurationError(
            f"{folder} holds a cluster on base port {first_port - 1}, not {base_port}; leave --base-port out, or give "
            "another --dir"
        )
    if mode is not None and mode != found.mode:
        raise ConfigurationError(f"{folder} holds a cluster in {found.mode} mode, not {mode}; give another --dir")
    if replicas is not None and replicas != found.replicas:
        raise ConfigurationError(
            f"{folder} holds a cluster that was not created with --replicas {replicas}; start it without the option, "
            f"then run `paxoskv member set-replicas {replicas}`"
        )
    if election_s is not None and found.mode != "raft":
        raise ConfigurationError(config.PAXOS_HAS_NO_ELECTIONS)
    if election_s is not None and not math.isclose(election_s, found.election_s or ELECTION_S_DEFAULT):
        present = (
            f"an election timeout of {found.election_s * 1000:g} ms" if found.election_s else "the default timeout"
        )
        edit = "change the setting to" if found.election_s else "add this as the first line:"
        raise ConfigurationError(
            f"{folder} holds a cluster with {present}; in {found.path}, {edit} "
            f'election_timeout = "{election_s * 1000:g}ms"'
        )


def replace(folder: Path, numbers: Collection[int]) -> dict[int, int]:
    """Rewrite cluster.toml to replace nodes whose data is lost. Returns a map from old to new ids.

    Raises ConfigurationError and changes nothing if a node is unknown or intact, the cluster is running, the remaining
    voters are no majority, or the file cannot be edited automatically.
    """
    path = folder / CONFIG_NAME
    found = config.load(path)
    lost = sorted({found.node(number).id for number in numbers})
    if departed_nodes(found):
        raise ConfigurationError(
            f"the members have changed since {path} was written; start the remaining nodes with `paxoskv serve "
            "--data`, and the new one with `paxoskv serve --join ... --replace ID`"
        )
    LocalCluster(found).check_ports()
    new = {number: max(found.nodes) + place for place, number in enumerate(lost, 1)}
    nodes = tuple(sorted([new.get(number, number) for number in found.nodes]))
    for number in lost:
        data = found.nodes[number].data
        identity = Identity(found.cluster, number, found.mode, tuple(sorted(found.nodes)), found.epoch)
        try:
            datafile.check(data / datafile.FILE, identity)
        except NeedsNewerRelease as error:
            raise ConfigurationError(str(error)) from error
        except StorageError:
            continue
        raise ConfigurationError(f"the data of node {number} is intact; to replace it anyway, remove {data}")
    named = _named(lost)
    if not _majority_remains(found, lost):
        raise ConfigurationError(
            f"{named} cannot be replaced; put back the original directory (never a copy), or {_remedy(found, lost)}"
        )
    if objection := _check_survivors(found, lost):
        raise ConfigurationError(f"{named} cannot be replaced now: {objection}")
    text = path.read_text(encoding="utf-8-sig")
    text = re.sub(r"(?m)^(epoch *= *)\d+", rf"\g<1>{found.epoch + 1}", text)
    for number, successor in new.items():
        text = re.sub(rf"(?m)^(id *= *){number}\b", rf"\g<1>{successor}", text)
        text = re.sub(rf'(?m)^(data *= *)"node-{number}"', rf'\g<1>"node-{successor}"', text)
    written = path.with_suffix(".new")
    written.write_text(text, encoding="utf-8")
    shutil.copymode(path, written)
    datafile.sync(written)
    changed = config.load(written)
    if (changed.epoch, tuple(sorted(changed.nodes))) != (found.epoch + 1, nodes) or any(
        changed.nodes[successor].data == found.nodes[number].data for number, successor in new.items()
    ):
        written.unlink()
        raise ConfigurationError(
            f"{path} cannot be edited automatically; increment its epoch, and give {named} another id and "
            "data directory (docs/guides/scale.md in the paxoskv source)"
        )
    written.rename(path)
    # The file must be durable before any node stores the new file epoch and starts rejecting the old one.
    datafile.sync(folder)
    return new


def _check_survivors(found: ClusterConfig, lost: Collection[int]) -> str:
    """Return why the other nodes could not replace the lost ones, or "" if they can."""
    survivors = [node for node in found.nodes.values() if node.id not in lost]
    joining = []
    for node in survivors:
        identity = Identity(found.cluster, node.id, found.mode, tuple(sorted(found.nodes)), found.epoch + 1)
        try:
            if datafile.check(node.data / datafile.FILE, identity).joining:
                joining.append(node.id)
        except StorageError as error:
            return str(error)
    # If no survivor has voted, the cluster has not formed yet.
    if len(joining) < len(survivors) and not _majority_remains(found, [*lost, *joining]):
        return f"no majority is left without {_named(joining)}, which never finished joining"
    return ""


def _log_path(configuration: ClusterConfig, number: int) -> Path:
    return configuration.path.parent / f"node-{number}.log"


def _create_config(
    path: Path, nodes: int, base_port: int, mode: str, replicas: int | None, secure: bool, election_s: float | None
) -> None:
    """Write a new cluster's configuration. Raises OSError too."""
    folder = path.parent
    if folder.exists() and not folder.is_dir():
        raise ConfigurationError(f"{folder} is a file; give a directory for the cluster's data")
    if folder.exists() and any(entry.name != "lost+found" for entry in folder.iterdir()):
        raise ConfigurationError(
            f"{folder} is not empty and holds no {CONFIG_NAME}; give an empty directory or an existing cluster's"
        )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    entries = [
        (i, f"127.0.0.1:{base_port + i}", f"127.0.0.1:{base_port + PEER_PORT_OFFSET + i}", f"node-{i}")
        for i in range(1, nodes + 1)
    ]
    try:
        path.touch(mode=0o600)
        text = config.render(f"local-{secrets.token_hex(4)}", mode, entries, replicas, secure, election_s=election_s)
        path.write_text(text, encoding="utf-8")
    except OSError:
        path.unlink(missing_ok=True)  # A partial file would block the next attempt.
        raise


def _without_data(configuration: ClusterConfig) -> list[int]:
    return [node.id for node in configuration.nodes.values() if not (node.data / datafile.FILE).exists()]


def own_base_ports() -> range:
    """Return the base ports that this process may choose from.

    A port is free while its node restarts, so parallel tests could take each other's. Each pytest-xdist worker
    therefore has its own share, which the commands that it runs inherit through the environment.
    """
    worker = re.fullmatch(r"gw(\d+)/([1-9]\d*)", "/".join(os.environ.get(name, "") for name in _WORKER_VARIABLES))
    count = min(int(worker[2]), len(FREE_BASE_PORTS) // (_CLUSTER_SPAN + PEER_PORT_OFFSET)) if worker else 1
    if worker is None or count < 2:
        return FREE_BASE_PORTS
    share = len(FREE_BASE_PORTS) // count
    first = int(worker[1]) % count * share
    return FREE_BASE_PORTS[first : first + share - _CLUSTER_SPAN]


def free_base_port(nodes: int) -> int:
    """Return a base port whose client, peer and HTTP ports are all currently free. Raises OSError if there is none."""
    bases = own_base_ports()
    first = random.Random().randrange(len(bases))
    for base in itertools.chain(bases[first:], bases[:first]):
        with contextlib.suppress(OSError):
            for offset, number in itertools.product(range(0, _CLUSTER_SPAN, PEER_PORT_OFFSET), range(1, nodes + 1)):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", base + offset + number))
            return base
    raise OSError(errno.EADDRINUSE, f"no base port from {bases[0]} to {bases[-1]} is free")


def free_ports(count: int) -> list[int]:
    """Return consecutive ports that are currently free. Raises OSError."""
    base = free_base_port(count)
    return list(range(base + 1, base + 1 + count))


def http_address(node: NodeConfig) -> Address:
    """Return the address of a local node's dashboard."""
    return Address(node.listen_client.host, node.listen_client.port + HTTP_PORT_OFFSET)


def api_address(node: NodeConfig) -> Address:
    """Return the address of a local node's HTTP API."""
    return Address(node.listen_client.host, node.listen_client.port + API_PORT_OFFSET)


def own_python() -> list[str]:
    """Return the interpreter command for a child that must import this same copy of the package.

    Without -P, ``-m paxoskv`` would prefer another checkout in the working directory.
    """
    here = Path(__file__).parents[3] == Path.cwd()
    return [sys.executable] if here else [sys.executable, "-P"]


class NodeProcess(Child):
    """A node's current or most recent process."""

    def __init__(self, node: NodeConfig, command: Sequence[str], log_path: Path, ignores_settings: bool) -> None:
        self.config = node
        hidden = set(_ONE_NODE_VARIABLES)
        if ignores_settings:  # PAXOSKV_IO_URING describes the machine, not a cluster.
            hidden |= {name for name in os.environ if name.startswith("PAXOSKV_")} - {"PAXOSKV_IO_URING"}
        environment = {name: value for name, value in os.environ.items() if name not in hidden}
        # The launcher knows all members, and itself refuses a founder that has lost its data.
        environment["PAXOSKV_FOUND_AT_ONCE"] = "1"
        super().__init__(command, log_path, environment)


class LocalCluster:
    """Starts, signals and stops the node processes of one configuration.

    Logs go to ``node-N.log`` beside the configuration. Each node watches a pipe and stops when this process exits.
    """

    def __init__(
        self,
        configuration: ClusterConfig,
        options: Sequence[str] = (),
        routes: Mapping[tuple[int, int], str] | None = None,
        http: bool = False,
        api: bool = False,
        ignores_settings: bool = False,
    ) -> None:
        """`routes` has, by pair of nodes, the address that the first dials to reach the second, such as a proxy.

        With `ignores_settings`, the nodes take no options from the environment.
        """
        self._ignores_settings = ignores_settings
        self.config = configuration
        self.http = http
        self.api = api
        self._options = list(options)
        self._routes = routes or {}
        self._joined: dict[int, tuple[NodeConfig, list[str]]] = {}
        """The settings and arguments of the nodes that `join` or `adopt` added."""
        self.nodes: dict[int, NodeProcess] = {}

    @property
    def endpoints(self) -> list[str]:
        """The client addresses of all nodes."""
        nodes = self.config.nodes | {number: node for number, (node, _) in self._joined.items()}
        return [str(node.client) for node in nodes.values()]

    def check_ports(self) -> None:
        """Raise ConfigurationError for the first port that is taken, before anything is started."""
        for node in self.config.nodes.values():
            http = [("HTTP", http_address(node))] if self.http else []
            http += [("API", api_address(node))] if self.api else []
            for what, address in [("client", node.listen_client), ("peer", node.listen_peer), *http]:
                with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET) as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    try:
                        probe.bind((address.host, address.port))
                    except OSError as error:
                        if answers(node, self.config.cluster):
                            raise ConfigurationError(
                                f"the cluster in {self.config.path.parent} is already running: node {node.id} answers "
                                f"at {node.client}; use it, or stop it first"
                            ) from None
                        stop = "stop what uses it, or " if error.errno == errno.EADDRINUSE else ""
                        raise ConfigurationError(
                            f"the {what} port of node {node.id}, {address}, cannot be used: {error.strerror}; {stop}"
                            "create a cluster on another --base-port"
                        ) from None

    def join(self, number: int, *options: str, directory: str = "") -> NodeProcess:
        """Start `serve --join` on the ports of node `number`, by which it is known here. The cluster chooses its id."""
        host, first_port = min([node.client for node in self.config.nodes.values()])
        port = first_port - 1 + number
        clients, peers = Address(host, port), Address(host, port + PEER_PORT_OFFSET)
        data = config.DataSetting(directory or f"node-{number}", self.config.path.parent, "--data")
        node = NodeConfig(0, clients, peers, clients, peers, data)
        contacts = ",".join([endpoint for endpoint in self.endpoints if endpoint != str(clients)])
        addresses = ["--listen-client", str(clients), "--listen-peer", str(peers)]
        self._joined[number] = (node, ["--join", contacts, "--data", str(node.data), *addresses, *options])
        return self.start(number)

    def adopt(self, node: NodeConfig) -> NodeProcess:
        """Start a member that joined earlier, from its data directory alone."""
        self._joined[node.id] = (node, ["--data", str(node.data.absolute())])
        return self.start(node.id)

    def abandon(self, number: int) -> None:
        """Kill and forget an adopted node that failed to start."""
        self.kill(number)
        del self.nodes[number], self._joined[number]

    def options_for(self, number: int, node: NodeConfig) -> list[str]:
        """Return a node's options, other than those that identify it."""
        options = list(self._options)
        if self.http:
            options += ["--listen-http", str(http_address(node))]
        if self.api:
            options += ["--listen-api", str(api_address(node))]
        for (source, target), route in self._routes.items():
            if source == number:
                options += ["--peer-route", str(self.config.node(target).peer), route]
        return options

    def start(self, number: int, arguments: Sequence[str] = ()) -> NodeProcess:
        """Start one node without waiting for it. `arguments` replace those that identify it."""
        from_file = ["--config", str(self.config.path), "--node", str(number)]
        node, identity = self._joined.get(number) or (self.config.node(number), from_file)
        command = [*own_python(), "-m", "paxoskv", "serve", *(arguments or identity), "--stop-with-stdin"]
        command += self.options_for(number, node)
        self.nodes[number] = NodeProcess(node, command, _log_path(self.config, number), self._ignores_settings)
        return self.nodes[number]

    def wait_ready(
        self, number: int, timeout_s: float = READY_S_MAX, given_up: Callable[[], bool] = lambda: False
    ) -> float:
        """Wait for a node's client port and return the seconds taken. Raises ConfigurationError if the node exits.

        `given_up` ends the wait only once every node has data, because a partly initialized cluster cannot be
        restarted.
        """
        node = self.nodes[number]
        began = time.monotonic()

        def is_ready() -> bool:
            self._check_rejoins()
            current = dataclasses.replace(node.config, id=current_id(node.config))
            return answers(current, self.config.cluster) or (given_up() and not _without_data(self.config))

        if failure := node.wait_until(is_ready, timeout_s):
            raise ConfigurationError(f"node {number} {failure}")
        with contextlib.suppress(OSError):  # A full disk must not stop the cluster from serving.
            self.config.path.with_name(BEGUN_NAME).touch(mode=0o600)
        return time.monotonic() - began

    def _check_rejoins(self) -> None:
        """Raise ConfigurationError if so many nodes wait to rejoin that the others cannot admit them."""
        # A mark alone proves nothing yet, because the node may still be checking its files.
        nodes = [each for each in self.nodes.values() if _has_ticket(each.config) and each.has_logged(_REJOINING)]
        marks = {each.config.data: mark for each in nodes if (mark := lost_votes.read(each.config.data))}
        if marks and not self._joined and len(marks) >= blocking_size(self.config.nodes):
            reason = lost_votes.explain(*min(marks.items()))
            raise ConfigurationError(f"too few nodes are intact for the damaged ones to rejoin. {reason}")

    def start_all(self) -> None:
        """Start all nodes and wait for them. On ConfigurationError, no process is left running."""
        self.check_ports()
        try:
            for number in self.config.nodes:
                self.start(number)
            for number in self.config.nodes:
                self.wait_ready(number)
        except BaseException:
            self.stop_all()
            raise

    def signal(self, number: int, signal_number: int) -> None:
        """Send a signal to one node."""
        self.nodes[number].process.send_signal(signal_number)

    def kill(self, number: int) -> None:
        """SIGKILL one node and wait until it is gone."""
        self.nodes[number].kill()

    def stop(self, number: int) -> int:
        """SIGTERM one node and return its exit code. Raises TimeoutExpired if it does not exit."""
        self.nodes[number].process.terminate()
        return self.nodes[number].wait(STOP_S_MAX)

    def stop_all(self) -> None:
        """SIGTERM all nodes, and SIGKILL any that are still running after STOP_S_MAX."""
        for node in self.nodes.values():
            with contextlib.suppress(ProcessLookupError):
                node.process.send_signal(signal.SIGCONT)
                node.process.terminate()
        end = time.monotonic() + STOP_S_MAX
        for node in self.nodes.values():
            try:
                node.wait(max(0.1, end - time.monotonic()))
            except subprocess.TimeoutExpired:
                node.kill()


def _connect(node: NodeConfig) -> socket.socket:
    context = tls.client_context(node.tls_dir / tls.CA_FILE) if node.tls_dir else None
    connection = socket.create_connection(node.client, timeout=1.0)
    return context.wrap_socket(connection, server_hostname=node.client.host) if context else connection


def answers(node: NodeConfig, cluster: str) -> bool:
    """Whether the expected node completes a handshake on its client port. Id 0 matches any node."""
    try:
        with _connect(node) as connection:
            connection.sendall(client.pack_hello())
            frames = framing.FrameBuffer(64 * 1024)
            while data := connection.recv(65536):
                for body in frames.feed(data):
                    hello = client.parse_node_hello(framing.unpack(body))
                    return hello.cluster == cluster and node.id in (0, hello.node)
    except OSError, ProtocolError:
        return False
    return False
