"""A cluster of node processes for tests, and its reuse from one test to the next."""

import asyncio
import contextlib
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, Final

from paxoskv.client.blocking.client import BlockingClient
from paxoskv.client.blocking.client import connect as connect_blocking
from paxoskv.client.client import Client, connect
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import ConfigurationError, PaxosKVError
from paxoskv.runtime.child import Child
from paxoskv.testing.cluster import Cluster, as_default, check_settings
from paxoskv.testing.gateway import Gateway
from paxoskv.tools.local import launcher, proxy
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.wire import users

_PORT_ATTEMPTS: Final = 3
_READY_S_MAX: Final = 60.0
_RESET_S_MAX: Final = 10.0
_POLL_S: Final = 0.01
_DISCONNECT_S_MAX: Final = 0.3
_DRAIN_S_MAX: Final = 3.0
_LOG_LINES: Final = 40
# Cleans up if this process is killed, which closes the pipe. A paused node could not notice that by itself.
_JANITOR: Final = 'while read -r line; do pids=$line; done; kill -9 $pids; rm -rf "$0" || { sleep 1; rm -rf "$0"; }'


class RealCluster(Cluster):
    """A `Cluster` of node processes on free loopback ports, from `start_cluster()` or a fixture."""

    def __init__(self, mode: str, nodes: int, cleanup: contextlib.ExitStack, api: bool = False) -> None:
        """Start the nodes and wait until they serve. Closing `cleanup` stops them and deletes their data."""
        self._folder = Path(tempfile.mkdtemp(prefix="paxoskv-test-"))
        cleanup.callback(shutil.rmtree, self._folder, ignore_errors=True)
        self._janitor = Child(["/bin/sh", "-c", _JANITOR, str(self._folder)], self._folder / "janitor.log", os.environ)
        cleanup.callback(self._janitor.kill)
        # The proxies have their own thread, so that they work whatever the test's thread does.
        self._loop = asyncio.new_event_loop()
        cleanup.callback(self._loop.close)
        thread = threading.Thread(target=self._loop.run_forever, name="paxoskv test cluster", daemon=True)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(self._loop.call_soon_threadsafe, self._loop.stop)

        base_port = launcher.free_base_port(nodes)
        configuration = launcher.prepare(self._folder / "cluster", nodes, base_port, mode)
        self._links = self._run(proxy.between({each.id: each.peer for each in configuration.nodes.values()}, seed=0))
        cleanup.callback(lambda: self._run(self._stop_links()))
        routes = {pair: f"127.0.0.1:{link.port}" for pair, link in self._links.items()}
        self._local = launcher.LocalCluster(configuration, routes=routes, api=api, ignores_settings=True)
        self._gateways: list[Gateway] = []
        cleanup.callback(self._kill_all)
        cleanup.callback(self._kill_gateways)
        self.endpoints = self._local.endpoints
        self._isolated: list[int] = []
        self._has_met_faults = False
        self._log_offsets: dict[int, int] = {}
        try:
            self._local.check_ports()
            self._start(list(configuration.nodes))
            self._settings = self._run(self._wait_until_formed())
        except PaxosKVError as error:
            error.add_note(self._log_tails())
            raise

    @property
    def api_urls(self) -> list[str]:
        """The URL of each node's HTTP API, as `http://HOST:PORT`. Raises `ConfigurationError` without `api=True`."""
        if not self._local.api:
            raise ConfigurationError("the HTTP API is off; pass api=True to pytest.mark.paxoskv() or start_cluster()")
        return [f"http://{launcher.api_address(node)}" for node in self._local.config.nodes.values()]

    def connect_sync(self, **options: Any) -> BlockingClient:
        """Create a blocking client of this cluster.

        Args:
            **options: The keyword arguments of `paxoskv.sync.connect`.
        """
        return connect_blocking(self.endpoints, **options)

    def start_gateway(self) -> Gateway:
        """Start a gateway to this cluster, and wait until it listens. It works without `api=True`.

        The gateway is killed at the end of the test, or of the `start_cluster()` block. It ignores all `PAXOSKV_`
        variables, and `heal()` does not restart it.

        Raises:
            ConfigurationError: The gateway did not start.
        """
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PAXOSKV_")}
        log_path = self._folder / f"gateway-{len(self._gateways) + 1}.log"
        attempts = _PORT_ATTEMPTS
        while True:
            attempts -= 1
            gateway = Gateway(LocalGateway(self._local.endpoints, log_path, environment), on_change=self._tell_janitor)
            self._gateways.append(gateway)
            try:
                gateway.restart()
                return gateway
            except ConfigurationError as error:
                # Another process can take a free port before the gateway opens it.
                if not attempts or "in use" not in str(error):
                    raise
                self._gateways.pop()

    def heal(self) -> None:
        """:meta private:"""
        while self._isolated:
            self._change_links(self._isolated.pop(), proxy.LinkProxy.resume)
        self.resume(*self._local.nodes)
        self._start([number for number, node in self._local.nodes.items() if node.process.poll() is not None])

    def logs(self) -> str:
        """:meta private:"""
        return "".join([self._log(node) for node in self._local.nodes])

    def _log(self, node: int) -> str:
        with self._local.nodes[node].log_path.open("rb") as log:
            log.seek(self._log_offsets.get(node, 0))
            return log.read().decode(errors="replace")

    def _log_tails(self) -> str:
        logs = {f"node {node}": self._log(node) for node in self._local.nodes}
        logs |= {f"gateway {number}": gateway.logs() for number, gateway in enumerate(self._gateways, 1)}
        tails = {name: log.splitlines()[-_LOG_LINES:] for name, log in logs.items()}
        return "\n".join([line for name, tail in tails.items() if tail for line in (f"Log of {name}:", *tail)])

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()

    async def _stop_links(self) -> None:
        # An interrupt may have cancelled a call whose client is still closing.
        await asyncio.gather(*[link.stop() for link in self._links.values()])
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others, timeout=_RESET_S_MAX)

    # Faults.

    def _kill(self, node: int) -> None:
        self._has_met_faults = True
        self._local.kill(node)
        self._tell_janitor()

    def _kill_all(self) -> None:
        for node in self._local.nodes:
            self._kill(node)

    def _kill_gateways(self) -> None:
        for gateway in self._gateways:
            gateway.kill()

    def _start(self, nodes: list[int]) -> None:
        for node in nodes:
            if node in self._local.nodes:
                self._kill(node)  # Closes the pipe of a node that has exited by itself.
            self._local.start(node)
            self._tell_janitor()
        for node in nodes:
            self._local.wait_ready(node, _READY_S_MAX)

    def _tell_janitor(self) -> None:
        children = [*self._local.nodes.values(), *[gateway._local.child for gateway in self._gateways]]
        running = [str(child.process.pid) for child in children if child is not None and child.process.poll() is None]
        assert self._janitor.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self._janitor.process.stdin.fileno(), f"{' '.join(running)}\n".encode())

    def _set_paused(self, node: int, is_paused: bool) -> None:
        self._has_met_faults |= is_paused
        self._local.signal(node, signal.SIGSTOP if is_paused else signal.SIGCONT)

    def _isolate(self, node: int) -> None:
        self._has_met_faults = True
        self._isolated.append(node)
        self._change_links(node, proxy.LinkProxy.stall)

    def _change_links(self, node: int, change: Callable[[proxy.LinkProxy], None]) -> None:
        async def apply() -> None:
            for pair, link in self._links.items():
                if node in pair:
                    change(link)

        self._run(apply())

    # Readiness and reuse.

    def _own_client(self, timeout_s: float) -> Client:
        # Not through `endpoints`: a test may have changed them, and this client deletes all keys.
        return connect(self._local.endpoints, timeout=timeout_s, tls=False, user="", discover=False)

    async def _wait_until_formed(self) -> object:
        """Wait until every node votes and has enabled all features. Return the cluster's settings."""
        async with self._own_client(_READY_S_MAX) as kv:
            if not await _poll(kv, _is_ready, _READY_S_MAX):
                raise ConfigurationError(f"the nodes have not formed a cluster after {_READY_S_MAX:.0f} s")
            await kv.get("ready")  # In Raft mode, this waits for a leader.
            return await _settings(kv)

    def _reset(self) -> bool:
        """Empty the cluster for another test. Return False if that test could still notice the previous one."""
        if self._has_met_faults:  # A write that reached only a minority could appear after its key was checked.
            return False
        if self._local.api:  # The status does not count HTTP clients, and nodes remember their idempotency keys.
            return False
        if self._gateways:  # They pass idempotency keys on to the nodes.
            return False
        try:
            is_empty = self._run(self._empty())
        except PaxosKVError:
            return False
        self.endpoints = self._local.endpoints
        self._log_offsets = {number: node.log_path.stat().st_size for number, node in self._local.nodes.items()}
        return is_empty

    async def _empty(self) -> bool:
        async with self._own_client(_RESET_S_MAX) as kv:
            # A client that is still connected may write again, as a lease does when it renews.
            if not (await _poll(kv, _has_one_client, _DISCONNECT_S_MAX) and await _poll(kv, _is_idle, _DRAIN_S_MAX)):
                return False
            rights = await call(kv, users.LIST, None, dict[str, users.ListedRights])
            if rights or await _settings(kv) != self._settings:
                return False
            results = await kv.delete_many([found.key async for found in kv.scan(keys_only=True)])
            return not any([isinstance(result, Exception) for result in results])


