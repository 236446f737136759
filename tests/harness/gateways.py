"""Gateway processes: those in front of a shared cluster, and those that a test starts with options of its own."""

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import paxoskv
from harness.monitoring import fetch
from harness.waiting import TIMEOUT_S
from paxoskv.core.address import Address
from paxoskv.runtime.child import Child
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.tools.local.launcher import LocalCluster, free_ports

API_HOST = "KV.example"
"""The further host name that the shared gateways serve."""


def _environment() -> dict[str, str]:
    """Leave out the developer's own login and listeners."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PAXOSKV_")}


def free_addresses(count: int) -> list[Address]:
    return [Address("127.0.0.1", port) for port in free_ports(count)]


class GatewayCluster(LocalCluster):
    """A running cluster with two gateways. `Api` and `redis_ports` reach it through them, and `kv` does so directly."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        vars(self).update(vars(cluster))
        [self.monitoring] = free_addresses(1)
        """The first gateway's port for metrics and probes."""
        self.gateways: list[LocalGateway] = []
        self._folder = folder

    def start_gateways(self) -> None:
        """Start one after the other, so that the second cannot choose the ports of the first."""
        for number, options in enumerate([["--listen-http", str(self.monitoring)], []], 1):
            log = self._folder / f"gateway-{number}.log"
            self.gateways.append(LocalGateway(self.endpoints, log, _environment(), ["--api-host", API_HOST, *options]))
            self.gateways[-1].start()

    def stop_gateways(self) -> None:
        for gateway in self.gateways:
            gateway.kill()


def redis_ports(cluster: LocalCluster) -> list[int]:
    """Return one port for each node. A gateway appears more than once, which saves processes."""
    if isinstance(cluster, GatewayCluster):
        return [cluster.gateways[index % 2].redis.port for index in range(len(cluster.config.nodes))]
    return [node.client.port for node in cluster.config.nodes.values()]


class GatewayProcess(Child):
    """`paxoskv gateway` with exactly these options. Unlike `LocalGateway`, it can listen on Unix sockets."""

    def __init__(
        self,
        folder: Path,
        endpoints: Sequence[object],
        *options: object,
        variables: Mapping[str, str] = {},
        files_max: int | None = None,
    ) -> None:
        """`folder` is the working directory, and gets a new log. `files_max` limits the open files."""
        command = [sys.executable, "-m", "paxoskv", "gateway", "--stop-with-stdin"]
        command += ["--endpoints", ",".join(map(str, endpoints)), *map(str, options)]
        limit = f"ulimit -n {files_max} && " if files_max else ""
        shell = ["sh", "-c", f'{limit}cd "$0" && exec "$@"', str(folder)]
        environment = _environment() | {"PYTHONPATH": str(Path(paxoskv.__file__).parents[1]), **variables}
        log_path = folder / f"gateway-{len([*folder.glob('gateway-*.log')]) + 1}.log"
        super().__init__([*shell, *command], log_path, environment)

    @property
    def log(self) -> str:
        return self.log_path.read_text()


@contextlib.contextmanager
def running_gateway(
    folder: Path, endpoints: Sequence[object], *options: object, **settings
) -> Iterator[GatewayProcess]:
    """Yield a gateway that listens, and kill it afterwards."""
    gateway = GatewayProcess(folder, endpoints, *options, **settings)
    try:
        problem = gateway.wait_until(lambda: "event=ready" in gateway.log, TIMEOUT_S)
        assert not problem, problem
        yield gateway
    finally:
        gateway.kill()


def refusal_of(folder: Path, *options: object, **settings) -> tuple[int, str]:
    """Return the exit code and the output of a gateway that must not start. It is given no cluster."""
    gateway = GatewayProcess(folder, free_addresses(1), *options, **settings)
    try:
        assert gateway.wait_until(lambda: "event=ready" in gateway.log, TIMEOUT_S), "the gateway has started"
    finally:
        gateway.kill()
    return gateway.process.returncode, gateway.log


def login(user: str, password: str = "pw") -> dict[str, str]:
    """Return the variables that give a gateway its login."""
    return {"PAXOSKV_USER": user, "PAXOSKV_PASSWORD": password}


def read_metrics(address: Address) -> dict[str, float]:
    """Return each sample by its name and labels, without the prefix `paxoskv_gateway_`."""
    status, text = fetch(str(address), "/metrics")
    assert status == 200
    samples = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    return {name.removeprefix("paxoskv_gateway_"): float(value) for name, _, value in samples}
