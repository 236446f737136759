"""A retry over HTTP counts once, whichever releases serve its copies."""

import contextlib

import pytest
from harness.http_api import Api
from harness.waiting import eventually

from compat.clusters import new_cluster, wait_until_connected
from compat.release import FOURTH, MODES
from compat.test_transactions import upgrade_node
from paxoskv.core import features


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("commit", [FOURTH])
def test_a_retry_counts_once_across_an_upgrade_and_reuse_is_refused_after_it(release, mode, tmp_path):
    def call(node, line, **headers):
        with contextlib.closing(Api(cluster, node)) as api:
            return api(line, **headers)

    cluster, ids = new_cluster(tmp_path, mode), []
    cluster.api = True
    with release.running(cluster):
        for upgraded in (0, 1, 2, 3):
            if upgraded:
                upgrade_node(cluster, upgraded)
            feature = features.WRITE_DIGESTS if upgraded == 3 else features.TAKE_OVER
            eventually(lambda name=feature: all(name in each["features"] for each in wait_until_connected(cluster)))
            ids.append(call(1, "GET id").body.decode())
            for key, used in enumerate(ids):
                for node in (1, 2, 3):
                    reply = call(node, f"POST incr/{key}?timeout=30", Idempotency_Key=used)
                    # A result from before a restart may have been evicted.
                    assert reply.body == b"1" or (key < upgraded and reply.error[1] == "outcome-unknown")
                assert call(1, f"GET kv/{key}").body == b"1"
        assert call(2, "POST incr/3?by=2", Idempotency_Key=ids[3]).status == 422
