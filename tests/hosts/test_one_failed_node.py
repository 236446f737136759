"""The matrix of tests/sim/system/test_no_stall.py, with real processes and a real kernel.

The test requires that every call succeeds, with the right result, while the node is still faulty. It prints the slowest
durations, which mean something only on an idle machine.
"""

import json
import signal
import time

import pytest
from harness.features import FEATURES
from hosts import clients
from hosts.cluster import Cluster
from sim.system.node_failures import FAILURES

FAULT_S = 5
# Loss is random, so a short run would hide its worst delays.
LOSS_S = 30
COMMIT_DELAYS_MS = {"slow disk": 200, "hung disk": 600_000}


def alternate(begin, faulty_s, end, healthy_s):
    until = time.monotonic() + FAULT_S
    while time.monotonic() < until:
        begin()
        time.sleep(faulty_s)
        end()
        time.sleep(healthy_s)


@pytest.mark.parametrize("failure", ["none", *FAILURES])
def test_every_feature_continues_without_a_stall(network, failure):
    cluster = Cluster(network, options=["--fault-injection"])
    # Clients prefer node 1, so it is the busiest.
    host, process = cluster.hosts[1], cluster.processes[1]

    def pause():
        process.send_signal(signal.SIGSTOP)

    faults = {
        "killed": process.kill,
        "gone": lambda: network.unplug(host),
        "paused": pause,
        "throttled": lambda: alternate(pause, 0.05, lambda: process.send_signal(signal.SIGCONT), 0.05),
        "cut from peers": lambda: network.cut(host, cluster.hosts[2], cluster.hosts[3]),
        "cut from clients": lambda: network.cut(host, cluster.app),
        "cannot send": lambda: network.lose_packets(host, received=0),
        "cannot receive": lambda: network.lose_packets(host, sent=0),
        "flapping": lambda: alternate(lambda: network.lose_packets(host), 0.5, network.heal, 0.7),
        "packet loss": lambda: network.lose_packets(host, 20, 20),
    } | dict.fromkeys(["none", *COMMIT_DELAYS_MS])
    delay_ms = COMMIT_DELAYS_MS.get(failure, 0)
    fault_s = LOSS_S if failure == "packet loss" else FAULT_S
    output = cluster.run_client(clients.use_every_feature, fault_s, delay_ms, fault=faults[failure])
    slowest_ms = json.loads(output.splitlines()[-1])
    print(f"\n{failure}: slowest, in ms: {json.dumps(slowest_ms)}")
    assert slowest_ms.keys() == FEATURES.keys()
