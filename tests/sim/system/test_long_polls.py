"""A node does not end its HTTP long polls because a large message from a peer delays its reads (W12)."""

import pytest

from paxoskv.core.cluster.placement import Placement
from sim.system.scripted import run
from sim.system.test_http_ids import call, enable_api


@pytest.mark.parametrize("has_changed", [True, False])
def test_an_http_long_poll_outlasts_the_transfer_of_its_own_value(has_changed):
    """A node that is no replica fetches the value, and the reads of its quorum check queue behind that."""

    async def script(stage, kv):
        await enable_api(stage)
        await kv.put("k", bytes(300_000))
        version = (await kv.get("k")).version
        [node] = {1, 2, 3, 4}.difference(Placement(stage.cluster.map).replicas(b"k").nodes)
        stage.limit_bandwidth(4e6, node, queue_s=0.3)
        await call(stage, node, "GET kv/other?changed_from=0&wait=0.5")  # The check learns the idle link's latency.
        assert (await call(stage, node, f"GET kv/k?changed_from={version - has_changed}&wait=1"))[0] == 200

    run(script, nodes=4, replicas=3)
