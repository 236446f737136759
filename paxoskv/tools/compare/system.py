"""The interface of a benchmarked system, and the process handling that all of them share."""

import contextlib
import signal
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from paxoskv.runtime.child import Child
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.links import Links
from paxoskv.tools.compare.load import Load, LoadFailed, LoadProcess, Measurement
from paxoskv.tools.compare.processes import Missing, Usage
from paxoskv.tools.local import launcher

_READY_S_MAX: Final = 60.0


@dataclass(frozen=True, slots=True)
class Layout:
    """The directories, network and memory of one cluster."""

    folders: Sequence[Path]
    """An empty directory for each node. They have the same parent."""
    wrappers: Mapping[int, Sequence[str]] = field(default_factory=dict)
    """Command prefixes, such as strace, by node."""
    links: Links | None = None
    """Proxies that delay peer traffic."""
    round_trip_s: float = 0.0
    """The longest round trip, for systems whose timeouts must be set to match."""
    cache_bytes: str = ""
    """paxoskv's `--cache-bytes`, or empty for its default. Other systems ignore it."""
    zones: int = 0
    """The number of zones over which a sharded cluster's nodes are divided in order, as over hosts. 0 means none."""
    addresses: Mapping[int, str] = field(default_factory=dict)
    """The IP addresses of nodes that have a host of their own. Only paxoskv and etcd support this."""
    ports: range | None = None
    """The ports on which the nodes may listen. None means any."""

    def free_ports(self, count: int) -> list[int]:
        """Return ports that are currently free. Raises Missing or OSError."""
        if self.ports is None:
            return launcher.free_ports(count)
        found = []
        for port in self.ports:
            with contextlib.suppress(OSError), socket.socket() as probe:
                # The closed connections of the previous cluster do not keep a node from listening.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((processes.LOOPBACK, port))
                found.append(port)
            if len(found) == count:
                return found
        raise Missing(
            f"the cluster needs {count} ports from {self.ports[0]} to {self.ports[-1]}, and {len(found)} can be used; "
            "choose another --base-port"
        )

    def address(self, number: int) -> str:
        """Return the IP address on which a node listens."""
        return self.addresses.get(number, processes.LOOPBACK)


class Shard(NamedTuple):
    """Nodes that store the same keys, and no others."""

    nodes: tuple[int, ...]
    prefix: str
    """Keys that start with this belong to the shard."""


def node_folders(parent: Path, count: int) -> list[Path]:
    """Create an empty directory for each of `count` nodes."""
    folders = [parent / f"node-{number}" for number in range(1, count + 1)]
    for folder in folders:
        folder.mkdir(parents=True)
    return folders


