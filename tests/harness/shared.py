"""The `cluster` and `kv` fixtures, and the clusters that all tests of a pytest worker share.

By default, `cluster` is the shared Paxos cluster. A marker on the module chooses another:

    pytestmark = pytest.mark.cluster("raft")
    pytestmark = pytest.mark.cluster("sharded", "raft")  # Each test runs on both.
    pytestmark = pytest.mark.cluster(private=True, nodes=1, http=True)  # The module starts its own, and shares none.

One test chooses other kinds with `pytest.mark.parametrize("cluster", ["sharded"], indirect=True)`.

The kinds "gateway", "raft-gateway" and "sharded-gateway" are the shared clusters with two gateways in front of them
(`GatewayCluster`). They are shared even in a module whose other clusters are private.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import paxoskv
import paxoskv.sync
from harness.gateways import GatewayCluster
from harness.monitoring import fetch
from harness.processes import running_cluster, wait_for_nodes
from harness.waiting import eventually
from paxoskv.cli.cluster.health import health
from paxoskv.tools.local.launcher import LocalCluster

SharedCluster = Callable[[str], LocalCluster]

_KINDS: dict[str, dict[str, Any]] = {
    "paxos": {"nodes": 3, "options": ["--fault-injection"]},
    "raft": {"nodes": 3, "options": ["--fault-injection"], "mode": "raft"},
    "sharded": {"nodes": 4, "options": [], "replicas": 3},
}
_BEHIND_GATEWAYS = {"gateway": "paxos", "raft-gateway": "raft", "sharded-gateway": "sharded"}
_CALL_TIMEOUT_S = 60
_shared: list[LocalCluster] = []
_with_gateways: dict[str, GatewayCluster] = {}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "cluster(*kinds, private=False, **settings): configures the `cluster` fixture")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test on each kind that its module names, unless it parametrizes `cluster` itself."""
    test = metafunc.definition
    if any(marker.name == "cluster" for marker in test.own_markers):
        pytest.fail(f"{test.nodeid}: the cluster marker belongs on the module", pytrace=False)
    kinds = [kind for marker in test.iter_markers("cluster") for kind in marker.args]
    has_own = any(marker.args[0] == "cluster" for marker in test.iter_markers("parametrize"))
    if len(kinds) > 1 and "cluster" in metafunc.fixturenames and not has_own:
        # A module's only kind without gateways needs no name.
        has_one = len(set(kinds) - _BEHIND_GATEWAYS.keys()) == 1
        ids = [pytest.HIDDEN_PARAM if has_one and kind in _KINDS else kind for kind in kinds]
        metafunc.parametrize("cluster", kinds, indirect=True, ids=ids)


def pytest_itemcollected(item: pytest.Function) -> None:
    """List `shared_cluster` only for the tests that use a shared cluster, because those run on one worker."""
    is_private = any(marker.kwargs.get("private") for marker in item.iter_markers("cluster"))
    if is_private and not _uses_gateways(item):
        item.fixturenames = [name for name in item.fixturenames if name != "shared_cluster"]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Stop the shared clusters after their last test. Their heartbeats would otherwise take a quarter of a core."""
    try:
        return (yield)
    finally:
        if _shared and nextitem is not None and nextitem.path != item.path:
            items = item.session.items
            remaining = items[items.index(nextitem) :]
            if not any(map(_uses_gateways, remaining)):
                _stop_gateways()
            if not any(map(uses_shared_cluster, remaining)):
                while _shared:
                    _shared.pop().stop_all()


def uses_shared_cluster(item: pytest.Item) -> bool:
    return "shared_cluster" in getattr(item, "fixturenames", ())


def _uses_gateways(item: pytest.Item) -> bool:
    """Whether a parameter of the case, or else its module's marker, names a kind with gateways."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    kinds = [parameters[name] for name in ("cluster", "redis_cluster") if name in parameters]
    kinds = kinds or [kind for marker in item.iter_markers("cluster") for kind in marker.args[:1]]
    return any(isinstance(kind, str) and kind in _BEHIND_GATEWAYS for kind in kinds)


