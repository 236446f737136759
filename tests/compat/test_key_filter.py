"""A node starts from its saved key filter, unless a release that has none used the directory in between."""

import sys
from unittest import mock

import pytest
from harness.waiting import eventually

from compat.clusters import client_process
from compat.release import MODES, SECOND, command
from paxoskv.storage.directory import datafile
from paxoskv.tools.local import launcher
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

KEYS = 50


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [SECOND])
def test_keys_that_a_release_wrote_after_the_filter_was_saved_are_found(release, mode, tmp_path):
    options = ["--cache-bytes", "1m", "--log-level", "debug"]
    cluster = LocalCluster(prepare(tmp_path, 1, free_base_port(1), mode), options)

    def listings():
        return (tmp_path / "node-1.log").read_text().count("keys listed")

    def start_current():
        """Run as in a cluster whose upgrade is unfinished, but without peers whose copies could hide a lost key."""
        with mock.patch.object(launcher, "own_python", return_value=command("without_transactions")):
            cluster.start(1)

    def run(start, stored, new, expected_listings):
        """Start the node, increment the stored and the new counters (by prefix), take a checkpoint and kill it."""
        start()
        cluster.wait_ready(1)
        eventually(lambda: listings() >= expected_listings)
        with client_process(cluster, release.environment) as client:  # The current one would refuse that release.
            for prefix in stored + new:
                counts = client(f"[kv.incr('{prefix}%d' % number).value for number in range({KEYS})]")
                assert {count > 1 for count in counts} == {prefix in stored}
        release.run([sys.executable, "-m", "paxoskv", "compact", "--endpoints", *cluster.endpoints])
        cluster.kill(1)
        assert listings() == expected_listings

    try:
        run(start_current, "", "a", 0)
        assert (cluster.config.node(1).data / datafile.KEY_FILTER).exists()
        run(start_current, "a", "b", 0)
        run(lambda: release.start_node(cluster, 1), "b", "c", 0)
        run(start_current, "c", "d", 1)
        run(start_current, "abcd", "e", 1)
    finally:
        cluster.stop_all()
