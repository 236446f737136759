"""Fixtures for the clusters that all tests of a pytest worker share. Each starts when it is first needed."""

import asyncio
from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner

import paxoskv
from harness.processes import running_cluster
from harness.waiting import eventually
from paxoskv.cli.cluster.health import health
from paxoskv.tools.local.launcher import LocalCluster

SharedCluster = Callable[[str], LocalCluster]


@pytest.fixture(scope="module")
def shared_cluster(request: pytest.FixtureRequest) -> SharedCluster:
    """Return a function that gives the worker's "paxos", "raft" or "sharded" cluster, healthy and without keys.

    Call it from a module-scoped fixture, and give each test its own keys. A test that pauses or kills a node must
    bring it back. A test that adds users, changes members or needs fresh counters must use `running_cluster` instead.
    """

    def get(kind: str) -> LocalCluster:
        cluster: LocalCluster = request.getfixturevalue(f"_{kind}_cluster")
        eventually(lambda: all(map(_reports_healthy, cluster.endpoints)))
        delete_all_keys(cluster)
        return cluster

    return get


@pytest.fixture(scope="session")
def _paxos_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("paxos"), 3, "--fault-injection") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _raft_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("raft"), 3, "--fault-injection", mode="raft") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _sharded_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("sharded"), 4, replicas=3) as cluster:
        yield cluster


def _reports_healthy(endpoint: str) -> bool:
    return "healthy: " in CliRunner().invoke(health, ["--endpoints", endpoint]).stdout


def delete_all_keys(cluster: LocalCluster) -> None:
    async def delete() -> None:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await asyncio.gather(*[kv.delete(found.key) async for found in kv.scan(keys_only=True)])

    asyncio.run(delete())
