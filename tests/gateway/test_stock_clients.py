"""ioredis and redis-py, in their default settings, count exactly through a gateway while real nodes fail.

Each library runs in a program of its own, which takes the gateway's address and a Lua script. Six workers repeat an
INCR, a pipeline, and a MULTI and a script on one key and on two. Every key has one writer, so its replies must be 1, 2,
3 and so on: a doubled write leaves a gap, and a lost one repeats a number.

A program echoes a line of its input once every worker has made ten more successful calls. A fault lasts at least until
that echo, so a call that waits for the failed node fails the test, without any limit on latency. At the end of its
input, the program prints its errors and replies as JSON.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from compat.clusters import new_cluster, wait_until_connected
from compat.release import MODES, PREVIOUS, Release, export_release  # noqa: F401
from harness.backups import run
from harness.node_clients import with_ioredis
from harness.processes import started, wait_for_nodes
from harness.waiting import TIMEOUT_S, eventually

import paxoskv.sync
from paxoskv.core import features
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.tools.local.launcher import LocalCluster

INCREMENT_ALL = "local new = {} for i, key in ipairs(KEYS) do new[i] = redis.call('INCR', key) end return new"
SHARDED = {"nodes": 5, "replicas": 3}
SECURE = {"secure": True}
# Long enough for the other nodes to notice the failure, and for the failed node to fall behind.
LONG_FAULT_S = 3.0


class Applications:
    """The two programs. After `finish`, `errors` has their failed calls."""

    def __init__(self, processes: dict[str, subprocess.Popen[str]]) -> None:
        self._processes = processes
        self.errors: list[str] = []

    def wait_for_progress(self) -> None:
        for process in self._processes.values():
            print("progress", file=process.stdin, flush=True)
        for name, process in self._processes.items():
            assert select.select([process.stdout], [], [], TIMEOUT_S)[0], f"{name} is stuck"
            assert process.stdout.readline() == "progress\n", f"{name} has exited"

    def finish(self, cluster: LocalCluster) -> None:
        """End the programs, and assert that each acknowledged increment, and no other, took effect once."""
        reports = {name: json.loads(each.communicate(timeout=TIMEOUT_S)[0]) for name, each in self._processes.items()}
        miscounted = {}
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            for name, report in reports.items():
                print(f"{name}: {report['calls']} calls, {len(report['errors'])} failed")
                self.errors += report["errors"]
                for key, replies in report["replies"].items():
                    stored = int(kv.get(key).value)
                    steps = zip([0, *replies], [*replies, stored + 1], strict=True)
                    if wrong := [(before, after) for before, after in steps if after != before + 1]:
                        miscounted[key] = wrong
        assert not miscounted, f"the failed calls: {self.errors}"


@contextlib.contextmanager
def running_applications(address: str) -> Iterator[Applications]:
    commands = {
        "ioredis": ["node", with_ioredis() / "count.js"],
        "redis-py": [sys.executable, Path(__file__).with_name("count_with_redis_py.py")],
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with contextlib.ExitStack() as stack:
        processes = {
            name: stack.enter_context(started([*command, address, INCREMENT_ALL], **pipes))
            for name, command in commands.items()
        }
        applications = Applications(processes)
        applications.wait_for_progress()
        yield applications


@contextlib.contextmanager
def running_gateway(
    cluster: LocalCluster, folder: Path, release: Release | None = None
) -> Iterator[tuple[LocalGateway, str]]:
    """Yield a gateway and its Redis address. On a cluster with users, that is a socket, and the login is no admin."""
    environment, options = dict(release.environment if release else os.environ), []
    # The path of a socket is limited to about 100 bytes, which pytest's directories can exceed.
    with tempfile.TemporaryDirectory() as sockets:
        if has_login := "PAXOSKV_USER" in environment:
            environment |= {"PAXOSKV_USER": "app", "PAXOSKV_PASSWORD": "app's password"}
            # This replaces the Redis port. The HTTP API keeps its own, which needs the second option.
            options = ["--listen-redis", f"unix:{sockets}/redis.sock", "--trust-local-users"]
        gateway = LocalGateway(cluster.endpoints, folder / "gateway.log", environment, options)
        gateway.start()
        try:
            yield gateway, f"{sockets}/redis.sock" if has_login else str(gateway.redis)
        finally:
            gateway.kill()
            print(log := gateway.log_path.read_text())
    assert "Z error node=gateway " not in log


@contextlib.contextmanager
def running_nodes(
    folder: Path, monkeypatch: pytest.MonkeyPatch, mode: str, settings: dict[str, int], release: Release | None = None
) -> Iterator[LocalCluster]:
    """Yield a cluster of this source or of a release. If it is secure, the environment has an admin's login."""
    cluster = new_cluster(folder, mode, **settings)
    if settings.get("secure"):
        run(None, "certs", "--config", cluster.config.path)
        monkeypatch.setenv("PAXOSKV_TLS_CA", str(cluster.config.path.parent / "certs" / "ca.crt"))
    with contextlib.ExitStack() as stack:
        if release:
            stack.enter_context(release.running(cluster))
        else:
            stack.callback(cluster.stop_all)
            cluster.start_all()
        wait_for_nodes(cluster, lambda node: features.TRANSACTIONS in node["features"] and not node["joining"])
        if settings.get("secure"):
            run(cluster, "user", "add", "root", "--admin", stdin="root's password")
            monkeypatch.setenv("PAXOSKV_USER", "root")
            monkeypatch.setenv("PAXOSKV_PASSWORD", "root's password")
            wait_for_login(cluster, "root")
            run(cluster, "user", "add", "app", "--read", "app/", "--write", "app/", "--scripts", stdin="app's password")
            wait_for_login(cluster, "app")
        yield cluster


