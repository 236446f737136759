"""A node's configuration: the shared cluster.toml and the options of one process."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paxoskv.core.address import Address
from paxoskv.core.cluster.map import Member
from paxoskv.core.engine import MODE_NAMES
from paxoskv.core.errors import ConfigurationError
from paxoskv.core.limits import KEY_BYTES_CEILING, VALUE_BYTES_CEILING, Capacity, Limits
from paxoskv.core.units import parse_duration, parse_size
from paxoskv.server.config_schema import FileTable, LimitsTable, NodeTable, convert_table, parse_toml
from paxoskv.server.lifecycle.paths import ExpandedPath, expand_path
from paxoskv.wire.members import ApplyFile
from paxoskv.wire.security.protection import REQUIRED

if TYPE_CHECKING:
    from paxoskv.frontends.redis.atomic.process import Worker

CACHE_BYTES_DEFAULT = 256 * 1024 * 1024
_CACHE_BYTES_CEILING = 1 << 50
# The length of the longest 64-bit counter.
VALUE_LIMIT_MIN = 20
RAFT_IS_NOT_SHARDED = (
    "Raft mode replicates one log to every node, so it cannot shard keys; leave replicas unset, or use Paxos mode"
)
PAXOS_HAS_NO_ELECTIONS = "Paxos mode has no elections; leave the election timeout unset, or use Raft mode"
_ELECTION_S_MIN = 0.05
"""A shorter timeout would leave little time for an election's disk syncs, and end before a default heartbeat."""
_ELECTION_S_MAX = 2.0
"""A longer timeout would mislead: a node soon closes a silent connection to its leader, which starts an election."""


@dataclass(frozen=True, slots=True)
class DataSetting:
    """A directory as written. It is expanded on use, because other nodes' variables need not be set here."""

    text: str
    base: Path
    origin: str
    """The setting or flag to name in errors."""

    def expand(self) -> ExpandedPath:
        """Resolve the directory on this machine. Raises ConfigurationError."""
        try:
            return expand_path(self.text, self.base)
        except ValueError as error:
            raise ConfigurationError(f"{self.origin} is {self.text!r}; {error}") from None


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """One node. It advertises `client` and `peer` and binds the `listen_` addresses, which differ behind NAT."""

    id: int
    client: Address
    peer: Address
    listen_client: Address
    listen_peer: Address
    data_setting: DataSetting
    zone: str = ""
    tls_setting: DataSetting | None = None
    listen_http: Address | None = None
    cache_bytes: int | None = None
    listen_api: Address | None = None

    @property
    def tls_dir(self) -> Path | None:
        """The certificate directory, or None for plain text. Raises ConfigurationError if it cannot be expanded."""
        return self.tls_setting.expand().path if self.tls_setting else None

    def as_member(self, disk: str = "") -> Member:
        """Return the node's entry for a cluster map."""
        return Member(self.id, str(self.client), str(self.peer), self.zone, disk)

    @property
    def data(self) -> Path:
        """The data directory. Raises ConfigurationError if it cannot be expanded."""
        return self.data_setting.expand().path


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """A cluster.toml."""

    cluster: str
    mode: str
    epoch: int
    limits: Limits
    nodes: dict[int, NodeConfig]
    path: Path
    replicas: int = 0
    """The replication factor, or 0 if the file sets none."""
    document: dict[str, Any] = field(default_factory=dict, compare=False)
    """The parsed file, of which a node keeps a copy in its data directory."""
    is_copy: bool = False
    """Whether this is that copy, whose addresses of other nodes may be out of date."""
    election_s: float | None = None
    """Raft mode's election timeout, or None if the file sets none."""
    is_insecure: bool = False
    """Whether the file lets the nodes be open to the network."""

    def node(self, number: int) -> NodeConfig:
        """Return one node's settings. Raises ConfigurationError when it is not in the file."""
        if number not in self.nodes:
            known = ", ".join(map(str, self.nodes))
            raise ConfigurationError(f"{self.path} has no node {number}; it has {known}")
        return self.nodes[number]

    def as_change(self) -> ApplyFile:
        """Return the part of the file that a move can apply."""
        members = tuple([node.as_member() for _, node in sorted(self.nodes.items())])
        return ApplyFile(self.cluster, self.epoch, self.replicas, members)


