"""Real and simulated clusters obey the same calls, and a real one is reused only when that is safe."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys

import httpx
import pytest
import redis
from click.testing import CliRunner
from harness.waiting import eventually

import paxoskv
from paxoskv.cli import main
from paxoskv.testing import simulate, start_cluster
from paxoskv.testing.real import Pool
from paxoskv.tools.local import launcher


async def lose_and_regain_the_quorum(cluster):
    with pytest.raises(ValueError, match="from 1 to 3"):
        cluster.kill(0)
    faults = [(cluster.kill, cluster.restart), (cluster.pause, cluster.resume), (cluster.isolate, None)]
    async with paxoskv.connect(timeout=60) as kv:
        for count, (begin, end) in enumerate([*faults, (cluster.kill, None), (cluster.pause, None)], 1):
            begin(1, 2)
            with pytest.raises(paxoskv.PaxosKVError):
                await kv.get("count", timeout=0.3)
            end(1, 2) if end else cluster.heal()
            await kv.put("count", count)
            assert int((await kv.get("count")).value) == count
    assert "event=ready" in cluster.logs()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_one_scenario_runs_on_both_kinds_of_cluster(mode, monkeypatch):
    monkeypatch.setenv("PAXOSKV_CACHE_BYTES", "nonsense")
    monkeypatch.setenv("PAXOSKV_TLS_CA", "/missing")
    simulate(lose_and_regain_the_quorum, mode=mode, seeds=1, faults=False)
    with start_cluster(mode=mode) as cluster:
        asyncio.run(lose_and_regain_the_quorum(cluster))


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_cluster_is_reused_without_its_keys_and_locks(mode):
    with contextlib.closing(Pool()) as pool:
        first = pool.take(mode=mode)
        with first.connect_sync() as kv:
            kv.put_many([(b"\xff%d" % number, "value") for number in range(300)])
            kv.lock("lock", ttl=600).acquire()
        assert pool.take(mode=mode) is first
        with first.connect_sync() as kv:
            assert list(kv.scan()) == []
            with kv.lock("lock", timeout=0):
                pass


@pytest.mark.paxoskv(nodes=1, api=True)
def test_the_marker_turns_on_the_http_api(paxoskv_cluster, paxoskv_sync_client):
    paxoskv_sync_client.put("key", "value")
    paxoskv_cluster.restart(1)
    assert httpx.get(f"{paxoskv_cluster.api_urls[0]}/v1/kv/key", trust_env=False, timeout=60).text == "value"


def test_emptying_a_cluster_ignores_endpoints_that_a_test_has_changed():
    with contextlib.closing(Pool()) as pool, start_cluster(nodes=1) as other:
        with pytest.raises(paxoskv.ConfigurationError, match="api=True"):
            _ = other.api_urls
        with other.connect_sync() as kv:
            kv.put("precious", 1)
        pool.take(nodes=1).endpoints = other.endpoints
        assert pool.take(nodes=1).endpoints != other.endpoints
        with other.connect_sync() as kv:
            assert kv.get("precious").value == b"1"


def test_a_cluster_is_replaced_after_a_leaked_client_a_fault_or_a_user():
    def add_user(cluster):
        arguments = ["user", "add", "root", "--admin", "--allow-anonymous"]
        result = CliRunner().invoke(main, [*arguments, "--endpoints", cluster.endpoints[0]], input="a long password\n")
        assert result.exit_code == 0, result.output

    def leak_client(cluster):
        leaked.enter_context(cluster.connect_sync())

    def leak_redis_client(cluster):
        leaked.enter_context(redis.Redis.from_url(f"redis://{cluster.endpoints[0]}")).ping()

    with contextlib.closing(Pool()) as pool, contextlib.ExitStack() as leaked:
        for spoil in (leak_client, leak_redis_client, lambda each: each.pause(1), add_user):
            cluster = pool.take(nodes=1)
            spoil(cluster)
            assert pool.take(nodes=1) is not cluster


def test_a_node_that_does_not_start_shows_its_log_and_leaves_nothing(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(launcher, "own_python", lambda: [sys.executable, "-c", "print('first'); exit('last')"])
    with pytest.raises(paxoskv.ConfigurationError) as failure, start_cluster(nodes=1):
        pass
    assert "first" in failure.value.__notes__[0]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT])
def test_nothing_outlives_the_process_not_even_a_paused_node(ending, tmp_path):
    script = (
        "import time, paxoskv.testing\n"
        "with paxoskv.testing.start_cluster(nodes=1) as cluster:\n"
        "    cluster.pause(1)\n"
        "    print(cluster._local.nodes[1].process.pid, flush=True)\n"
        "    time.sleep(600)"
    )
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, env=environment) as process:
        node = process.stdout.readline().decode().strip()
        process.send_signal(ending)

    def state():
        return subprocess.run(["ps", "-o", "stat=", "-p", node], capture_output=True, text=True).stdout.strip()

    assert node
    eventually(lambda: state()[:1] in ("", "Z") and not list(tmp_path.iterdir()))
