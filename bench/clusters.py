"""Runs clusters and scenarios of `paxoskv compare` for the benchmarks that need real nodes."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import paxoskv.sync
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft
from paxoskv.tools.compare.scenario import Pace, Scenario, Trial, WarmClusters
from paxoskv.tools.compare.scenarios.more_nodes import CLIENTS_PER_NODE
from paxoskv.tools.compare.system import Layout, System, node_folders
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

MODES: Final = {"paxos": Leaderless, "raft": Raft}
_CONNECT_S: Final = 60.0
LONG_SAMPLE_S: Final = 5.0
"""A shorter sample that is empty is taken again, twice as long. On a busy machine, a single call can outlast it."""

RunScenario = Callable[[Scenario, Mode, Pace, Load], list[Measurement]]
"""Runs one trial with a workload, and returns its samples."""


class Sharded(Leaderless):
    """Sets the replication factor even on three nodes."""

    def replicas(self, nodes: int) -> int:
        return 3


@contextlib.contextmanager
def scenario_runner() -> Iterator[RunScenario]:
    """Provide a function that runs scenarios. Those that do not disturb their cluster share one."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as shared:
        warm = WarmClusters(Path(folder), shared, keeps_all=True, running={})

        def run(scenario: Scenario, system: Mode, pace: Pace, workload: Load) -> list[Measurement]:
            samples: list[Measurement] = []
            with tempfile.TemporaryDirectory() as own, contextlib.ExitStack() as stack:
                stack.callback(system.stop)
                scenario.run(
                    Trial(
                        system,
                        Path(own),
                        pace,
                        workload,
                        lambda _: None,
                        lambda _, data: samples.append(data),
                        stack,
                        warm,
                    )
                )
            if pace.seconds < LONG_SAMPLE_S and not all(each["operations"] or each["errors"] for each in samples):
                print(f"no call finished in {pace.seconds} s; repeating the sample for twice as long", file=sys.stderr)
                return run(scenario, system, replace(pace, seconds=2 * pace.seconds), workload)
            return samples

        yield run


@contextlib.contextmanager
def running[AnySystem: System](system: AnySystem, nodes: int = 3, zones: int = 0) -> Iterator[AnySystem]:
    """Run a cluster in a temporary directory."""
    with tempfile.TemporaryDirectory() as folder:
        system.start(Layout(node_folders(Path(folder), nodes), zones=zones))
        try:
            yield system
        finally:
            system.stop()


@contextlib.contextmanager
def running_with_gateway() -> Iterator[tuple[LocalCluster, LocalGateway]]:
    """Run three nodes in Paxos mode, and a gateway, in a temporary directory."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        cluster = LocalCluster(prepare(Path(folder, "cluster"), 3, free_base_port(3), "paxos"))
        stack.callback(cluster.stop_all)
        cluster.start_all()
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.atomic().put("a", "").put("b", "").commit()  # Waits until the new cluster has enabled its features.
        gateway = LocalGateway(cluster.endpoints, Path(folder, "gateway.log"), os.environ)
        gateway.start()
        stack.callback(gateway.kill)
        yield cluster, gateway


def write_load(nodes: int, keys: int, seconds: float) -> Load:
    """Return a load that saturates a cluster with overwrites."""
    return Load(CLIENTS_PER_NODE * nodes, seconds, keys=keys, timeout_s=30.0, fill=True)
