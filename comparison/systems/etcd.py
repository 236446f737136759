"""etcd 3.5 or later where it can be had, driven by its own Go client or by a Python client."""

import contextlib
import json
import platform
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from typing import Any, ClassVar, Final

from comparison.install import (
    apt,
    go_driver,
    go_load_command,
    python_versions,
    python_workers_command,
    unpack_from_debian,
)
from paxoskv.raft.context import Timing
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing, output
from paxoskv.tools.compare.system import Layout, System

KEEPALIVE_S: Final = 10
"""gRPC raises any shorter interval to this one."""
KEEPALIVE_TIMEOUT_S: Final = 1
_FLAGS: Final = ("--quota-backend-bytes=8589934592", "--log-level=error", "--logger=zap")
_CLIENT: Final = "golang-etcd-server-dev"
_LEADER_S_MAX: Final = 10.0
# A proxy that the environment names must not get the requests for nodes on hosts of their own.
_HTTP: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_GO_ARCHITECTURES: Final = {"aarch64": "arm64", "x86_64": "amd64", "armv7l": "arm", "i686": "386"}


def _environment() -> dict[str, str]:
    """On some architectures, etcd starts only if this variable has Go's name for it."""
    return {"ETCD_UNSUPPORTED_ARCH": _GO_ARCHITECTURES.get(platform.machine(), platform.machine())}


def _version(program: str) -> str:
    text = output(["env", *map("=".join, _environment().items()), program, "--version"])
    return text.partition("etcd Version: ")[2].split()[0]


def find_program() -> str:
    """Prefer the etcd on PATH unless it is older than 3.5. Debian 13's package also runs on Debian 12."""
    with contextlib.suppress(Missing):
        if tuple(map(int, _version("etcd").split(".")[:2])) >= (3, 5):
            return "etcd"
    try:
        program = str(unpack_from_debian("trixie", "etcd-server") / "usr/bin/etcd")
        _version(program)
    except Missing as error:
        print(f"etcd 3.5 is not available, so an older one is used if there is one: {error}", file=sys.stderr)
        apt("etcd", "etcd-server")
        return "etcd"
    return program


