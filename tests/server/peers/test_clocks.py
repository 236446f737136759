"""A node's use of its clocks, and wrong clocks in clusters of real processes."""

import os
import subprocess
import sys
import time

import pytest
import redis
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.server.peers.clocks import Clocks

HOUR_S = 3600
# Shifts a node's system clock by the seconds in the file `clock-N` next to this module.
SHIFT = """
import pathlib, sys, time
if "--node" in sys.orig_argv:
    path = pathlib.Path(__file__).with_name("clock-" + sys.orig_argv[sys.orig_argv.index("--node") + 1])
    real = time.time_ns
    time.time_ns = lambda: real() + (int(path.read_text()) * 10**9 if path.exists() else 0)
"""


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
                clocks.record_heartbeat(peer, int(1000 * (5000 + self.now_s)), None)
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
    # These peers send no echo, so the upper bound includes an assumed delay.
    assert clocks.status() == {"known": True, "time_ms": pytest.approx(5_165_250, abs=250), "offset_s": 60}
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


def test_a_node_waits_for_the_time_when_it_first_hears_an_older_release():
    host = Host()
    clocks = Clocks(host)
    host.run(clocks, 3, peers=())
    host.now_s += 1
    clocks.record_heartbeat(2, host.wall_ms(), None)
    assert clocks.awaits_time()
    host.run(clocks, 1, peers=[2])
    assert clocks.knows_time()


@pytest.fixture
def set_clock(tmp_path, monkeypatch):
    folder = tmp_path / "clocks"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(SHIFT)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)

    def set_clock(node, seconds):
        (folder / "next").write_text(str(seconds))
        (folder / "next").rename(folder / f"clock-{node}")

    return set_clock


def connect(cluster, node, timeout=30):
    return paxoskv.sync.connect(str(cluster.config.node(node).client), discover=False, timeout=timeout)


def connect_redis(cluster, node):
    address = cluster.config.node(node).client
    return redis.Redis(address.host, address.port)


def offset_s(kv):
    offset = kv.status()[0]["clock"]["offset_s"]
    return None if offset is None else round(offset, -1)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mode", "nodes", "replicas"),
    [("paxos", 3, None), ("raft", 3, None), pytest.param("paxos", 5, 3, marks=pytest.mark.slow)],
)
def test_one_wrong_clock_changes_no_ttl(tmp_path, set_clock, mode, nodes, replicas):
    set_clock(1, 8 * HOUR_S)
    with running_cluster(tmp_path / "cluster", nodes, mode=mode, replicas=replicas) as cluster:
        keys = []
        for wrong, error_s in ((1, 8 * HOUR_S), (1, -8 * HOUR_S), (2, 8 * HOUR_S), (3, 8 * HOUR_S)):
            set_clock(wrong, error_s)
            with connect(cluster, wrong) as kv, connect_redis(cluster, wrong) as resp:
                keys += [f"native/{len(keys)}", f"redis/{len(keys)}"]
                kv.put(keys[-2], "x", ttl=HOUR_S)
                eventually(lambda: offset_s(kv) == error_s)  # noqa: B023
                resp.set(keys[-1], "x", ex=HOUR_S)
                assert resp.time()[0] == pytest.approx(time.time(), abs=600)
                assert [kv.ttl(key) for key in keys] == pytest.approx([HOUR_S] * len(keys), abs=600)
                assert [resp.expiretime(key) - time.time() for key in keys] == pytest.approx(
                    [HOUR_S] * len(keys), abs=600
                )
                assert len(list(kv.scan())) == len(keys)
                if wrong == 3:
                    break
                set_clock(wrong, 0)
                eventually(lambda: offset_s(kv) == 0)
        command = [sys.executable, "-m", "paxoskv", "health", "--endpoints", ",".join(cluster.endpoints)]

        def reports_the_clock():
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            lines = done.stdout.splitlines()
            return not done.returncode and lines[2].startswith("node 3: clock 28,") and lines[-1].startswith("degraded")

        eventually(reports_the_clock)  # An election or a stalled node causes other findings for a moment.


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_two_restarted_nodes_that_disagree_refuse_only_new_ttls(tmp_path, set_clock, mode):
    with running_cluster(tmp_path / "cluster", mode=mode) as cluster:
        with connect(cluster, 1) as kv:
            kv.put("session", "x", ttl=HOUR_S)
        for node in (1, 2, 3):
            cluster.kill(node)
        set_clock(2, 8 * HOUR_S)
        for node in (1, 2):
            cluster.start(node)
            cluster.wait_ready(node)
        with connect(cluster, 2) as kv, connect_redis(cluster, 2) as resp:
            kv.put("plain", "x")
            assert kv.get("session").value == b"x"
            with pytest.raises(paxoskv.Unavailable, match="does not know the time"):
                kv.put("lease", "x", ttl=HOUR_S, timeout=3)
            with pytest.raises(redis.ResponseError, match="does not know the time"):
                resp.set("lease", "x", ex=HOUR_S)
            cluster.start(3)
            kv.put("lease", "x", ttl=HOUR_S)
            assert [kv.ttl("lease"), kv.ttl("session")] == pytest.approx([HOUR_S] * 2, abs=600)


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
