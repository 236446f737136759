"""Metrics, probes and `paxoskv health` on real clusters."""

import asyncio
import contextlib
import json
import re
import signal
import socket
import subprocess
from pathlib import Path

import pytest
import redis
import yaml
from click.testing import CliRunner
from harness.monitoring import fetch, http_address, require_program
from harness.processes import running_cluster, started
from harness.waiting import eventually
from prometheus_client.parser import text_string_to_metric_families

import paxoskv.sync
from paxoskv.cli.cluster.health import health
from paxoskv.cli.cluster.status import status
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.core.address import Address
from paxoskv.runtime.monitoring_port import CONNECTIONS_MAX
from paxoskv.server.monitoring.metrics import SCALARS
from paxoskv.tools.local.launcher import free_base_port

PROMETHEUS = Path(__file__).parents[3] / "deploy/prometheus"
PAXOS_ONLY = {
    "blank_keys",
    "repaired_blanks_total",
    "prepare_retries_total",
    "read_retries_total",
    "repaired_keys_total",
}
TLS_ONLY = {"certificate_expiry_timestamp_seconds", "certificate_warning_timestamp_seconds"}


@pytest.fixture(scope="module", params=["paxos", "raft"])
def http_cluster(request, tmp_path_factory):
    with running_cluster(
        tmp_path_factory.mktemp("http"), 3, "--fault-injection", mode=request.param, http=True
    ) as found:
        yield found


@pytest.fixture
def cluster(http_cluster):
    eventually(lambda: all(get(http_cluster, "/readyz", node) == (200, "ok\n") for node in (1, 2, 3)))
    eventually(lambda: metric(http_cluster, "tolerated_failures") == 1)
    return http_cluster


def get(cluster, path, node=1):
    return fetch(http_address(cluster, node), path)


def metric(cluster, name, node=1, **labels):
    families = text_string_to_metric_families(get(cluster, "/metrics", node)[1])
    samples = [sample for family in families for sample in family.samples if sample.name == f"paxoskv_{name}"]
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


def run(command, cluster, *arguments):
    return CliRunner().invoke(command, ["--endpoints", cluster.endpoints[0], *arguments])


def run_until(texts, command, cluster, *arguments):
    """Return the first result that has all these texts. A stall or an election causes other findings for a while."""

    def attempt():
        result = run(command, cluster, *arguments)
        print(result.output)  # Shown if the wait times out.
        return all(text in result.stdout for text in texts) and result

    return eventually(attempt)


async def stall_disk(cluster, node, stalled):
    with contextlib.closing(await open_connection(*cluster.config.node(node).client, 30, lambda *_: None)) as link:
        await link.inject_fault("disk-stall", stalled)


def promtool(*arguments, text=""):
    program = require_program("promtool", "prometheus")
    done = subprocess.run([program, *arguments], input=text, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_native_and_redis_requests_are_counted_without_revealing_data(cluster):
    def total(name, **labels):
        return sum(metric(cluster, name, node, **labels) for node in (1, 2, 3))

    # With a second node, the client would hedge a slow request, and both copies would be counted.
    with (
        paxoskv.sync.connect(cluster.endpoints[0], timeout=60, discover=False) as kv,
        redis.Redis(*cluster.config.node(1).client) as other,
    ):
        kv.append("secret-key", "secret-value")
        other.append("secret-key", "!")
        with pytest.raises(paxoskv.NotAnInteger):
            kv.incr("secret-key")
        assert len(list(kv.scan("secret"))) == 1
    assert total("requests_total", operation="append", result="ok") == 2
    assert total("requests_total", operation="incr", result="not-an-integer") == 1
    assert total("requests_total", operation="scan") >= 1
    assert total("requests_total", operation="get") == 0, "readiness probes are not client requests"
    assert total("request_duration_seconds_bucket", operation="append", le="10.0") >= 2
    eventually(lambda: total("commit_duration_seconds_count") >= 4)
    assert "secret" not in get(cluster, "/metrics")[1] + get(cluster, "/overview.json")[1]


def test_a_native_transaction_is_one_request_and_one_commit(cluster):
    def totals():
        names = [("requests_total", {"operation": name}) for name in ("transaction", "put", "guard")]
        names += [("request_duration_seconds_count", {"operation": "transaction"}), ("transaction_commits_total", {})]
        return [sum(metric(cluster, name, node, **labels) for node in (1, 2, 3)) for name, labels in names]

    eventually(lambda: all(metric(cluster, "feature_enabled", node, feature="transactions") == 1 for node in (1, 2, 3)))
    before = totals()
    with paxoskv.sync.connect(cluster.endpoints, timeout=60, retry_writes=False) as kv:
        kv.atomic().put("first", "1").put("second", "2").commit()
        [counters] = {frozenset(node["transactions"]) for node in kv.status()}
    assert [new - old for old, new in zip(before, totals(), strict=True)] == [1, 0, 0, 1, 1]
    assert {f"transactions.{name}" for name in counters} <= {path for _, path, _ in SCALARS}


def test_metrics_report_every_members_clock(cluster):
    offset = re.compile(r"^paxoskv_(?:peer_)?clock_offset_seconds", re.MULTILINE)
    eventually(lambda: len(offset.findall(get(cluster, "/metrics")[1])) == 3)
    eventually(lambda: metric(cluster, "time_known", 1) == 1)


def test_metrics_pass_promtool_and_include_all_that_alerts_use(cluster):
    text = get(cluster, "/metrics")[1]
    expected = {name for name, _, _ in SCALARS} | set(
        re.findall(r"paxoskv_(\w+)", (PROMETHEUS / "alerts.yml").read_text())
    )
    other_mode = PAXOS_ONLY if cluster.config.mode == "raft" else {name for name in expected if "raft" in name}
    # A healthy cluster has no findings, so that metric has a type but no samples.
    exported = set(re.findall(r"^(?:# TYPE )?paxoskv_(\w+)", text, re.MULTILINE))
    assert expected - exported == other_mode | TLS_ONLY
    promtool("check", "metrics", text=text)


def test_bad_requests_and_idle_connections_do_not_block_probes(cluster):
    address = http_address(cluster, 1)
    assert fetch(address, "/metrics", "POST")[0] == 405
    assert fetch(address, "/../app.py")[0] == 404
    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection(Address.parse(address), 30))
            for _ in range(2 * CONNECTIONS_MAX)
        ]
        connections[-1].sendall(b"\x00 not HTTP\r\n\r\n")
        assert b" 400 " in connections[-1].recv(100)
        assert get(cluster, "/livez") == (200, "ok\n")
        assert connections[0].recv(1) == b""
    assert "Traceback" not in cluster.config.path.with_name("node-1.log").read_text()


