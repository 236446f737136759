"""The option that chooses the order of a Redis connection's commands, for gateways and nodes."""

import json

import pytest
import redis
from harness.gateways import free_addresses, running_gateway
from harness.native import NativeConnection
from harness.processes import running_cluster

from paxoskv.cli.cluster.gateway import gateway
from paxoskv.cli.cluster.serve import serve
from paxoskv.wire import client as wire


@pytest.mark.parametrize("command", [gateway, serve], ids=["gateway", "serve"])
@pytest.mark.parametrize(
    ("flags", "variable", "is_serial"),
    [
        ([], "", True),
        (["--redis-serial"], "", True),
        (["--no-redis-serial"], "", False),
        ([], "1", True),
        ([], "false", False),
        (["--redis-serial"], "0", True),
        (["--no-redis-serial"], "1", False),
    ],
)
def test_a_flag_overrides_the_variable(monkeypatch, command, flags, variable, is_serial):
    monkeypatch.setenv("PAXOSKV_REDIS_SERIAL", variable)
    assert command.make_context("paxoskv", list(flags), resilient_parsing=True).params["redis_serial"] is is_serial


def test_the_flag_reaches_the_connections_of_a_node_and_a_gateway(tmp_path):
    """Only the order across keys makes a transaction of writes to different keys."""
    [address] = free_addresses(1)
    options = ["--no-redis-serial", "--listen-redis", address, "--trust-local-users"]
    with (
        running_cluster(tmp_path / "cluster", 1, "--no-redis-serial") as cluster,
        running_gateway(tmp_path, cluster.endpoints, *options),
        NativeConnection(cluster.config.node(1).client) as native,
    ):

        def count_transactions():
            return json.loads(native.ask(wire.STATUS, 1)[2])["transactions"]["commits"]

        for target in (cluster.config.node(1).client, address):
            with redis.Redis(*target) as client:
                client.mset({"a": 1, "b": 1})
                for first, is_serial in [("PING", False), ("CLIENT ORDER FULL", True)]:
                    before = count_transactions()
                    pipeline = client.pipeline(transaction=False).execute_command(*first.split())
                    for number in range(100):
                        pipeline.set(number, 1)
                    pipeline.execute()
                    assert (count_transactions() > before) == is_serial
