"""Peers that are connected but unresponsive."""

import signal
import time
from itertools import islice, repeat
from pathlib import Path

import pytest
import redis
from harness.processes import running_cluster
from redis.backoff import NoBackoff
from redis.retry import Retry

import paxoskv.sync
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.slow
def test_a_node_with_silent_peers_fails_fast_until_they_respond(tmp_path: Path, mode: str) -> None:
    log = tmp_path / "node-1.log"
    with (
        running_cluster(tmp_path, mode=mode) as cluster,
        paxoskv.sync.connect(cluster.endpoints[0], timeout=60, discover=False) as kv,
        redis.Redis(
            port=cluster.config.node(1).client.port, retry=Retry(NoBackoff(), 0), socket_timeout=60
        ) as redis_client,
    ):

        def states() -> set[str]:
            return {peer["state"] for peer in kv.status()[0]["peers"].values()}

        kv.put("k", "v")
        for number in (2, 3):
            cluster.signal(number, signal.SIGSTOP)
        try:
            # Raft mode refuses for lack of a leader before it detects the silent peers.
            refusals = (text for text in map(refusal, repeat(redis_client)) if "found no leader" not in text)
            assert any("cut off from the majority" in text for text in islice(refusals, 10))
            assert states() <= {"silent", "down"}
            wait_for('event="no majority"', log)
        finally:
            for number in (2, 3):
                cluster.signal(number, signal.SIGCONT)
        assert kv.incr("n").value == 1
        wait_for('event="majority reached"', log)
    assert log.read_text().count('event="peer silent"') >= 2


@pytest.mark.extended
def test_a_forming_cluster_logs_no_loss_of_quorum(tmp_path: Path) -> None:
    cluster = LocalCluster(prepare(tmp_path, 3, free_base_port(3), None), ())
    try:
        cluster.start(1)
        cluster.wait_ready(1)
        with paxoskv.sync.connect(cluster.endpoints[0], discover=False) as kv:
            while kv.status()[0]["uptime_s"] < 2.5:
                time.sleep(0.01)
    finally:
        cluster.stop_all()
    log = (tmp_path / "node-1.log").read_text()
    assert "event=joining" in log
    assert "majority" not in log


def wait_for(event: str, log: Path) -> None:
    """Wait until this is the latest quorum event in the log."""
    for _ in range(6000):
        if event in "".join([line for line in log.read_text().splitlines() if "majority" in line][-1:]):
            return
        time.sleep(0.01)
    raise AssertionError(f"{event} is not logged")


def refusal(redis_client: redis.Redis) -> str:
    with pytest.raises(redis.ResponseError) as raised:
        redis_client.get("k")
    return str(raised.value)
