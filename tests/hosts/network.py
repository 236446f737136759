"""The benchmarks' network namespaces, with an environment in which the hosts run this checkout."""

import os

from harness.manual import REPOSITORY

from comparison import network
from comparison.network import COMMAND_S_MAX, find_missing_requirement

__all__ = ["COMMAND_S_MAX", "Network", "find_missing_requirement"]


class Network(network.Network):
    def __init__(self, directory):
        environment = {key: value for key, value in os.environ.items() if not key.startswith("PAXOSKV_")}
        environment["PYTHONPATH"] = os.pathsep.join([str(REPOSITORY), str(REPOSITORY / "tests")])
        super().__init__(directory, environment)
