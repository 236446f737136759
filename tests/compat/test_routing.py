"""The routing setting waits for the upgrade of 0.2.0, and released clients keep working under both of its values."""

import json
import shlex

import pytest
from harness.backups import run
from harness.manual import example
from harness.waiting import eventually

import paxoskv.sync
from compat.clusters import client_process, new_cluster, wait_until_connected
from compat.release import THIRD
from paxoskv.core import features

SPREAD = shlex.split(example("docs/guides/tune.md", "set-routing spread"))[1:]


def assert_refused(cluster):
    refused = run(cluster, *SPREAD, code=3)
    assert "upgrade all nodes" in refused.stderr


@pytest.mark.parametrize("commit", [THIRD])
def test_the_routing_is_set_after_an_upgrade_beside_a_released_client(release, tmp_path):
    with release.running(new_cluster(tmp_path, "paxos")) as cluster:
        assert_refused(cluster)
        cluster.stop_all()
        cluster.start_all()
        eventually(lambda: all(features.TAKE_OVER in each["features"] for each in wait_until_connected(cluster)))
        assert run(cluster, "status").stdout.count(" preferred ") >= 3
        with client_process(cluster, release.environment) as old, paxoskv.sync.connect(cluster.endpoints) as new:
            for count, routing in enumerate(("spread", "preferred")):
                command, former = (*SPREAD[:-1], routing), ("preferred", "spread")[count]
                planned = json.loads(run(cluster, *command, "--dry-run", "--json").stdout)
                assert (planned["routing"], planned["requested_routing"]) == (former, routing)
                assert run(cluster, *command).stdout == f"routing: {routing} (was {former})\n"
                assert run(cluster, *command).stdout == f"routing: {routing} (unchanged)\n"
                assert json.loads(run(cluster, "member", "list", "--json").stdout)["routing"] == routing
                assert old("kv.incr('n').value") == 2 * count + 1
                assert new.incr("n", timeout=60).value == 2 * count + 2
                eventually(
                    lambda epoch=2 * count + 2: old("kv._client._router._topology._placement.map.epoch") == epoch
                )
