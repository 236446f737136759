"""Test an application against a real cluster, or in the simulator. See docs/guides/test.md in the paxoskv source.

The pytest fixtures are in `paxoskv.pytest_plugin`.
"""

from paxoskv.testing.cluster import Cluster
from paxoskv.testing.gateway import Gateway
from paxoskv.testing.real import RealCluster, start_cluster
from paxoskv.testing.sandbox import SimulationError
from paxoskv.testing.simulated import simulate

__all__ = ["Cluster", "Gateway", "RealCluster", "SimulationError", "simulate", "start_cluster"]
