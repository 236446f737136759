"""The guide's steps for enabling TLS and HTTPS on a running cluster of real processes."""

import contextlib
import http.client
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from paxoskv.cli import main
from paxoskv.tools.local.launcher import http_address
from paxoskv.wire.security.tls import client_context


def fetch(address, path, ca=None):
    if ca:
        connection = http.client.HTTPSConnection(*address, timeout=30, context=client_context(ca))
    else:
        connection = http.client.HTTPConnection(*address, timeout=30)
    with contextlib.closing(connection):
        connection.request("GET", path)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_tls_can_be_enabled_one_node_at_a_time(tmp_path, mode):
    def convert(number, *options):
        assert cluster.stop(number) == 0
        cluster.start(number, [*file, "--node", str(number), "--tls-dir", str(certs / f"node-{number}"), *options])
        eventually(lambda: "event=ready" in log(number).rpartition("event=stopped")[2])

    def log(number):
        return (tmp_path / f"node-{number}.log").read_text()

    def increment(tls, endpoints=None):
        with paxoskv.sync.connect(endpoints or cluster.endpoints, tls=tls, timeout=30, discover=False) as kv:
            kv.incr("count")
            return int(kv.get("count").value)

    def assert_refused(tls):
        with (
            pytest.raises((paxoskv.Unavailable, paxoskv.NotReached)),
            paxoskv.sync.connect(cluster.endpoints, tls=tls, timeout=1) as kv,
        ):
            kv.get("count")

    file, certs = ["--config", str(tmp_path / "cluster.toml")], tmp_path / "certs"
    ca = certs / "ca.crt"
    with running_cluster(tmp_path, mode=mode, http=True) as cluster:
        assert CliRunner().invoke(main, ["certs", *file]).exit_code == 0
        convert(1)
        assert increment(False) == 1
        assert_refused(ca)
        eventually(lambda: "the peer uses TLS, and this node does not" in log(2))
        convert(2)
        assert increment(ca) == 2
        assert_refused(False)
        convert(3, "--http-tls")
        assert increment(ca, cluster.endpoints[2]) == 3

        plain, secure = (http_address(cluster.config.node(number)) for number in (2, 3))
        assert fetch(plain, "/livez") == fetch(secure, "/livez", ca) == (200, "ok\n")
        assert "paxoskv_" in fetch(secure, "/metrics", ca)[1]
        assert fetch(secure, "/livez") == (400, "this port requires TLS; use https://\n")

        shutil.copytree(certs / "node-2", certs / "node-1", dirs_exist_ok=True)
        eventually(lambda: "tls.crt belongs to another" in log(1))
        assert "certificates reloaded" not in log(1)


def test_https_without_a_certificate_is_refused_before_joining(tmp_path):
    command = [sys.executable, "-m", "paxoskv", "serve", "--join", "127.0.0.1:1", "--data", str(tmp_path / "data")]
    command += ["--listen-client", "127.0.0.1:2", "--listen-peer", "127.0.0.1:3", "--listen-http", "127.0.0.1:4"]
    result = subprocess.run([*command, "--http-tls"], capture_output=True, text=True, check=False, timeout=60)
    assert "give --tls-dir" in result.stderr
    assert not (tmp_path / "data").exists()


def test_a_node_gives_up_tls_only_when_told_to_and_a_failed_start_does_not_count(tmp_path):
    def start(*options):
        cluster.start(1, [*file, "--node", "1", *options])
        with paxoskv.sync.connect(cluster.endpoints, tls="--tls-dir" in options and certs / "ca.crt", timeout=30) as kv:
            assert kv.get("key").value == b"secret"
        assert cluster.stop(1) == 0

    def refusal(*options):
        command = [sys.executable, "-m", "paxoskv", "serve", *file, "--node", "1", *options]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert done.returncode == 2
        return done.stderr

    file, certs = ["--config", str(tmp_path / "cluster.toml")], tmp_path / "certs"
    with running_cluster(tmp_path, nodes=1) as cluster:
        assert CliRunner().invoke(main, ["put", "key", "secret", "--endpoints", cluster.endpoints[0]]).exit_code == 0
        assert cluster.stop(1) == 0
        certs.mkdir()
        assert "ca.crt" in refusal("--tls-dir", str(certs))
        start()
        assert CliRunner().invoke(main, ["certs", *file]).exit_code == 0
        start("--tls-dir", str(certs / "node-1"))
        assert "has run with TLS" in refusal()
        start("--no-tls")
        start()