class System(ABC):
    """A cluster whose nodes are numbered from 1. Methods raise Missing if it cannot be installed or started."""

    name: ClassVar[str]
    # Descriptions for the report.
    title: ClassVar[str]
    durability: ClassVar[str]
    reads: ClassVar[str]
    client: ClassVar[str]
    build: ClassVar[str | None] = None
    """Whether paxoskv is compiled or interpreted. None for other systems."""
    election_s: ClassVar[tuple[float, float] | None] = None
    """The range of its election timeout, or None if it has no leader."""
    warmup_s: ClassVar[float] = 0.5
    """Load that a new cluster needs before it reaches full speed."""
    scenarios: ClassVar[frozenset[str] | None] = None
    """The scenarios that include it by default. None means all."""
    fits_other_scenarios: ClassVar[bool] = True
    """Whether the remaining scenarios can measure it on request."""
    quick: ClassVar[bool] = True
    """Whether a quick run includes it by default."""
    nodes_max: ClassVar[int] = 9
    shards: ClassVar[bool] = False
    syncs: ClassVar[bool] = True
    """Whether writes wait for the disk."""
    lacks: ClassVar[frozenset[str]] = frozenset()
    """Unsupported loads: open-loop, client-each, workers, insert, scan, rmw, incr (atomic) or transaction."""

    def __init__(self) -> None:
        self.nodes: dict[int, Child] = {}
        self.layout = Layout([])

    @abstractmethod
    def install(self) -> dict[str, str]:
        """Install the system if necessary, and return the versions of its parts."""

    @abstractmethod
    def configuration(self) -> dict[str, Any]:
        """Return the settings that differ from its defaults."""

    @abstractmethod
    def prepare(self, layout: Layout) -> None:
        """Choose ports and write configuration files."""

    @abstractmethod
    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        """Return a node's command and extra environment variables."""

    @abstractmethod
    def is_serving(self, number: int) -> bool:
        """Whether the node answers clients."""

    @abstractmethod
    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        """Return the command that runs a load through these nodes."""

    def key_shards(self) -> list[Shard]:
        """Return the shards, or nothing unless the running cluster divides its keys among several disjoint ones."""
        return []

    def leader(self) -> int | None:
        """Return the current leader, if any."""
        return None

    def term(self, numbers: Sequence[int]) -> int | None:
        """Return the highest election term among these nodes, or None if the system does not report one."""
        return None

    def move_leader(self, number: int) -> None:  # noqa: B027
        """Transfer leadership, if the system can."""

    def require_leader(self) -> int | None:
        """Return the leader, waiting out an election. Returns None only for a leaderless system."""
        if self.election_s is None:
            return None
        deadline = time.monotonic() + 10 * max(1.0, self.election_s[1])
        while (leader := self.leader()) is None:
            if time.monotonic() > deadline:
                raise Missing(f"{self.name}: no leader was elected")
            time.sleep(0.1)
        return leader

    def start(self, layout: Layout) -> None:
        """Start a node in each directory and wait until all serve. On failure, none is left running."""
        self.layout = layout
        self.prepare(layout)
        try:
            for number in self.numbers():
                self.start_node(number)
            for number in self.numbers():
                self.wait_ready(number)
        except BaseException:
            self.stop()
            raise

    def numbers(self) -> list[int]:
        """Return the node numbers."""
        return list(range(1, len(self.layout.folders) + 1))

    def folder(self, number: int) -> Path:
        """Return a node's directory."""
        return self.layout.folders[number - 1]

    def log(self, number: int) -> Path:
        """Return a node's log file. It is outside the node's directory, whose disk may hang."""
        return self.layout.folders[0].parent / f"{self.name}-{number}.log"

    def start_node(self, number: int) -> None:
        """Start or restart a node without waiting for it."""
        command, environment = self.command(number)
        wrapper = self.layout.wrappers.get(number, ())
        command = processes.tied_to_parent([*wrapper, *command])
        self.nodes[number] = Child(command, self.log(number), processes.environment() | environment)
        if self.layout.links is not None:
            self.layout.links.register(self.nodes[number].process.pid, number)

    def wait_ready(self, number: int) -> None:
        """Wait until a node serves."""
        if failure := self.nodes[number].wait_until(lambda: self.is_serving(number), _READY_S_MAX):
            raise Missing(f"{self.name}: node {number} {failure}")

    def kill(self, number: int) -> None:
        """Send SIGKILL to a node and wait for it to exit."""
        self.nodes[number].kill()

    def pause(self, number: int) -> None:
        """Send SIGSTOP to a node. Its connections stay open."""
        self.nodes[number].process.send_signal(signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Undo `pause`."""
        self.nodes[number].process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Kill all nodes. Their data is not needed again."""
        for number in self.nodes:
            self.kill(number)
        self.nodes = {}

    def usage(self) -> list[Usage]:
        """Return each node's resource use so far."""
        return [processes.usage(node.process.pid) for node in self.nodes.values()]

    def start_load(self, load: Load, numbers: Sequence[int] = ()) -> LoadProcess:
        """Start a load through these nodes, or through all."""
        return LoadProcess(self.load_command(load, list(numbers) or self.numbers()), load)

    def drive(self, load: Load, numbers: Sequence[int] = ()) -> Measurement:
        """Run a load and add the nodes' resource use to its result. Raises LoadFailed, also if a node exits."""
        running = self.start_load(load, numbers)
        try:
            running.wait_measuring()
            before, network = self.usage(), processes.loopback_bytes()
            after = None
            if load.driver == "workers":
                # Many workers take a while to disconnect and exit. With few calls, that would distort their cost.
                time.sleep(load.seconds)
                after = self.usage()
            found = running.result()
        finally:
            running.stop()
        for number, node in self.nodes.items():
            if (code := node.process.poll()) is not None:
                raise LoadFailed(f"{self.name}: node {number} ended under load with exit code {code}")
        pairs = list(zip(before, after or self.usage(), strict=True))
        cpu_s = [end.cpu_s - start.cpu_s for start, end in pairs]
        operations = max(1, int(found["operations"]))
        found["server_cpu_us"] = sum(cpu_s) * 1e6 / operations or None
        found["ops_per_busiest_cpu_s"] = found["operations"] / max(cpu_s) if any(cpu_s) else None
        found["disk_bytes_per_op"] = sum(end.written_bytes - start.written_bytes for start, end in pairs) / operations
        found["network_bytes_per_op"] = (processes.loopback_bytes() - network) / operations
        return found
