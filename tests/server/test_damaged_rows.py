"""Real nodes keep running when a bit flips in a row, and tell the operator (H10)."""

import json
import re
import urllib.request

from click.testing import CliRunner
from harness.backups import run
from harness.blanks import store_blank
from harness.processes import running_cluster
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.storage.directory import datafile
from paxoskv.tools.local.launcher import http_address

VALUES = {b"key/%04d" % number: (b"value-%04d" % number).ljust(900, b".") for number in range(3000)}
"""More than the cache holds."""


def flip(cluster, node, key):
    """Free space may hold earlier copies of the value, so every copy gets the same flip."""
    with (cluster.config.node(node).data / datafile.FILE).open("r+b") as file:
        for found in re.finditer(VALUES[key][:10], file.read()):
            file.seek(found.start() + 20)
            file.write(b"/")


def findings(cluster, **environment):
    arguments = ["health", "--json", "--endpoints", cluster.endpoints[0], "--timeout", "30"]
    found = json.loads(CliRunner().invoke(main, arguments, env=environment).stdout)["findings"]
    return {(each["kind"], each["node"]): each["message"] for each in found}


def test_every_node_repairs_a_flipped_bit_while_it_serves(tmp_path):
    with running_cluster(tmp_path, 3, "--cache-bytes", "1m", http=True) as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv:
            assert not any(isinstance(each, Exception) for each in kv.put_many(VALUES))
            eventually(lambda: not findings(cluster), timeout_s=60)
            run(cluster, "compact")
            for node in (1, 2, 3):
                flip(cluster, node, b"key/%04d" % (500 * node))

            def is_repaired():
                assert {entry.key: entry.value for entry in kv.scan()} == VALUES
                return all("rows repaired" in (tmp_path / f"node-{node}.log").read_text() for node in (1, 2, 3))

            eventually(is_repaired, timeout_s=60)
            assert [(status["incarnation"], status["damaged_rows"]) for status in kv.status()] == [(1, 1)] * 3
        eventually(lambda: set(findings(cluster)) == {("disk-damaged", node) for node in (1, 2, 3)})
        with urllib.request.urlopen(f"http://{http_address(cluster.config.node(1))}/metrics") as response:
            metrics = response.read().decode()
        assert all(f"\npaxoskv_{line}.0\n" in metrics for line in ("damaged_rows_total 1", "blank_keys 0"))
        assert cluster.stop(1) == 0
        cluster.start(1)
        cluster.wait_ready(1)
        assert "marked" not in (tmp_path / "node-1.log").read_text()
        assert "1 damaged row" in findings(cluster)["disk-damaged", 1]


def test_health_names_a_blank_key_only_to_admins(tmp_path):
    key = b"secret\x1b[2J\xff" + b"x" * 100
    root, reader = [{"PAXOSKV_USER": name, "PAXOSKV_PASSWORD": "long-password"} for name in ("root", "reader")]
    with running_cluster(tmp_path) as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put(key, b"value")
        run(cluster, "user", "add", "root", "--admin", stdin="long-password\n")
        run(cluster, "user", "add", "reader", stdin="long-password\n", **root)
        eventually(lambda: not findings(cluster, **root), timeout_s=60)
        assert (cluster.stop(1), cluster.stop(2)) == (0, 0)
        store_blank(cluster.config.node(1).data, key)
        cluster.start(1)
        cluster.wait_ready(1)
        eventually(lambda: ("keys-blank", 1) in findings(cluster, **root), timeout_s=60)
        shown = "secret\\x1b[2J\\xff" + "x" * 53 + "..."
        assert findings(cluster, **root)["keys-blank", 1] == f"node 1 cannot repair 1 key ({shown})"
        assert findings(cluster, **reader)["keys-blank", 1] == "node 1 cannot repair 1 key (see its log for the keys)"
        assert "no quorum: 2 of 3 nodes available" in run(cluster, "health", code=3, **root).stdout
        assert "\x1b" not in (tmp_path / "node-1.log").read_text()
        cluster.start(2)
        eventually(lambda: not findings(cluster, **root), timeout_s=60)