@dataclass(slots=True)
class Options:
    """The options of one node process."""

    cache_bytes: int = CACHE_BYTES_DEFAULT
    journal_bytes: int = 32 * 1024 * 1024
    operations_max: int = 65_536
    log_level: str = "info"
    fault_injection: bool = False
    stop_with_stdin: bool = False
    """Stop when standard input closes, so that the node does not outlive its launcher."""
    stop_when_safe: bool = False
    """After SIGTERM, serve until the stop costs no quorum."""
    lease_reads: bool = False
    """Raft mode: serve reads under a leader lease. Relies on bounded clock drift."""
    trace: Path | None = None
    """The file or directory for the event trace. None disables tracing."""
    trace_bytes: int = 16 * 1024 * 1024
    """Maximum size of the trace, including the rotated file."""
    redis_serial: bool = True
    """Have the commands of each Redis connection take effect in their order."""
    listen_http: Address | None = None
    http_tls: bool = False
    """Serve the HTTP port over TLS, with the node's certificate."""
    listen_api: Address | None = None
    """Serves keys over HTTP. It is never implied by `listen_http`, which clusters expose without a login."""
    api_hosts: tuple[str, ...] = ()
    """Further names that a request to the API may have in its Host header."""
    rejoin: bool = False
    """Join under a new id if the peers know this id with another data directory, and this one has never voted."""
    may_add_itself: bool = False
    """With `--join`, it does so even if the cluster has no member at its address to replace."""
    peer_routes: dict[str, str] = field(default_factory=dict)
    """Maps a peer address to a proxy to dial instead. `paxoskv verify` injects network faults there."""
    base_capacity: Capacity = field(default_factory=Capacity)
    """The limits that no public option sets. The simulator and the soak shrink them."""
    runs_scripts: bool = True
    """Whether Redis clients may run Lua scripts."""
    is_cache_given: bool = False
    """Whether `cache_bytes` takes precedence over cluster.toml."""
    stop_with_host: bool = False
    """All nodes of this host get SIGTERM together, and none restarts until all have stopped."""
    restarts: int | None = None
    """Under `paxoskv host`: how often that supervisor has restarted the node."""
    needs_file: bool = False
    """`paxoskv host` would not find the data directory without a usable cluster.toml."""
    host_memory_bytes: int = 0
    """With `--cache-bytes auto`: the memory of this host or its control group, which its nodes share."""
    script_worker: Worker | None = None
    """Evaluates Redis scripts and transactions in place of a child process. The simulator sets it."""
    protection: str = REQUIRED
    """Whether the node may be open to the network. `lifecycle.run` takes it from the data directory."""

    def with_entry(self, node: NodeConfig) -> Options:
        """Fill in the options that were not given from the node's entry in cluster.toml."""
        cache_bytes = self.cache_bytes if self.is_cache_given else node.cache_bytes or self.cache_bytes
        http, api = self.listen_http or node.listen_http, self.listen_api or node.listen_api
        return replace(self, cache_bytes=cache_bytes, listen_http=http, listen_api=api)

    def check_against(self, cluster: ClusterConfig) -> None:
        """Raise ConfigurationError if these options are unsafe with the file.

        A leader's lease is as long as its own election timeout, and holds only if no follower votes sooner. Nodes do
        not compare their timeouts, so leases need the one value that all nodes are known to share.
        """
        if self.lease_reads and cluster.election_s is not None:
            raise ConfigurationError(
                f"--lease-reads could serve stale reads with the 'election_timeout' in {cluster.path}; leave out "
                "--lease-reads on every node, or first restart every node with a --config file that lacks the setting"
            )

    @property
    def capacity(self) -> Capacity:
        """The engine's resource limits."""
        return replace(self.base_capacity, operations=self.operations_max, timer_wheel_bytes=self.cache_bytes // 8)


def load(path: Path) -> ClusterConfig:
    """Read and validate a cluster.toml. Raises ConfigurationError."""
    try:
        return from_document(parse_toml(path.read_bytes()), path)
    except FileNotFoundError:
        raise ConfigurationError(
            f"{path} does not exist; `paxoskv config create` writes one for a new cluster; for an existing "
            "cluster, copy the file of its other nodes"
        ) from None
    except OSError as error:
        raise ConfigurationError(
            f"{path} cannot be read: {error.strerror}; give a cluster.toml that this process may read"
        ) from None
    except (ValueError, RecursionError) as error:
        raise ConfigurationError(f"{path}: {error}") from None


def from_document(document: dict[str, Any], path: Path) -> ClusterConfig:
    """Validate a parsed cluster.toml. Raises ValueError and ConfigurationError."""
    table = convert_table(document, FileTable, "the file")
    if not table.cluster.strip():
        raise ValueError("'cluster' is empty; give the cluster a name")
    if not table.cluster.isprintable():
        raise ValueError(f"'cluster' is {table.cluster!r}; remove control characters and no-break spaces")
    mode = table.mode.strip().lower()
    if mode not in MODE_NAMES:
        raise ValueError(f"mode is {table.mode!r}; it must be one of {', '.join(MODE_NAMES)}")
    if mode == "raft" and table.replicas:
        raise ValueError(RAFT_IS_NOT_SHARDED)
    if mode != "raft" and table.election_timeout is not None:
        raise ValueError(PAXOS_HAS_NO_ELECTIONS)
    election_s = None if table.election_timeout is None else parse_election_timeout(table.election_timeout)
    sizes = convert_table(table.limits, LimitsTable, "[limits]")
    limits = Limits(
        _size("'key_bytes_max' in [limits]", sizes.key_bytes_max, 1, KEY_BYTES_CEILING),
        _size("'value_bytes_max' in [limits]", sizes.value_bytes_max, VALUE_LIMIT_MIN, VALUE_BYTES_CEILING),
    )
    nodes = [
        _node(convert_table(entry, NodeTable, f"[[nodes]] table {position}"), path)
        for position, entry in enumerate(table.nodes, 1)
    ]
    _check_distinct(nodes)
    by_id = {node.id: node for node in nodes}
    return ClusterConfig(
        table.cluster,
        mode,
        table.epoch,
        limits,
        by_id,
        path,
        table.replicas or 0,
        document,
        election_s=election_s,
        is_insecure=table.insecure,
    )


def parse_election_timeout(value: float | str, name: str = "'election_timeout'") -> float:
    """Return the seconds of the setting or option `name`. Raises ValueError."""
    seconds = parse_duration(value) if isinstance(value, str) else value
    if seconds is None or not _ELECTION_S_MIN <= seconds <= _ELECTION_S_MAX:
        raise ValueError(
            f"{name} is {value!r}; it must be a duration from {_ELECTION_S_MIN * 1000:g}ms to "
            f'{_ELECTION_S_MAX:g}s, such as "100ms"; a number without a unit means seconds'
        )
    return seconds


def _size(name: str, value: int | str, minimum: int, maximum: int) -> int:
    try:
        size = parse_size(value) if isinstance(value, str) else value
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not minimum <= size <= maximum:
        raise ValueError(f"{name} is {value!r}; it must be {minimum} to {maximum} bytes")
    return size


def _node(table: NodeTable, path: Path) -> NodeConfig:
    def address(name: str, text: str) -> Address:
        return _address(text, f"{path}: {name} of node {table.id}")

    client, peer = address("client", table.client), address("peer", table.peer)
    cache = table.cache_bytes
    return NodeConfig(
        table.id,
        client,
        peer,
        client if table.listen_client is None else address("listen_client", table.listen_client),
        peer if table.listen_peer is None else address("listen_peer", table.listen_peer),
        DataSetting(table.data or f"node-{table.id}", path.parent, f"{path}: 'data' of node {table.id}"),
        table.zone,
        DataSetting(table.tls_dir, path.parent, f"{path}: 'tls_dir' of node {table.id}") if table.tls_dir else None,
        None if table.listen_http is None else address("listen_http", table.listen_http),
        None if cache is None else _size(f"'cache_bytes' of node {table.id}", cache, 1, _CACHE_BYTES_CEILING),
        None if table.listen_api is None else address("listen_api", table.listen_api),
    )


def _check_distinct(nodes: list[NodeConfig]) -> None:
    ids: set[int] = set()
    taken: dict[Address, str] = {}
    for node in nodes:
        if node.id in ids:
            raise ValueError(f"node {node.id} is listed twice; give every node a unique id")
        ids.add(node.id)
        for name, address in (("client", node.client), ("peer", node.peer)):
            if address in taken:
                raise ValueError(f"{taken[address]} and {name} of node {node.id} are both {address}; give each its own")
            taken[address] = f"{name} of node {node.id}"


def _address(text: str, what: str) -> Address:
    """Parse an address. Raises ConfigurationError, which names the setting `what`."""
    try:
        return Address.parse(text)
    except ValueError as error:
        raise ConfigurationError(f"{what} is {text!r}; {error}") from None


# Maps each address setting to the `paxoskv serve` option that overrides it.
_OPTIONS = {
    "client": "advertise-client",
    "peer": "advertise-peer",
    "listen_api": "listen-api",
    "listen_client": "listen-client",
    "listen_http": "listen-http",
    "listen_peer": "listen-peer",
}


def flag_address(setting: str, text: str) -> Address:
    """Parse the flag that overrides an address setting. Raises ConfigurationError."""
    return _address(text, f"--{_OPTIONS[setting]}")


def override(node: NodeConfig, overrides: dict[str, str]) -> NodeConfig:
    """Apply the process's address and directory flags."""

    tls_flag = DataSetting(overrides["tls_dir"], Path(), "--tls-dir") if "tls_dir" in overrides else None

    def address(name: str, default: Address) -> Address:
        return flag_address(name, overrides[name]) if name in overrides else default

    if overrides.get("data") == "":
        # Usually an unset shell variable. Using the working directory would start an old id on an empty disk.
        raise ConfigurationError("--data is empty; name the node's directory, or leave the option out")
    return replace(
        node,
        client=address("client", node.client),
        peer=address("peer", node.peer),
        listen_client=address("listen_client", node.listen_client),
        listen_peer=address("listen_peer", node.listen_peer),
        data_setting=DataSetting(overrides["data"], Path(), "--data") if "data" in overrides else node.data_setting,
        tls_setting=tls_flag or node.tls_setting,
    )


def render(
    cluster: str,
    mode: str,
    nodes: list[tuple[int, str, str, str]],
    replicas: int | None = None,
    secure: bool = False,
    zones: dict[int, str] | None = None,
    election_s: float | None = None,
) -> str:
    """Return the text of a cluster.toml. Each node is (id, client address, peer address, data directory)."""
    lines = [
        "# Every node of the cluster reads this file. See docs/reference/configuration.md in the paxoskv source.",
        f'cluster = "{cluster}"  # nodes of another cluster are refused',
        f'mode = "{mode}"',
        "epoch = 1",
    ]
    if replicas:
        lines.append(f"replicas = {replicas}")
    if election_s is not None:
        lines.append(f'election_timeout = "{election_s * 1000:.10g}ms"')
    for number, client, peer, data in nodes:
        lines += ["", "[[nodes]]", f"id = {number}", f'client = "{client}"', f'peer = "{peer}"', f'data = "{data}"']
        if zones:
            lines.append(f'zone = "{zones[number]}"')
        if secure:
            lines.append(f'tls_dir = "certs/node-{number}"')
    return "\n".join(lines) + "\n"
