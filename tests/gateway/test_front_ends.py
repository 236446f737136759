"""What the front ends do only in a gateway. tests/frontends has what they do everywhere."""

import contextlib

import pytest
import redis
from harness.gateways import read_metrics
from harness.http_api import Api, open_socket
from harness.monitoring import fetch
from harness.redis_server import start_script_worker
from harness.waiting import eventually

pytestmark = pytest.mark.cluster("gateway")


@pytest.fixture
def gateway(cluster):
    return cluster.gateways[0]


@pytest.fixture
def client(gateway):
    with redis.Redis(*gateway.redis) as client:
        yield client


@pytest.fixture
def api(gateway):
    with contextlib.closing(Api(gateway.api)) as api:
        yield api


def test_an_http_request_to_the_redis_port_runs_no_command_of_its_body(gateway, kv):
    with open_socket(gateway.redis) as line, line.makefile("rb") as replies:
        line.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\nSET posted 1\r\n")
        assert replies.read() == b"-ERR this port does not serve HTTP\r\n"
    assert kv.get("posted").value is None


def test_without_a_login_auth_is_answered_as_by_a_node_without_users(cluster, gateway):
    def replies_of(address):
        with open_socket(address) as line, line.makefile("rb") as replies:
            line.sendall(b"AUTH pw\r\nAUTH app pw\r\nAUTH default pw\r\nQUIT\r\n")
            return replies.readlines()

    replies = replies_of(gateway.redis)
    assert [each.split()[0] for each in replies] == [b"-ERR", b"-WRONGPASS", b"+OK", b"+OK"]
    assert replies == replies_of(cluster.config.node(1).client)


@pytest.mark.parametrize("cluster", ["gateway", "sharded-gateway"], indirect=True)
def test_a_plain_client_reaches_all_shards_and_a_cluster_client_is_refused(gateway, client, kv):
    values = {b"slot/%d" % number: b"%d" % number for number in range(20)}
    client.mset(values)
    assert client.mget(list(values)) == [kv.get(key).value for key in values] == list(values.values())
    assert set(client.scan_iter("slot/*")) == values.keys()
    with pytest.raises(redis.exceptions.RedisClusterException, match="Cluster mode is not enabled"):
        redis.RedisCluster(*gateway.redis)


def test_a_scan_pattern_may_be_longer_than_a_key(client):
    longest = b"s" * 1024
    client.mset({longest: 1, b"t": 1})
    for pattern, found in [(longest, [longest]), (longest + b"*", [longest]), (longest + b"s*", []), (longest * 2, [])]:
        assert list(client.scan_iter(pattern)) == client.keys(pattern) == found


def test_a_transaction_may_use_keys_that_hold_more_than_one_request_can_carry(gateway, client):
    start_script_worker(gateway.redis.port)
    values = {f"large/{number}": bytes([number]) * 700_000 for number in range(3)}
    for key, value in values.items():
        client.set(key, value)
    first, second, third = values
    lengths = client.pipeline().strlen(first).strlen(second).strlen(third).incr("large/count")
    assert lengths.execute() == [700_000] * 3 + [1]
    assert client.pipeline().get(first).getrange(second, 0, 1).delete(*values).execute() == [values[first], b"\1\1", 3]
    assert client.exists(*values) == 0


def test_the_probes_pass_and_the_monitoring_port_has_no_other_routes(cluster, api):
    assert api("GET health")[::2] == (200, b"ok\n")
    assert [fetch(str(cluster.monitoring), path) for path in ("/livez", "/readyz")] == [(200, "ok\n")] * 2
    assert [fetch(str(cluster.monitoring), path)[0] for path in ("/", "/status", "/v1/id")] == [404] * 3


def test_the_metrics_count_the_requests_of_both_apis_and_name_no_key(cluster, client, api):
    def has_settled():
        metrics = read_metrics(cluster.monitoring)
        assert metrics["requests_in_flight"] == 0
        assert [metrics[f'node_up{{address="{each}"}}'] for each in cluster.endpoints] == [1] * 3
        return metrics

    before = eventually(has_settled)
    client.set("secret", 1)
    api("PUT kv/secret", b"2")
    for _ in range(3):
        client.get("secret")
    assert [api("POST lock/secret-lock?wait=0&ttl=60").status for _ in range(2)] == [200, 409]
    after = eventually(has_settled)

    counts = [name for name in after if name.startswith(("requests_total", "request_duration_seconds_count"))]
    assert {name: growth for name in counts if (growth := after[name] - before.get(name, 0))} == {
        'requests_total{operation="put",result="ok"}': 2,
        'requests_total{operation="get",result="ok"}': 3,
        'requests_total{operation="lock",result="ok"}': 1,
        'requests_total{operation="lock",result="condition-failed"}': 1,
        'request_duration_seconds_count{operation="put"}': 2,
        'request_duration_seconds_count{operation="get"}': 3,
    }
    names = {"info", "clients", "clients_max", "requests_in_flight", "resent_total", "node_up", "requests_total"}
    names |= {"redis_queued_bytes", *[f"request_duration_seconds_{part}" for part in ("bucket", "count", "sum")]}
    assert {name.partition("{")[0] for name in after if not name.startswith("process_")} == names
    assert any(name.startswith(f'info{{cluster="{cluster.config.cluster}",') for name in after)
    assert not any("secret" in name for name in after)