def _is_ready(status: dict[str, Any]) -> bool:
    return bool(
        status["up"]
        and status["state"] == "ready"
        and status["cluster_id"]
        and set(status["features"]) == set(status["capabilities"])
        and all([peer["state"] == "up" for peer in status["peers"].values()])
    )


def _has_one_client(status: dict[str, Any]) -> bool:
    """Whether a node is healthy, and has no connection but the one that asks."""
    return _is_ready(status) and status["clients"] == 1


def _is_idle(status: dict[str, Any]) -> bool:
    return _has_one_client(status) and not (
        status["operations_in_flight"] or status["lock_waiters"] or status["transactions"]["in_flight"]
    )


async def _poll(kv: Client, holds: Callable[[dict[str, Any]], bool], seconds: float) -> bool:
    """Wait until something holds for the status of every node. Return False if it does not in time."""
    deadline, is_late = time.monotonic() + seconds, False
    while not all(map(holds, await kv.status())):
        if is_late:
            return False
        is_late = time.monotonic() > deadline  # Ask once more, in case this process was the slow one.
        await asyncio.sleep(_POLL_S)
    return True


async def _settings(kv: Client) -> object:
    maps = [(status.get("cluster_id"), status.get("membership", {})) for status in await kv.status()]
    return [(cluster_id, each.get("epoch"), each.get("routing")) for cluster_id, each in maps]


