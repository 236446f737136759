"""paxoskv's two modes as systems to compare."""

import asyncio
import contextlib
import itertools
import json
import subprocess
from collections.abc import Sequence
from typing import Any, ClassVar, Final

from paxoskv.client.client import connect
from paxoskv.core.build import BUILD
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.slots import key_slot
from paxoskv.raft.context import Timing
from paxoskv.server import config
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.system import Layout, Shard, System
from paxoskv.tools.local.launcher import own_python

_ROUTING_ATTEMPTS: Final = 10
_STATUS_S_MAX: Final = 2.0


class Mode(System):
    """A cluster with default settings, loaded by `paxoskv bench`."""

    program: ClassVar[tuple[str, ...]] = (*own_python(), "-m", "paxoskv")
    environment: ClassVar[dict[str, str]] = {}
    mode: ClassVar[str]
    build = BUILD
    durability = "on a majority of disks"
    client = "`paxoskv.connect` (Python, asyncio's loop), or `paxoskv.sync` for threads and workers"

    def __init__(self, *options: str) -> None:
        """`options` are passed to `paxoskv serve`."""
        super().__init__()
        self._options = options

    def replicas(self, nodes: int) -> int | None:
        """Return the replication factor for a cluster size, or None to store every key on every node."""
        return 3 if self.shards and nodes > 3 else None

    def install(self) -> dict[str, str]:
        return {"paxoskv": processes.output([*self.program, "--version"]).partition("version ")[2]}

    def configuration(self) -> dict[str, Any]:
        return {"mode": self.mode, **self.environment}

    def prepare(self, layout: Layout) -> None:
        count = len(layout.folders)
        ports = layout.free_ports(2 * count)
        self._clients, self._peers = ports[:count], ports[count:]
        self._config = layout.folders[0].parent / f"{self.name}.toml"
        nodes = [
            (number, f"{layout.address(number)}:{client}", f"{layout.address(number)}:{peer}", f"{folder.name}/data")
            for number, (folder, client, peer) in enumerate(
                zip(layout.folders, self._clients, self._peers, strict=True), 1
            )
        ]
        replicas = self.replicas(count)
        zones = {index + 1: f"host-{index * layout.zones // count + 1}" for index in range(count)}
        self._zones = zones if replicas and layout.zones else {}
        text = config.render(
            f"compare-{self.name}",
            self.mode,
            nodes,
            replicas,
            zones=self._zones,
            election_s=self.election_setting(layout),
        )
        self._config.write_text(text, encoding="utf-8")

    def election_setting(self, layout: Layout) -> float | None:
        """Return the `election_timeout` of cluster.toml, or None to leave it out."""
        return None

    def key_shards(self) -> list[Shard]:
        members = [Member(number, zone=self._zones.get(number, "")) for number in self.numbers()]
        cluster_map = ClusterMap.initial(members, self.replicas(len(members)) or 0)
        sets = cluster_map.replica_sets()
        if len(sets) == 1 or sum(map(len, sets)) > len(members):
            return []
        return [Shard(nodes, _hash_tag_on(cluster_map, nodes)) for nodes in sets]

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        command = [*self.program, "serve", "--config", str(self._config), "--node", str(number), *self._options]
        if self.layout.cache_bytes:
            command += ["--cache-bytes", self.layout.cache_bytes]
        for peer, port in enumerate(self._peers, 1):
            if self.layout.links is not None and peer != number:
                relay = self.layout.links.between(number, peer, port)
                command += ["--peer-route", f"127.0.0.1:{port}", f"127.0.0.1:{relay}"]
        # Other addresses than loopback's are those of a private network, and no running cluster has these ports.
        return command, {"PAXOSKV_INSECURE": "1", "PAXOSKV_FOUND_AT_ONCE": "1", **self.environment}

    def is_serving(self, number: int) -> bool:
        return processes.answers_redis(self._clients[number - 1], self.layout.address(number))

    def endpoints(self, numbers: Sequence[int]) -> str:
        """Return the nodes' client addresses, separated by commas."""
        return ",".join(f"{self.layout.address(number)}:{self._clients[number - 1]}" for number in numbers)

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        command = [*self.program, "bench", "--json", "--endpoints", self.endpoints(numbers), *load.options()]
        command += ["--seed", str(load.seed), "--processes", str(load.processes)]
        if not load.retry_writes:
            command.append("--no-retry-writes")
        if load.through_all_nodes:
            return [*command, "--route", "any"]
        return [*command, "--route", load.route] if load.route and load.driver == "generator" else command

    def _run(self, *arguments: str) -> str:
        command = [*self.program, *arguments, "--endpoints", self.endpoints(self.numbers())]
        return subprocess.run(command, capture_output=True, text=True, env=processes.environment(), check=False).stdout