def _stop_gateways() -> None:
    while _with_gateways:
        _with_gateways.popitem()[1].stop_gateways()


@pytest.fixture(scope="module")
def cluster(
    request: pytest.FixtureRequest, shared_cluster: SharedCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    """A ready cluster of real processes, which has no keys when the module begins."""
    marker = request.node.get_closest_marker("cluster", pytest.mark.cluster.mark)
    kind = getattr(request, "param", marker.args[0] if marker.args else "paxos")
    settings = dict(marker.kwargs)
    if kind in _BEHIND_GATEWAYS:
        yield shared_cluster(kind)
    elif settings.pop("private", False):
        with _running(tmp_path_factory.mktemp(kind), kind, **settings) as private:
            yield private
    else:
        assert not settings, "only a private cluster takes settings"
        yield shared_cluster(kind)


@pytest.fixture(scope="module")
def endpoints(cluster: LocalCluster) -> str:
    """The cluster's addresses, as `--endpoints` takes them."""
    return ",".join(cluster.endpoints)


@pytest.fixture
def kv(request: pytest.FixtureRequest, cluster: LocalCluster) -> paxoskv.Client | paxoskv.sync.BlockingClient:
    """A client of `cluster`: asynchronous if the test is, and otherwise blocking."""
    return request.getfixturevalue("async_kv" if inspect.iscoroutinefunction(request.function) else "blocking_kv")


@pytest.fixture
async def async_kv(cluster: LocalCluster) -> AsyncIterator[paxoskv.Client]:
    async with paxoskv.connect(cluster.endpoints, timeout=_CALL_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def blocking_kv(cluster: LocalCluster) -> Iterator[paxoskv.sync.BlockingClient]:
    with paxoskv.sync.connect(cluster.endpoints, timeout=_CALL_TIMEOUT_S) as client:
        yield client


@pytest.fixture(scope="module")
def shared_cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> SharedCluster:
    """Return a function that gives the worker's cluster of a kind, healthy and without keys.

    Each starts when it is first needed. Give each test its own keys. A test that pauses or kills a node must bring
    it back. A test that adds users, changes members or needs fresh counters must use `running_cluster` instead.
    """

    def get_with_gateways(kind: str) -> GatewayCluster:
        behind = get(_BEHIND_GATEWAYS[kind])
        if kind not in _with_gateways:
            request.session.addfinalizer(_stop_gateways)
            _with_gateways[kind] = GatewayCluster(behind, tmp_path_factory.mktemp(kind))
            _with_gateways[kind].start_gateways()
        cluster = _with_gateways[kind]
        eventually(lambda: all(fetch(str(each.api), "/v1/health")[0] == 200 for each in cluster.gateways))
        return cluster

    def get(kind: str) -> LocalCluster:
        if kind in _BEHIND_GATEWAYS:
            return get_with_gateways(kind)
        cluster: LocalCluster = request.getfixturevalue(f"_{kind}_cluster")
        if cluster not in _shared:
            _shared.append(cluster)
        eventually(lambda: all(map(_reports_healthy, cluster.endpoints)))
        wait_for_nodes(cluster, lambda node: node["clock"]["known"])
        delete_all_keys(cluster)
        return cluster

    return get


@pytest.fixture(scope="session")
def _paxos_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _running(tmp_path_factory.mktemp("paxos"), "paxos") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _raft_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _running(tmp_path_factory.mktemp("raft"), "raft") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def _sharded_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with _running(tmp_path_factory.mktemp("sharded"), "sharded") as cluster:
        yield cluster


def _running(folder: Path, kind: str, **changes: Any) -> AbstractContextManager[LocalCluster]:
    settings = _KINDS[kind] | changes
    return running_cluster(folder, settings.pop("nodes"), *settings.pop("options"), **settings)


def _reports_healthy(endpoint: str) -> bool:
    return "healthy: " in CliRunner().invoke(health, ["--endpoints", endpoint]).stdout


def delete_all_keys(cluster: LocalCluster) -> None:
    async def delete() -> None:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await asyncio.gather(*[kv.delete(found.key) async for found in kv.scan(keys_only=True)])

    asyncio.run(delete())