def wait_for_login(cluster: LocalCluster, user: str) -> None:
    """A released node can refuse a new user until it has polled the users again."""

    def accepts_login(endpoint: str) -> bool:
        options = {"user": user, "password": f"{user}'s password", "timeout": 30, "discover": False}
        with contextlib.suppress(paxoskv.AuthenticationFailed), paxoskv.sync.connect(endpoint, **options) as kv:
            return kv.get("app/absent").value is None
        return False

    eventually(lambda: all(map(accepts_login, cluster.endpoints)))


def start_again(cluster: LocalCluster, node: int) -> None:
    cluster.start(node)
    cluster.wait_ready(node)
    wait_until_connected(cluster)


@pytest.mark.parametrize(
    ("mode", "settings", "fault_s"),
    [
        pytest.param("paxos", {}, 0, id="paxos-brief"),
        *[pytest.param(mode, {}, LONG_FAULT_S, id=f"{mode}-long") for mode in MODES],
        *[pytest.param(mode, SECURE, LONG_FAULT_S, id=f"{mode}-secure") for mode in MODES],
        pytest.param("paxos", SHARDED, LONG_FAULT_S, id="paxos-sharded"),
    ],
)
def test_no_call_fails_or_miscounts_while_each_node_is_frozen_and_killed(
    mode, settings, fault_s, tmp_path, monkeypatch
):
    def outlast_fault():
        applications.wait_for_progress()
        time.sleep(fault_s)
        applications.wait_for_progress()

    with (
        running_nodes(tmp_path, monkeypatch, mode, settings) as cluster,
        running_gateway(cluster, tmp_path) as (_, address),
        running_applications(address) as applications,
    ):
        for node in cluster.config.nodes:
            cluster.signal(node, signal.SIGSTOP)
            outlast_fault()
            cluster.signal(node, signal.SIGCONT)
            wait_until_connected(cluster)
            applications.wait_for_progress()
            cluster.kill(node)
            outlast_fault()
            start_again(cluster, node)
            applications.wait_for_progress()
        applications.finish(cluster)
    assert applications.errors == []


@pytest.mark.parametrize(("mode", "settings"), [("paxos", {}), ("raft", SECURE)], ids=["paxos", "raft-secure"])
def test_a_graceful_restart_of_the_gateway_doubles_and_loses_nothing(mode, settings, tmp_path, monkeypatch):
    with (
        running_nodes(tmp_path, monkeypatch, mode, settings) as cluster,
        running_gateway(cluster, tmp_path) as (gateway, address),
        running_applications(address) as applications,
    ):
        for _ in range(3):
            assert gateway.stop() == 0
            gateway.start()
            applications.wait_for_progress()
        # The calls in flight must be finished even if their first attempts are stuck.
        for node in cluster.config.nodes:
            cluster.signal(node, signal.SIGSTOP)
            assert gateway.stop() == 0
            gateway.start()
            applications.wait_for_progress()
            cluster.signal(node, signal.SIGCONT)
            wait_until_connected(cluster)
        applications.finish(cluster)
    # redis-py stops reconnecting after a few seconds, which a start on a busy machine can exceed.
    assert [error for error in applications.errors if " connecting to " not in error] == []


@pytest.mark.parametrize(
    ("mode", "settings"),
    [*[(mode, {}) for mode in MODES], ("paxos", {"nodes": 4, "replicas": 3} | SECURE)],
    ids=[*MODES, "sharded-secure"],
)
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_no_call_fails_or_miscounts_during_a_rolling_upgrade(
    export_release,  # noqa: F811
    commit,
    mode,
    settings,
    tmp_path,
    monkeypatch,
):
    ids = []

    def repeat_http_writes():
        """Make a new write, and repeat it and all earlier ones."""
        ids.append(http.get("id").raise_for_status().text)
        for number, used in [*enumerate(ids), (len(ids) - 1, ids[-1])]:
            reply = http.post(f"incr/app/http/{number}?timeout=30", headers={"Idempotency-Key": used})
            print(f"HTTP write {number} of {len(ids)}: {reply.status_code} {reply.text}")
            # A result from before a restart may have been evicted.
            assert reply.text == "1" or (used != ids[-1] and reply.json()["error"] == "outcome-unknown")
            assert http.get(f"kv/app/http/{number}").text == "1"

    with (
        running_nodes(tmp_path, monkeypatch, mode, settings, export_release(commit)) as cluster,
        running_gateway(cluster, tmp_path) as (gateway, address),
        running_applications(address) as applications,
        httpx.Client(base_url=f"http://{gateway.api}/v1/", trust_env=False, timeout=TIMEOUT_S) as http,
    ):
        repeat_http_writes()
        for node in cluster.config.nodes:
            assert cluster.stop(node) == 0
            applications.wait_for_progress()  # While a middle node is down, quorums need both releases.
            repeat_http_writes()
            start_again(cluster, node)
            applications.wait_for_progress()
            repeat_http_writes()
        wait_for_nodes(cluster, lambda node: {*features.ALL} <= {*node["features"]})
        applications.wait_for_progress()
        repeat_http_writes()
        applications.finish(cluster)
    assert applications.errors == []