def _hash_tag_on(cluster_map: ClusterMap, nodes: tuple[int, ...]) -> str:
    tags = (f"{{{number}}}" for number in itertools.count())
    return next(tag for tag in tags if cluster_map.range_of(key_slot(tag.encode())).old == nodes)


class Leaderless(Mode):
    name = "leaderless"
    title = "Paxos mode"
    reads = "linearizable (quorum read)"
    mode = "paxos"
    shards = True


class Spread(Leaderless):
    """Paxos mode with the other routing setting, in the scenarios whose results it changes most."""

    name = "leaderless-spread"
    title = "Paxos mode, spread"
    scenarios = frozenset({"clients", "throughput"})

    def configuration(self) -> dict[str, Any]:
        return super().configuration() | {"routing": "spread"}

    def start(self, layout: Layout) -> None:
        super().start(layout)
        # A new cluster refuses the command until all its nodes have met.
        for _ in range(_ROUTING_ATTEMPTS):
            with contextlib.suppress(ValueError):
                if json.loads(self._run("member", "set-routing", "spread", "--json")).get("routing") == "spread":
                    return
        self.stop()
        raise processes.Missing(f"{self.name}: `paxoskv member set-routing spread` failed")


class Raft(Mode):
    name = "raft"
    title = "Raft mode"
    reads = "linearizable (ReadIndex)"
    mode = "raft"
    election_s: ClassVar[tuple[float, float]] = (Timing().election_s, 2 * Timing().election_s)

    @classmethod
    def with_election_timeout(cls, seconds: float, name: str = "", title: str = "") -> type[Raft]:
        """Return this system with another election timeout, and optionally under another name."""
        changes = {"election_s": (seconds, 2 * seconds), "name": name or cls.name, "title": title or cls.title}
        return type(cls.__name__, (cls,), changes)

    def configuration(self) -> dict[str, Any]:
        return super().configuration() | {"election_timeout_s": self.election_s[0]}

    def election_setting(self, layout: Layout) -> float | None:
        # An election between regions could not finish within a timeout that was chosen for one network.
        seconds = max(self.election_s[0], Timing().election_s) if layout.round_trip_s else self.election_s[0]
        return None if seconds == Timing().election_s else seconds

    def _states(self, numbers: Sequence[int] = ()) -> dict[int, dict[str, Any]]:
        """Return the Raft state of each node that answers. Starting a command for this would disturb a sample."""

        async def ask() -> list[dict[str, Any]]:
            endpoints = self.endpoints(numbers or self.numbers())
            # These arguments keep the client from using the environment's login, and from calling the other nodes.
            async with connect(endpoints, timeout=_STATUS_S_MAX, discover=False, tls=False, user="") as kv:
                return await kv.status()

        with contextlib.suppress(PaxosKVError):
            return {int(node["node"]): node["raft"] for node in asyncio.run(ask()) if "raft" in node}
        return {}

    def leader(self) -> int | None:
        return next((number for number, state in self._states().items() if state["role"] == "leader"), None)

    def term(self, numbers: Sequence[int]) -> int | None:
        return max((int(state["term"]) for state in self._states(numbers).values()), default=None)

    def move_leader(self, number: int) -> None:
        self._run("raft", "transfer", "--to", str(number))
