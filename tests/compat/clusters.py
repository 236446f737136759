"""Clusters and clients whose processes may run different releases."""

import contextlib
import json
import subprocess

from harness.processes import started
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from compat.release import command
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


def new_cluster(folder, mode, nodes=3, **settings):
    return LocalCluster(prepare(folder / "released", nodes, free_base_port(nodes), mode, **settings))


def wait_until_connected(cluster):
    """Wait until every node has a link to every other. Return their status."""

    def connected_nodes():
        nodes = kv.status()
        links = [link["state"] for node in nodes for link in node.get("peers", {}).values()]
        assert links == ["up"] * len(cluster.nodes) * (len(cluster.nodes) - 1)
        return nodes

    with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
        return eventually(connected_nodes)


class Process:
    """A client in a process of its own. See `programs/evaluate.py`."""

    def __init__(self, process):
        self._process = process

    def send(self, expression):
        print(expression, file=self._process.stdin, flush=True)

    def receive(self):
        return json.loads(self._process.stdout.readline())

    def __call__(self, expression):
        self.send(expression)
        return self.receive()


@contextlib.contextmanager
def client_process(cluster, environment=None):
    pipe = subprocess.PIPE
    with started(command("evaluate", *cluster.endpoints), env=environment, stdin=pipe, stdout=pipe) as process:
        yield Process(process)
