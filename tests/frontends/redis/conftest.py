"""Fixtures: a cluster, a server with a fake engine, and a real Redis for comparison."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import pytest
import redis
from harness.gateways import redis_ports
from harness.native import NativeConnection, node_in_thread
from harness.redis_server import Host, InProcessWorker, Server, start_script_worker
from harness.shared import SharedCluster
from harness.waiting import eventually

from paxoskv.frontends.redis.atomic.executor import Executor
from paxoskv.tools.local.launcher import LocalCluster, free_ports
from paxoskv.wire import users


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server = Server(Host())
    server.sessions.executor = Executor(InProcessWorker())
    await server.start()
    yield server
    await server.stop()


@pytest.fixture(scope="module", params=["paxos", "raft", "gateway", "raft-gateway"])
def redis_cluster(request: pytest.FixtureRequest, shared_cluster: SharedCluster) -> LocalCluster:
    """The cluster behind `ports`."""
    return shared_cluster(request.param)


@pytest.fixture(scope="module")
def ports(redis_cluster: LocalCluster) -> list[int]:
    """Three ports of nodes or gateways that are ready for transactions and scripts."""
    ports = redis_ports(redis_cluster)
    with ThreadPoolExecutor(len(ports)) as pool:
        list(pool.map(start_script_worker, set(ports)))
    return ports


@pytest.fixture
def redis_client(ports: list[int]) -> Iterator[redis.Redis]:
    """A client of the first node or gateway, with an empty store."""
    with redis.Redis(port=ports[0]) as client:
        client.flushall()
        yield client


@pytest.fixture(scope="module")
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, int]]:
    """A node with the test module's `USERS`, of which the first is the admin "root". Their password is "pw"."""
    with node_in_thread(tmp_path_factory.mktemp("node")) as (_, address):
        with NativeConnection(address) as connection:
            for name, rights in request.module.USERS.items():
                connection.call(users.ADD, users.UserChange(name, "pw", rights, scripts=True))
                connection.call(users.LOGIN, ("root", "pw"))
        start_script_worker(address[1], username="root", password="pw")
        yield address


def _skip_outside_ci(reason: str) -> NoReturn:
    """Skip the test, or fail it on CI, where all tools must be installed."""
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


@pytest.fixture(scope="session")
def real_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a real Redis."""
    server = shutil.which("redis-server")
    if server is None:
        _skip_outside_ci("there is no redis-server to compare with; on Debian: apt-get install redis-server")
    [port] = free_ports(1)  # Any outgoing connection could take an ephemeral port before Redis binds it.
    folder = tmp_path_factory.mktemp("redis")
    process = subprocess.Popen(
        [server, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", str(folder)],
        stdout=subprocess.DEVNULL,
    )
    try:
        with redis.Redis(port=port) as client:

            def is_ready() -> bool:
                if process.poll() is not None:
                    pytest.fail("redis-server exited")
                with contextlib.suppress(redis.ConnectionError):
                    return client.ping()
                return False

            eventually(is_ready)
        yield port
    finally:
        process.terminate()
        process.wait()


@pytest.fixture(scope="session")
def port_of_7_0(real_port: int) -> int:
    """The port of a real Redis 7.0, whose replies we reproduce exactly."""
    with redis.Redis(port=real_port) as client:
        version = str(client.info("server")["redis_version"])
    if not version.startswith("7.0."):
        _skip_outside_ci(f"answers are compared with those of Redis 7.0, as Debian 12 has it; this one is {version}")
    return real_port


@pytest.fixture(scope="session")
def redis_cli() -> str:
    """The path of redis-cli."""
    return shutil.which("redis-cli") or _skip_outside_ci("redis-cli is missing; on Debian: apt-get install redis-tools")
