"""The output that the operations guides show is what real nodes and commands print."""

import re
from pathlib import Path

from compat.clusters import new_cluster
from compat.release import (
    FIFTH,
    export_release,  # noqa: F401
)
from harness.examples import assert_shown, invoke, transcript, without_disk_warnings
from harness.manual import code_blocks, example, read_page
from harness.processes import running_cluster
from harness.waiting import eventually
from harness.wrong_clocks import adjustable_clocks

import paxoskv.sync
from paxoskv.server.modes import MODES

MONITOR = "docs/guides/monitor.md"
UPGRADE = "docs/guides/upgrade.md"
MIB = 1 << 20


def wait_until_shown(block, run):
    """Repeat a command that only reads until it succeeds and prints what is shown. A slow node counts as down."""
    [(command, shown)] = transcript(block)

    def prints_what_is_shown():
        assert_shown(shown, run(command))
        return True

    eventually(prints_what_is_shown, interval_s=0.1)


def test_a_wrong_clock_and_a_stopped_node_are_reported(tmp_path, monkeypatch):
    def run(command):
        printed = without_disk_warnings(invoke(command, codes=[0, 1, 3], cluster=cluster))
        printed = re.sub(r"28,(79|80)\d\.\d s", "28,800.0 s", printed)  # The offset is an estimate.
        return printed.replace(cluster.endpoints[2], "127.0.0.1:7403")

    set_clock = adjustable_clocks(tmp_path, monkeypatch)
    monkeypatch.chdir(tmp_path)
    with running_cluster(tmp_path / "cluster") as cluster:
        with paxoskv.sync.connect(cluster.endpoints, timeout=60) as kv:
            for key in "abc":
                kv.put(key, key)
        set_clock(3, 8 * 3600)
        wait_until_shown(example(MONITOR, "ahead on node 3"), run)
        cluster.stop(3)
        wait_until_shown(example(MONITOR, "node 3: down"), run)
        wait_until_shown(example(MONITOR, "--without"), run)
        [(command, shown)] = transcript(example("docs/guides/backup.md", "consistent per key only"))
        without_progress = re.sub(r"saved \d+ keys \.\.\.\n", "", invoke(command, codes=[3], cluster=cluster))
        assert_shown(shown, without_progress)
    timestamp, event = example(MONITOR, "event=").split(" ", 1)
    assert re.search(re.sub(r"\d", r"\\d", timestamp) + " " + event, cluster.nodes[2].log_path.read_text())


def test_a_renewal_covers_the_listed_and_the_joined_nodes(tmp_path, monkeypatch):
    def without_dates(text):
        return re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d", "DATE", text)

    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(*code_blocks("docs/reference/configuration.md", "toml"))
    [(command, shown)] = transcript(example("docs/guides/secure.md", "renewed certs/node-1"))
    invoke(command, "--host", "kv.example.com")
    invoke(command, "--peer", "10.0.0.4:7501")
    assert_shown(without_dates(shown), without_dates(invoke(command)))


def test_the_memory_example_follows_the_rule_that_nodes_apply():
    paxos, raft = (MODES[mode].memory_needed(256 * MIB, 5_000_000) // MIB for mode in ("paxos", "raft"))
    assert f"{paxos} MiB in Paxos mode and {raft} MiB in Raft mode" in read_page("docs/guides/tune.md")


def test_the_status_shows_the_features_that_wait_for_a_stopped_node(tmp_path, export_release):  # noqa: F811
    with export_release(FIFTH).running(new_cluster(tmp_path, "paxos")) as cluster:
        cluster.stop_all()
        cluster.start(1)
        cluster.start(2)
        wait_until_shown(example(UPGRADE, "off until"), lambda command: invoke(command, cluster=cluster))
