"""The failure of one real node costs an application no errors, and every increment counts exactly once."""

import pytest
import pytest_asyncio
from harness.faulty_cluster import faulty_cluster

from bench.failover import FAULTS, WORKLOADS


@pytest_asyncio.fixture(
    scope="module", loop_scope="module", params=["paxos", pytest.param("raft", marks=pytest.mark.slow)]
)
async def failing_cluster(request, tmp_path_factory):
    async with faulty_cluster(tmp_path_factory.mktemp("failover"), request.param, proxied=True) as cluster:
        yield cluster


@pytest.mark.extended
@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("workload", WORKLOADS)
@pytest.mark.parametrize("fault", FAULTS)
async def test_every_task_continues_during_the_fault(failing_cluster, fault, workload):
    outcome = await failing_cluster.run(fault, WORKLOADS[workload], phase_s=0.1, timeout=30)
    assert outcome.errors == []
    for key, values in outcome.results.items():
        assert sorted(values) == list(range(1, outcome.final[key] + 1))