def launch(mode: str, nodes: int, api: bool = False) -> tuple[RealCluster, contextlib.ExitStack]:
    """Start a cluster, and return it with the stack that stops it."""
    check_settings(mode, nodes)
    attempts = _PORT_ATTEMPTS
    while True:
        attempts -= 1
        try:
            with contextlib.ExitStack() as cleanup:
                return RealCluster(mode, nodes, cleanup, api), cleanup.pop_all()
        except ConfigurationError as error:
            # Another process can take a free port before the node opens it.
            if not attempts or "in use" not in str(error):
                raise


@contextlib.contextmanager
def start_cluster(*, mode: str = "paxos", nodes: int = 3, api: bool = False) -> Iterator[RealCluster]:
    """Run a new, empty cluster for the length of a `with` block, and then delete it.

    Within the block, `PAXOSKV_ENDPOINTS` names the cluster, and the variables for credentials are unset. An exception
    that leaves the block gets the end of each node's and gateway's log as a note.

    Args:
        mode: "paxos" or "raft".
        nodes: The number of nodes, from 1 to 9.
        api: Whether the nodes serve the HTTP API, at `RealCluster.api_urls`.

    Raises:
        ConfigurationError: A node did not start.
    """
    cluster, cleanup = launch(mode, nodes, api)
    with cleanup, as_default(cluster):
        try:
            yield cluster
        except Exception as error:
            error.add_note(cluster._log_tails())
            raise


class Pool:
    """Keeps one cluster for each combination of settings, and replaces one that cannot be emptied safely."""

    def __init__(self) -> None:
        self._clusters: dict[tuple[str, int, bool], tuple[RealCluster, contextlib.ExitStack]] = {}

    def take(self, *, mode: str = "paxos", nodes: int = 3, api: bool = False) -> RealCluster:
        """Return an empty and healthy cluster. The previous test must have ended."""
        key = (mode, nodes, api)
        if key in self._clusters and not self._clusters[key][0]._reset():
            self._clusters.pop(key)[1].close()
        if key not in self._clusters:
            self._clusters[key] = launch(mode, nodes, api)
        return self._clusters[key][0]

    def close(self) -> None:
        """Stop and delete all clusters."""
        with contextlib.ExitStack() as stack:
            while self._clusters:
                stack.push(self._clusters.popitem()[1][1])
