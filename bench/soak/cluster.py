"""The soak's cluster: TLS, users, a proxy on every peer link, and a schedule of faults."""

import asyncio
import contextlib
import itertools
import secrets
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import paxoskv
from paxoskv.client.requests.rpc import call
from paxoskv.tools.local import launcher, proxy
from paxoskv.tools.local.secure import SecureSetup
from paxoskv.tools.verify.nemesis import KILL, PARTITION, PAUSE, Nemesis
from paxoskv.wire import users
from paxoskv.wire.security import tls
from paxoskv.wire.security.users import Rights

PREFIX: Final = "soak/"
USER: Final = "soak"
NODE_OPTIONS: Final = ("--cache-bytes", "4m", "--journal-bytes", "1m", "--raft-log-bytes", "2m")
"""With the defaults, the cache would still be filling at the end of the run, which looks like a leak. So would Raft's
log after a change of leader, because a follower's entry takes one more memory block than a leader's."""
# The number of nodes, the replicas of each key, and the nodes that may be killed.
_SHAPES: Final = {"paxos": (5, 3, (4, 5)), "raft": (3, None, (3,))}
# Fractions of the time between faults. With a fault every minute, the longer one outlasts the connection timeouts.
_FAULT_LENGTHS: Final = (0.05, 0.2)
_TIMEOUT_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running cluster, and the credentials of a user who may read and write `PREFIX`."""

    local: launcher.LocalCluster
    links: proxy.Links
    restartable: tuple[int, ...]
    """The only nodes that are killed. A restart would hide a leak in the others."""
    tls: ssl.SSLContext
    password: str

    async def connect(self) -> paxoskv.Client:
        """Open a new client and log in."""
        return await paxoskv.connect(
            self.local.endpoints, timeout=_TIMEOUT_S, tls=self.tls, user=USER, password=self.password
        )

    def find_failures(self) -> list[str]:
        """Describe each node that has exited or logged a traceback. No fault may be active."""
        found = []
        for number, node in self.local.nodes.items():
            if (code := node.process.poll()) is not None:
                found.append(f"node {number} {launcher.describe_exit(code)}: {node.log_tail}")
            elif b"Traceback" in node.log_path.read_bytes():
                found.append(f"node {number} logged a traceback")
        return found


@contextlib.asynccontextmanager
async def running(folder: Path, mode: str, seed: int) -> AsyncIterator[Cluster]:
    """Run a new cluster in an empty directory."""
    nodes, replicas, restartable = _SHAPES[mode]
    config = launcher.prepare(folder, nodes, launcher.free_base_port(nodes), mode, replicas, secure=True)
    setup = SecureSetup(config, folder / "client.env")
    setup.issue_certificates()
    async with contextlib.AsyncExitStack() as stack:
        links = await proxy.between({number: node.peer for number, node in config.nodes.items()}, seed)
        for link in links.values():
            stack.push_async_callback(link.stop)
        routes = {pair: f"127.0.0.1:{link.port}" for pair, link in links.items()}
        local = launcher.LocalCluster(config, NODE_OPTIONS, routes, http=True)
        # In threads, because the nodes need the proxies on this loop to start and to stop.
        stack.push_async_callback(asyncio.to_thread, local.stop_all)
        await asyncio.to_thread(local.start_all)
        await setup.add_admin()
        admin = setup.read_environment()
        context, password = tls.client_context(Path(admin["PAXOSKV_TLS_CA"])), secrets.token_hex(16)
        async with paxoskv.connect(
            local.endpoints,
            timeout=_TIMEOUT_S,
            tls=context,
            user=admin["PAXOSKV_USER"],
            password=admin["PAXOSKV_PASSWORD"],
        ) as kv:
            rights = Rights(read=(PREFIX.encode(),), write=(PREFIX.encode(),))
            await call(kv, users.ADD, users.UserChange(USER, password, rights), type(None))
        yield Cluster(local, links, restartable, context, password)


class Faults:
    """Pauses, kills and partitions nodes in turn, one at a time."""

    def __init__(self, cluster: Cluster, seed: int, say: Callable[[str], None]) -> None:
        endpoints = dict(zip(cluster.local.config.nodes, cluster.local.endpoints, strict=True))
        restartable = {number: endpoints[number] for number in cluster.restartable}
        self._cluster = cluster
        self._anywhere = Nemesis([PAUSE, PARTITION], seed, endpoints, cluster.local, cluster.links, say)
        self._killer = Nemesis([KILL], seed, restartable, cluster.local, None, say)

    async def run(self, interval_s: float, stop: asyncio.Event) -> None:
        """Inject a fault in every interval until `stop` is set. A failed node or an unhealed fault sets it."""
        turns = zip(itertools.cycle((PAUSE, KILL, PARTITION)), itertools.cycle(_FAULT_LENGTHS))
        for kind, length in turns:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), interval_s * (1 - length))
            if self._cluster.find_failures():
                stop.set()  # The next kill would restart a crashed node, and so hide the crash from the final check.
            if stop.is_set():
                return
            await (self._killer if kind == KILL else self._anywhere).run_fault(kind, interval_s * length)
            if self.unhealed:
                stop.set()  # Tombstones pile up while a replica is down, so the rest of the run would show nothing.

    @property
    def kinds(self) -> list[str]:
        """The kind of each fault so far."""
        return [incident.kind for incident in self._anywhere.incidents + self._killer.incidents]

    @property
    def unhealed(self) -> list[str]:
        """Descriptions of the faults that could not be healed."""
        return self._anywhere.unmended + self._killer.unmended
