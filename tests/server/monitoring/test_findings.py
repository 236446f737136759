"""Findings about certificates and restores reach the command line, the log, the probes and the metrics."""

import json
import re
from datetime import timedelta

import pytest
from click.testing import CliRunner
from harness.monitoring import fetch, http_address
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv
from paxoskv.cli import main
from paxoskv.client.requests.rpc import call
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import backup
from paxoskv.wire.security.certificates import Authority


def health(cluster, *arguments):
    variables = {
        "PAXOSKV_ENDPOINTS": cluster.endpoints[0],
        "PAXOSKV_TLS_CA": str(cluster.config.node(1).tls_dir / "ca.crt"),
    }
    result = CliRunner().invoke(main, ["health", "--json", *arguments], env=variables)
    return result.exit_code, json.loads(result.stdout)


def health_when(state, cluster, *arguments):
    """Wait for a state, because a slow commit is reported as a hung disk for a moment."""
    return eventually(lambda: (found := health(cluster, *arguments))[1]["state"] == state and found)


def kinds(verdict):
    """Leave out the free space, which depends on the machine."""
    return [each["kind"] for each in verdict["findings"] if each["kind"] != "disk-low"]


def get(cluster, path, node=1):
    return fetch(http_address(cluster, node), path)


def test_a_certificate_is_reported_before_and_after_it_expires(tmp_path):
    config = prepare(tmp_path, 1, free_base_port(1), None, secure=True)
    node, authority, log = config.node(1), Authority(tmp_path / "ca"), tmp_path / "node-1.log"

    def issue(**lifetime):
        authority.issue(node.tls_dir, config.cluster, 1, node.peer, [], timedelta(**lifetime))

    issue(minutes=15)  # It is valid from an hour ago, so less than a quarter of its lifetime is left.
    cluster = LocalCluster(config, http=True)
    cluster.start_all()
    try:
        eventually(lambda: get(cluster, "/readyz")[0] == 200)
        code, verdict = health_when("healthy", cluster, "--strict")
        assert (code, kinds(verdict)) == (1, ["certificate-expiring"])
        assert verdict["members"][0]["release"] == paxoskv.__version__
        assert verdict["members"][0]["disk_available_bytes"] > 0
        assert "\npaxoskv_certificate_expiry_timestamp_seconds " in get(cluster, "/metrics")[1]
        eventually(lambda: "certificate expiring" in log.read_text())

        issue(seconds=3)
        if eventually(lambda: re.search("certificates reloaded|has expired", log.read_text()))[0] == "has expired":
            issue(seconds=20)  # The node was too slow to load the first one.
        eventually(lambda: "certificate expired" in log.read_text())
        for path in ("/readyz", "/readyz/node"):
            eventually(lambda path=path: get(cluster, path)[0] == 503)
        assert (
            'paxoskv_finding{kind="certificate-expired",member="1",severity="critical"} 1'
            in get(cluster, "/metrics")[1]
        )
        code, verdict = health_when("unknown", cluster)
        assert (code, kinds(verdict)) == (3, ["tls-failed"])

        issue(days=7)
        eventually(lambda: not kinds(health(cluster)[1]))
        eventually(lambda: get(cluster, "/readyz") == (200, "ok\n"))
        assert log.read_text().count('event="certificate expired"') == 1
    finally:
        cluster.stop_all()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_an_unfinished_restore_is_reported_by_every_node(tmp_path, mode):
    with running_cluster(tmp_path, 3, mode=mode, http=True) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await call(kv, backup.BEGIN_RESTORE, backup.BeginRestore(bytes(32), 1, 1, 1), int)
        for node in (1, 2, 3):
            eventually(lambda node=node: "restore is unfinished" in get(cluster, "/readyz", node)[1])
            eventually(lambda node=node: get(cluster, "/readyz/node", node)[0] == 200)
        # The probe may know of the restore from a peer's heartbeat, but the metric is the node's own knowledge.
        eventually(lambda: "\npaxoskv_restore_unfinished 1" in get(cluster, "/metrics")[1])
        eventually(lambda: "restore-unfinished" in kinds(json.loads(get(cluster, "/overview.json")[1])["health"]))


@pytest.mark.parametrize("has_users", [False, True])
def test_health_names_the_nodes_that_have_swapped_their_certificates(tmp_path, has_users):
    def advice():
        result = CliRunner().invoke(main, ["health", "--json"], env=variables)
        found = [each for each in json.loads(result.stdout)["findings"] if each["severity"] == "critical"]
        assert [(each["kind"], each["node"]) for each in found] == [
            ("no-quorum", None),
            ("node-refused", 2),
            ("node-refused", 3),
        ]
        return [each["remedy"] for each in found]

    with running_cluster(tmp_path) as cluster:
        file, variables = str(tmp_path / "cluster.toml"), {"PAXOSKV_ENDPOINTS": ",".join(cluster.endpoints)}
        assert CliRunner().invoke(main, ["certs", "--config", file]).exit_code == 0
        if has_users:
            added = CliRunner().invoke(main, ["user", "add", "root", "--admin"], input="secret\n", env=variables)
            assert added.exit_code == 0
            variables |= {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "secret"}
            eventually(
                lambda: CliRunner().invoke(main, ["health", "--strict"], env=variables).output.count(": ok") == 3
            )
        variables["PAXOSKV_TLS_CA"] = str(tmp_path / "certs/ca.crt")
        for node, issued_for in {1: 1, 2: 3, 3: 2}.items():
            cluster.stop(node)
            directory = str(tmp_path / f"certs/node-{issued_for}")
            cluster.start(node, ["--config", file, "--node", str(node), "--tls-dir", directory])
        outage, *repairs = eventually(advice)
        assert "salvage" not in outage
        assert all("`paxoskv certs`" in each for each in repairs)