class Etcd(System):
    name = "etcd"
    title = "etcd"
    durability = "on a majority of disks"
    reads = "linearizable (ReadIndex)"
    client = "clientv3 (Go)"
    election_s: ClassVar[tuple[float, float]] = (1.0, 2.0)
    lacks = frozenset({"incr"})
    program: ClassVar[str] = "etcd"

    def install(self) -> dict[str, str]:
        Etcd.program = find_program()
        versions = {"etcd": _version(self.program), "go": go_driver()}
        with contextlib.suppress(Missing):
            versions["clientv3"] = output(["dpkg-query", "--show", "--showformat=${source:Upstream-Version}", _CLIENT])
        return versions

    def configuration(self) -> dict[str, Any]:
        return {"flags": [*_FLAGS, *self._timing()]}

    def _timing(self) -> list[str]:
        # etcd's tuning guide: a heartbeat per round trip, and an election timeout of ten.
        milliseconds = int(self.layout.round_trip_s * 1000)
        if milliseconds <= 10:
            return []
        return [f"--heartbeat-interval={milliseconds}", f"--election-timeout={10 * milliseconds}"]

    def prepare(self, layout: Layout) -> None:
        count = len(layout.folders)
        ports = layout.free_ports(2 * count)
        self._clients, self._peers = ports[:count], ports[count:]
        self._announced = [
            port if layout.links is None else layout.links.before(index + 1, port)
            for index, port in enumerate(self._peers)
        ]

    def command(self, number: int) -> tuple[list[str], dict[str, str]]:
        client, peer = self._url(number, self._clients), self._url(number, self._peers)
        members = ",".join(f"node{each}={self._url(each, self._announced)}" for each in self.numbers())
        command = [self.program, f"--name=node{number}", f"--data-dir={self.folder(number) / 'data'}"]
        command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        command += [f"--listen-peer-urls={peer}"]
        command += [f"--initial-advertise-peer-urls={self._url(number, self._announced)}"]
        command += [f"--initial-cluster={members}", "--initial-cluster-state=new", *_FLAGS, *self._timing()]
        return command, _environment()

    def _url(self, number: int, ports: Sequence[int]) -> str:
        return f"http://{self.layout.address(number)}:{ports[number - 1]}"

    def is_serving(self, number: int) -> bool:
        try:
            with _HTTP.open(f"{self._url(number, self._clients)}/health", timeout=2) as answer:
                return b'"true"' in answer.read()
        except urllib.error.URLError, OSError:
            return False

    def _call(self, number: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
        request = urllib.request.Request(
            f"{self._url(number, self._clients)}/v3/maintenance/{path}", json.dumps(body).encode()
        )
        with _HTTP.open(request, timeout=2) as answer:
            found: dict[str, Any] = json.loads(answer.read())
            return found

    def leader(self) -> int | None:
        members: dict[str, int] = {}
        leads = None
        for number in self.numbers():
            try:
                status = self._call(number, "status", {})
            except urllib.error.URLError, OSError:
                continue
            members[status["header"]["member_id"]] = number
            leads = status.get("leader", leads)
        return members.get(leads or "")

    def term(self, numbers: Sequence[int]) -> int | None:
        return max(int(self._call(number, "status", {})["raftTerm"]) for number in numbers)

    def move_leader(self, number: int) -> None:
        limit = time.monotonic() + _LEADER_S_MAX
        while (leader := self.leader()) != number and time.monotonic() < limit:
            if leader is not None:
                target = self._call(number, "status", {})["header"]["member_id"]
                try:
                    self._call(leader, "transfer-leadership", {"targetID": target})
                except urllib.error.URLError, OSError:
                    time.sleep(0.2)

    def endpoints(self, numbers: Sequence[int]) -> str:
        """Return the nodes' client addresses, separated by commas."""
        return ",".join(f"{self.layout.address(number)}:{self._clients[number - 1]}" for number in numbers)

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return go_load_command("etcd", load, self.endpoints(numbers).split(","))


class LeaderEtcd(Etcd):
    """The clients call only the leader, which spares the followers the forwarding. It cannot survive a failover."""

    name = "etcd-leader"
    title = "etcd, leader only"
    scenarios = frozenset({"clients", "processes", "transfer", "workers", "workloads"})
    quick = False

    def configuration(self) -> dict[str, Any]:
        return super().configuration() | {"route": "leader"}

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        leader = self.require_leader()
        is_free = leader in numbers and not load.through_all_nodes
        return super().load_command(load, [leader] if leader and is_free else numbers)


class PythonEtcd(LeaderEtcd):
    """Workers call the leader through etcd-sdk-python, a maintained fork of python-etcd3. Go preloads the keys."""

    name = "pyetcd"
    title = "etcd, Python client"
    client = "etcd-sdk-python (gRPC)"
    scenarios = frozenset({"workers"})
    fits_other_scenarios = False

    def install(self) -> dict[str, str]:
        client = python_versions("etcd-sdk-python", "grpcio", "protobuf")
        return {"etcd": super().install()["etcd"], **client}

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        if load.driver != "workers":
            return super().load_command(load, numbers)
        return python_workers_command("pyetcd", load, self.endpoints([self.require_leader() or numbers[0]]))


class KeepaliveEtcd(Etcd):
    """The client pings each node, and leaves one that does not answer."""

    name = "etcd-keepalive"
    title = "etcd, keepalive"
    scenarios = frozenset({"failure"})
    quick = False
    _KEEPALIVE: Final = (f"--keepalive={KEEPALIVE_S}s", f"--keepalive-timeout={KEEPALIVE_TIMEOUT_S}s")

    def configuration(self) -> dict[str, Any]:
        return super().configuration() | {"client": list(self._KEEPALIVE)}

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return [*super().load_command(load, numbers), *self._KEEPALIVE]


class TunedEtcd(KeepaliveEtcd):
    """Also has Raft mode's heartbeat and election timeout."""

    name = "etcd-tuned"
    title = "etcd, keepalive and short timeouts"
    election_s = (Timing().election_s, 2 * Timing().election_s)
    heartbeat_s: ClassVar[float] = Timing().heartbeat_s

    @classmethod
    def with_election_timeout(cls, seconds: float) -> type[TunedEtcd]:
        """Return a variant with this timeout. Its heartbeat is a tenth, as by default, but 10 ms at the least."""
        changes = {
            "name": f"etcd-{seconds * 1000:g}ms",
            "title": f"etcd, {seconds * 1000:,.0f} ms",
            "election_s": (seconds, 2 * seconds),
            "heartbeat_s": max(0.01, seconds / 10),
            "scenarios": frozenset(),
        }
        return type(cls.__name__, (cls,), changes)

    def _timing(self) -> list[str]:
        return super()._timing() or [
            f"--heartbeat-interval={self.heartbeat_s * 1000:.0f}",
            f"--election-timeout={self.election_s[0] * 1000:.0f}",
        ]
