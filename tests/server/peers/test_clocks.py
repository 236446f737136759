"""A node's use of its clocks. tests/sim/system/test_wrong_clocks.py has more clusters with wrong clocks."""

import subprocess
import sys
import time

import pytest
import redis
from harness.processes import running_cluster
from harness.waiting import eventually
from harness.wrong_clocks import adjustable_clocks

import paxoskv.sync
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.server.peers.clocks import Clocks
from paxoskv.wire.clock import ClockReport, Echo, Estimate

HOUR_S = 3600


class Host:
    id = 1
    cluster_map = ClusterMap.of([1, 2, 3])

    def __init__(self):
        self.log = self.machine = self
        self.lines = []
        self.now_s = 100.0
        self.error_s = 0

    def info(self, event, **fields):
        self.lines.append((event, fields.get("seconds")))

    warning = info

    def monotonic(self):
        return self.now_s

    def wall_ms(self):
        return int(1000 * (5000 + self.now_s + self.error_s))

    def run(self, clocks, seconds, peers=(2, 3)):
        for _ in range(2 * seconds):
            self.now_s += 0.5
            for peer in peers:
                # The peer has the right time, and answers at once.
                time_ms, (_, asked) = int(1000 * (5000 + self.now_s)), clocks.report_for(peer)
                echo, estimate = Echo(asked.request, asked.monotonic_ms), Estimate(time_ms, time_ms, time_ms, 3)
                clocks.record_heartbeat(peer, time_ms, ClockReport(0, 0, time_ms, echo, estimate))
            clocks.check(has_quorum=True)


def test_a_step_has_no_effect_and_is_logged_once_and_a_pause_is_not():
    host = Host()
    clocks = Clocks(host)
    host.run(clocks, 1)
    host.now_s += 60
    host.run(clocks, 1)
    host.error_s = 60
    assert clocks.expiry_ms() == 5_162_000
    assert clocks.awaits_time()
    host.run(clocks, 3)
    assert clocks.status() == {"known": True, "stays_unknown": False, "time_ms": 5_165_000, "offset_s": 60}
    assert clocks.expiry_ms() == 5_165_000
    host.error_s = 0
    host.run(clocks, 1)
    events = [("clock jumped", 60), ("clock is wrong", 60), ("clock jumped", -60), ("clocks agree again", None)]
    assert host.lines == events


def test_a_node_that_hears_nobody_expires_nothing_and_stops_waiting():
    host = Host()
    clocks = Clocks(host)
    host.run(clocks, 3, peers=())
    assert (clocks.time_ms(), clocks.estimate_ms(), clocks.awaits_time()) == (0, 5_103_000, False)
    host.run(clocks, 1, peers=[2])
    assert host.lines == [("time unknown", None), ("time known", None)]


def test_a_node_waits_for_the_time_after_a_long_recovery():
    host = Host()
    clocks = Clocks(host)
    host.now_s += 30
    assert clocks.awaits_time()
    clocks.report_for(2)
    assert clocks.awaits_time()


def test_a_wrong_system_clock_changes_no_ttl_and_is_reported(tmp_path, monkeypatch):
    set_clock = adjustable_clocks(tmp_path, monkeypatch)
    with running_cluster(tmp_path / "cluster") as cluster:
        set_clock(3, 8 * HOUR_S)
        address, keys = cluster.config.node(3).client, ["native", "redis"]
        with paxoskv.sync.connect(str(address), discover=False, timeout=30) as kv, redis.Redis(*address) as resp:
            kv.put("native", "x", ttl=HOUR_S)
            eventually(lambda: kv.status()[0]["clock"]["offset_s"] == pytest.approx(8 * HOUR_S, abs=5))
            resp.set("redis", "x", ex=HOUR_S)
            assert resp.time()[0] == pytest.approx(time.time(), abs=600)
            assert [kv.ttl(key) for key in keys] == pytest.approx([HOUR_S] * 2, abs=600)
            assert [resp.expiretime(key) - time.time() for key in keys] == pytest.approx([HOUR_S] * 2, abs=600)
        command = [sys.executable, "-m", "paxoskv", "health", "--endpoints", ",".join(cluster.endpoints)]

        def reports_the_clock():
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            lines = done.stdout.splitlines()
            return not done.returncode and lines[2].startswith("node 3: clock 28,") and lines[-1].startswith("degraded")

        eventually(reports_the_clock)  # A stalled node causes other findings for a moment.


def test_a_founder_whose_cluster_has_grown_does_not_trust_its_own_clock_after_a_restart():
    """Until recovery ends, the node has the map with which it was founded."""
    host = Host()
    host.cluster_map, host.error_s = ClusterMap.of([1]), 8 * HOUR_S
    clocks = Clocks(host)
    host.cluster_map = ClusterMap.of([1, 2, 3])
    clocks.start()
    assert (clocks.knows_time(), clocks.time_ms()) == (False, 0)
    host.run(clocks, 1)
    assert clocks.status()["offset_s"] == pytest.approx(8 * HOUR_S, abs=1)


def test_a_single_node_knows_the_time_as_soon_as_it_starts():
    host = Host()
    host.cluster_map = ClusterMap.of([1])
    clocks = Clocks(host)
    clocks.start()
    assert (clocks.knows_time(), clocks.time_ms()) == (True, host.wall_ms())
