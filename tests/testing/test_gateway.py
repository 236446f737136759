"""A test's gateway serves both APIs, obeys the test, and does not outlive it."""

import contextlib
import os
import signal
import socket
import subprocess
import sys

import httpx
import pytest
import redis
from harness.waiting import eventually

import paxoskv
from paxoskv.testing import start_cluster
from paxoskv.testing.real import Pool
from paxoskv.tools.local import gateway as local

TESTS = """
import pytest, redis

pytestmark = pytest.mark.paxoskv(nodes=1)
gateways = []

def test_failing(paxoskv_cluster):
    gateways.append(paxoskv_cluster.start_gateway())
    assert False

def test_the_gateway_has_ended():
    with pytest.raises(redis.ConnectionError), redis.Redis.from_url(gateways[0].redis_url) as client:
        client.ping()
"""


def increment(gateway) -> int:
    return httpx.post(f"{gateway.api_url}/v1/incr/count?timeout=60", trust_env=False, timeout=60).json()


def test_a_gateway_ignores_the_environment_and_keeps_its_urls_across_restarts(monkeypatch):
    with start_cluster(nodes=1) as cluster, monkeypatch.context() as patch:
        for name in ("TLS_CA", "USER", "LOG_LEVEL", "GATEWAY_LISTEN_HTTP"):
            patch.setenv(f"PAXOSKV_{name}", "nonsense")
        gateway = cluster.start_gateway()
        with redis.Redis.from_url(gateway.redis_url) as client:
            assert client.incr("count") == 1
        for count, end in enumerate([gateway.kill, gateway.stop], 2):
            end()
            end()
            with pytest.raises(httpx.ConnectError):
                increment(gateway)
            gateway.restart()
            assert increment(gateway) == count
        assert (gateway.logs().count("event=ready"), gateway.logs().count("event=stopped")) == (3, 1)
    with pytest.raises(httpx.ConnectError):
        increment(gateway)


def test_the_next_test_meets_neither_the_gateway_nor_its_cluster():
    with contextlib.closing(Pool()) as pool:
        first = pool.take(nodes=1)
        assert pool.take(nodes=1) is first
        stopped, running = first.start_gateway(), first.start_gateway()
        assert (increment(stopped), increment(running)) == (1, 2)
        stopped.stop()
        assert pool.take(nodes=1) is not first
        with pytest.raises(httpx.ConnectError):
            increment(running)


def test_a_gateway_takes_other_ports_if_its_first_are_in_use(monkeypatch):
    with start_cluster(nodes=1) as cluster, socket.create_server(("127.0.0.1", 0)) as taken:
        choices = [[taken.getsockname()[1], *local.free_ports(1)], local.free_ports(2)]
        monkeypatch.setattr(local, "free_ports", lambda count: choices.pop(0))
        assert increment(cluster.start_gateway()) == 1


def test_a_gateway_that_does_not_start_shows_its_log(monkeypatch):
    monkeypatch.setattr(local, "own_python", lambda: [sys.executable, "-c", "print('first'); exit('last')"])
    with pytest.raises(paxoskv.ConfigurationError) as failure, start_cluster(nodes=1) as cluster:
        cluster.start_gateway()
    assert "first" in failure.value.__notes__[0].partition("Log of gateway 1:")[2]


def test_the_fixture_ends_the_gateway_and_a_failure_shows_its_log(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "paxoskv.pytest_plugin", "-p", "no:asyncio", "-W", "error"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert 'event="serving redis"' in done.stdout.partition("Log of gateway 1:")[2]


def test_even_a_frozen_gateway_does_not_outlive_a_killed_test_process(tmp_path):
    script = (
        "import time, paxoskv.testing\n"
        "with paxoskv.testing.start_cluster(nodes=1) as cluster:\n"
        "    print(cluster.start_gateway()._local.child.process.pid, flush=True)\n"
        "    time.sleep(600)"
    )
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, env=environment) as process:
        pid = int(process.stdout.readline())
        os.kill(pid, signal.SIGSTOP)
        process.kill()

    def state():
        return subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout.strip()

    eventually(lambda: state()[:1] in ("", "Z") and not list(tmp_path.iterdir()))
