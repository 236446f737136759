"""The pytest fixtures that give a test a real, empty cluster. See docs/guides/test.md in the paxoskv source.

Every pytest run loads this module, so it imports the rest of the package only when a test asks for a fixture. For the
same reason it must load in any pytest that runs on a supported Python, which is 6.2 and later.
"""

# `inspect.signature` evaluates deferred annotations, and these name types that are imported only on first use.
from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterator
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from paxoskv.client.blocking.client import BlockingClient
    from paxoskv.client.client import Client
    from paxoskv.testing.real import Pool, RealCluster

_CLUSTERS: Final[dict[pytest.Item, RealCluster]] = {}


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and the client's fixture for pytest-asyncio if that plugin is active."""
    config.addinivalue_line("markers", "paxoskv(mode='paxos', nodes=3, api=False): the test's paxoskv cluster")
    if config.pluginmanager.hasplugin("asyncio") or config.pluginmanager.hasplugin("pytest_asyncio.plugin"):
        import pytest_asyncio

        class AsyncioFixtures:
            @pytest_asyncio.fixture
            async def _paxoskv_asyncio_client(self, paxoskv_cluster: RealCluster) -> AsyncIterator[Client]:
                async with paxoskv_cluster.connect() as kv:
                    yield kv

        config.pluginmanager.register(AsyncioFixtures(), "paxoskv-asyncio")


# Each plugin must run the fixture in the loop of its own tests, so they cannot share one.
@pytest.fixture
async def _paxoskv_anyio_client(paxoskv_cluster: RealCluster) -> AsyncIterator[Client]:
    async with paxoskv_cluster.connect() as kv:
        yield kv


@pytest.fixture(scope="session")
def _paxoskv_pool() -> Iterator[Pool]:
    from paxoskv.testing.real import Pool

    pool = Pool()
    yield pool
    pool.close()


@pytest.fixture
def paxoskv_cluster(request: pytest.FixtureRequest, _paxoskv_pool: Pool) -> Iterator[RealCluster]:
    """An empty and healthy `paxoskv.testing.RealCluster`, which `PAXOSKV_ENDPOINTS` names during the test."""
    from paxoskv.testing.cluster import as_default

    marker = request.node.get_closest_marker("paxoskv")
    cluster = _paxoskv_pool.take(*marker.args, **marker.kwargs) if marker else _paxoskv_pool.take()
    _CLUSTERS[request.node] = cluster
    with as_default(cluster):
        yield cluster
    del _CLUSTERS[request.node]
    cluster._kill_gateways()


@pytest.fixture
def paxoskv_sync_client(paxoskv_cluster: RealCluster) -> Iterator[BlockingClient]:
    """A blocking client that is connected to `paxoskv_cluster`."""
    with paxoskv_cluster.connect_sync() as kv:
        yield kv


@pytest.fixture
def paxoskv_client(request: pytest.FixtureRequest, paxoskv_cluster: RealCluster) -> Client:
    """An asyncio client that is connected to `paxoskv_cluster`. It needs pytest-asyncio or anyio's plugin."""
    plugin = "anyio" if "anyio_backend" in request.fixturenames else "asyncio"
    if plugin == "asyncio" and not request.node.get_closest_marker("asyncio"):
        pytest.fail(
            "paxoskv_client is for `async def` tests that pytest-asyncio or anyio runs: mark the test with "
            "pytest.mark.asyncio or pytest.mark.anyio, or use paxoskv_sync_client",
            pytrace=False,
        )
    client: Client = request.getfixturevalue(f"_paxoskv_{plugin}_client")
    return client


@pytest.hookimpl(hookwrapper=True)  # `wrapper` needs pluggy 1.1.
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the logs of the nodes and gateways to the report of a failed test."""
    outcome = yield
    if outcome.excinfo:
        return
    report = outcome.get_result()
    if report.failed and (cluster := _CLUSTERS.get(item)) and (logs := cluster._log_tails()):
        report.sections.append(("paxoskv node logs", logs))