def test_one_endpoint_finds_all_members(cluster):
    def healthy_reports():
        [node] = json.loads(run(status, cluster, "--json").stdout)
        found = [node.get("health"), json.loads(run(health, cluster, "--json").stdout)]
        return all(each and each["state"] == "healthy" for each in found) and found

    for command in (health, status):
        result = run_until(["\nhealthy: "], command, cluster)
        assert result.exit_code == 0
        assert result.stdout.splitlines()[-1].startswith("healthy: 3 of 3 nodes available; tolerates 1 more failure")
    assert all(endpoint in result.stdout for endpoint in cluster.endpoints)
    reports = eventually(healthy_reports)
    # Every heartbeat measures the clocks again, so the two reports may differ in the offsets.
    offsets = [member.pop("clock_offset_s") for report in reports for member in report["members"]]
    assert all(offset is None or abs(offset) < 2 for offset in offsets)
    assert all(member.pop("disk_available_bytes") for report in reports for member in report["members"])
    assert reports[0]["members"] == reports[1]["members"]
    assert reports[0]["summary"] == reports[1]["summary"]


async def test_a_hung_disk_counts_as_a_failure_on_every_node(cluster):
    await stall_disk(cluster, 3, True)
    try:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await kv.put("k", "v")
        eventually(lambda: get(cluster, "/readyz", 3) == (503, "disk hangs\n"))
        eventually(lambda: get(cluster, "/readyz/node", 3) == (503, "disk hangs\n"))
        eventually(lambda: metric(cluster, "finding", kind="disk-hangs", severity="critical", member="3") == 1)
        eventually(lambda: metric(cluster, "tolerated_failures") == 0)
        texts = [
            "node 3: disk hangs\ncritical: the disk of node 3 hangs\n",
            "\ndegraded: 2 of 3 nodes available; tolerates no more failures",
        ]
        assert (await asyncio.to_thread(run_until, texts, health, cluster)).exit_code == 0
    finally:
        await stall_disk(cluster, 3, False)


def test_with_two_nodes_paused_the_third_is_live_but_not_ready(cluster):
    for node in (2, 3):
        cluster.signal(node, signal.SIGSTOP)
    try:
        assert get(cluster, "/readyz")[0] == 503
        assert get(cluster, "/livez")[0] == 200
        result = run_until(["node 1: ok\n"], health, cluster, "--timeout", "1")
        assert result.exit_code == 3
        assert "node 2: down\nnode 3: down\ncritical: all keys are unavailable without nodes 2 and 3\n" in result.stdout
        assert result.stdout.endswith("no quorum: 1 of 3 nodes available\n")
        assert get(cluster, "/readyz/node")[0] == 503
        assert run_until(["no quorum: 1 of 3"], status, cluster, "--timeout", "1").exit_code == 0
        eventually(lambda: metric(cluster, "tolerated_failures") == -1)
    finally:
        for node in (2, 3):
            cluster.signal(node, signal.SIGCONT)


def test_prometheus_scrapes_a_node(tmp_path):
    program = require_program("prometheus", "prometheus")
    with running_cluster(tmp_path / "cluster", 1, http=True) as cluster:
        config = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())
        config["scrape_configs"][0] |= {
            "scrape_interval": "1s",
            "static_configs": [{"targets": [http_address(cluster, 1)]}],
        }
        config["rule_files"] = [str(PROMETHEUS / name) for name in config["rule_files"]]
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
        with paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv:
            kv.put("k", "v")
        address = f"127.0.0.1:{free_base_port(1) + 1}"

        def query():
            code, body = fetch(address, '/api/v1/query?query=sum(paxoskv_requests_total{result="ok"})')
            return code == 200 and json.loads(body)["data"]["result"]

        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
        with started([program, *options], cwd=tmp_path) as process:
            assert eventually(query)[0]["value"][1] == "1"
            process.terminate()
