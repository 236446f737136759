"""Starting and stopping a gateway, its limits and its log."""

import contextlib
import re
import signal
from types import SimpleNamespace

import pytest
import redis
from harness.gateways import free_addresses, read_metrics, running_gateway
from harness.http_api import Api, open_socket
from harness.monitoring import fetch
from harness.redis_server import start_script_worker
from harness.waiting import TIMEOUT_S, eventually

from paxoskv.runtime import resources
from paxoskv.server import config
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

pytestmark = pytest.mark.cluster(private=True, nodes=1)
KEY_BYTES_MAX, VALUE_BYTES_MAX = 3, 2000
FIELD = r' [a-z_]+=(?:[^\s"]+|"(?:[^"\\]|\\.)*")'
LOG_LINE = re.compile(rf"\d{{4}}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{{3}}Z (?:info|warning) node=gateway(?:{FIELD})+")


@pytest.fixture(scope="module")
def early(tmp_path_factory):
    """A gateway that has started before its cluster, whose limits are tiny, and what it answered meanwhile.

    `client` and `api` have been connected since then. The log lists every import.
    """
    folder = tmp_path_factory.mktemp("early")
    path = prepare(folder / "cluster", 1, free_base_port(1), None).path
    with path.open("a") as file:
        file.write(f"\n[limits]\nkey_bytes_max = {KEY_BYTES_MAX}\nvalue_bytes_max = {VALUE_BYTES_MAX}\n")
    cluster, [http] = LocalCluster(config.load(path)), free_addresses(1)
    options = ["--listen-redis=unix:redis", "--listen-api=unix:api", "--listen-http", http]
    with (
        running_gateway(folder, cluster.endpoints, *options, variables={"PYTHONPROFILEIMPORTTIME": "1"}) as gateway,
        redis.Redis(unix_socket_path=str(folder / "redis"), single_connection_client=True) as client,
        contextlib.closing(Api(folder / "api")) as api,
    ):
        early = SimpleNamespace(gateway=gateway, client=client, api=api, http=str(http), client_id=client.client_id())
        early.redis_errors = client.pipeline(transaction=False).incr("n").get("m").execute(raise_on_error=False)
        early.http_errors = [api("POST incr/n?timeout=100ms"), api("GET health")]
        early.probes = [fetch(early.http, path)[0] for path in ("/livez", "/readyz")]
        early.node_up = read_metrics(http)[f'node_up{{address="{cluster.endpoints[0]}"}}']
        cluster.start_all()
        try:
            eventually(lambda: "cluster reached" in gateway.log and fetch(early.http, "/readyz")[0] == 200)
            yield early
        finally:
            cluster.stop_all()


def test_a_gateway_without_its_cluster_gives_definite_errors_and_serves_once_that_is_up(early):
    for error, words in zip(early.redis_errors, ["no node could be reached", "was not sent"], strict=True):
        assert str(error).startswith("UNAVAILABLE ")
        assert words in str(error)
    for reply in early.http_errors:
        assert reply.error == (503, "unavailable", True)
        assert "no node could be reached" in reply.json["message"]
    assert (early.probes, early.node_up) == ([200, 503], 0)
    assert early.gateway.log.count('warning node=gateway event="cluster not usable"') == 1
    assert (early.client.incr("n"), early.api("POST incr/n").body, early.api("GET health").status) == (1, b"2", 200)


def test_the_clusters_size_limits_apply_to_a_connection_that_is_older_than_the_cluster(early):
    client, api, largest = early.client, early.api, bytes(VALUE_BYTES_MAX)
    for values, words in [({"x": 1, "long": 1}, "key has 1 to 3 bytes"), ({"x": 1, "y": largest + b"!"}, "2001")]:
        with pytest.raises(redis.ResponseError, match=words):
            client.mset(values)
    with pytest.raises(redis.ResponseError, match="2001"):
        client.set("x", largest + b"!")
    assert (client.exists("x", "y"), client.set("max", largest), client.client_id()) == (0, True, early.client_id)
    assert api("PUT kv/max", largest).status == 204
    assert (api("PUT kv/long", b"").status, api("PUT kv/x", largest + b"!").status) == (400, 413)


def test_scans_pass_the_system_keys_although_those_exceed_the_key_limit(early):
    client, keys = early.client, [b"\0", b"a", b"abc", b"b", b"\xff\xff\xfe", b"\xff\xff\xff"]
    client.flushall()
    for key in keys:
        client.set(key, 1)
    assert list(client.scan_iter(count=1)) == sorted(client.keys()) == keys
    assert [list(client.scan_iter(each)) for each in ("abc*", "abcd*", b"\xff" * 4 + b"*")] == [[b"abc"], [], []]
    path, count = "/v1/keys?limit=1", 0
    while path:
        page = early.api(f"GET {path.removeprefix('/v1/')}").json
        path, count = page["next"], count + len(page["items"])
    assert (count, client.flushall(), client.dbsize()) == (len(keys), True, 0)


def test_a_gateway_that_has_served_both_apis_has_imported_no_engine_or_storage(early):
    start_script_worker(0, unix_socket_path=early.client.get_connection_kwargs()["path"])
    assert early.client.pipeline().set("p", 1).incr("q").delete("p", "q").execute() == [True, 1, 2]
    assert early.api("POST txn", early.api("POST lock/l").json["release"]).status == 200
    modules = set(re.findall(r"(?m)^import time:.*\| +([\w.]+)$", early.gateway.log))
    assert {"paxoskv.gateway.backend", "paxoskv.frontends.http.routes"} <= modules
    assert not {each for each in modules if re.match(r"(paxoskv\.(paxos|raft|storage|server\.node)|sqlite3)\b", each)}


def test_both_apis_share_one_limit_on_connections(cluster, tmp_path):
    def ping(line):
        with contextlib.suppress(ConnectionError):
            line.sendall(b"PING\r\n")
            return line.recv(100)

    def is_admitted():
        with open_socket(redis_address) as line:
            return ping(line) == b"+PONG\r\n"

    redis_address, api_address = free_addresses(2)
    options = ["--listen-redis", redis_address, "--listen-api", api_address]
    with (
        running_gateway(tmp_path, cluster.endpoints, *options, files_max=resources._OWN_FILES + 2) as gateway,
        open_socket(redis_address) as first,
        contextlib.closing(Api(api_address)) as second,
    ):
        assert (ping(first), second("GET id").status) == (b"+PONG\r\n", 200)
        with open_socket(redis_address) as third:
            assert third.recv(100) == b"-ERR max number of clients reached\r\n"
        with contextlib.closing(Api(api_address)) as fourth:
            assert fourth("GET id").error == (503, "overloaded", True)
        eventually(lambda: "this gateway accepts at most 2 connections" in gateway.log)
        assert ping(first) == b"+PONG\r\n"
        second.close()
        eventually(is_admitted)


def test_sigterm_answers_a_pipeline_in_flight_ends_waits_and_leaves_a_clean_log(cluster, kv, tmp_path_factory):
    folder, [http] = tmp_path_factory.mktemp("stop"), free_addresses(1)
    options = ["--listen-redis=unix:redis", "--listen-api=unix:api", "--listen-http", http]
    with running_gateway(folder, cluster.endpoints, *options) as gateway, contextlib.ExitStack() as stack:
        polling, waiting, idle = [stack.enter_context(contextlib.closing(Api(folder / "api"))) for _ in range(3)]
        line = stack.enter_context(open_socket(folder / "redis"))
        polling.send("GET kv/awaited?changed_from=0&wait=1h")
        eventually(lambda: kv.status()[0]["watches"])
        grant = idle("POST lock/held?ttl=1h").json
        waiting.send("POST lock/held?wait=1h")
        eventually(lambda: kv.status()[0]["lock_waiters"])

        cluster.signal(1, signal.SIGSTOP)
        try:
            # Each read waits for the write before it, so most commands have not started when the signal arrives.
            line.sendall(b"INCR count\r\nSTRLEN count\r\n" * 9)
            eventually(lambda: read_metrics(http)["requests_in_flight"])
            assert read_metrics(http)["clients"] == 4
            gateway.process.terminate()
            eventually(lambda: not any(path.is_socket() for path in folder.iterdir()))
            readiness = fetch(str(http), "/readyz")
        finally:
            cluster.signal(1, signal.SIGCONT)

        with line.makefile("rb") as replies:
            assert replies.read() == b"".join(b":%d\r\n:1\r\n" % number for number in range(1, 10))
        assert polling.receive().error == waiting.receive().error == (503, "shutting-down", True)
        assert (idle.connection.sock.recv(1), readiness[0], "stopping" in readiness[1]) == (b"", 503, True)
        stack.close()
        assert gateway.wait(TIMEOUT_S) == 0

    assert (kv.get("count").value, kv.get("held").version) == (b"9", int(grant["token"]))
    assert [each for each in gateway.log.splitlines() if not LOG_LINE.fullmatch(each)] == []
    events = [each.strip('"') for each in re.findall(r'node=gateway event=("[^"]+"|\S+)', gateway.log)]
    expected = ["serving redis", "serving api", "ready", "stopping", "stopped"]
    assert [each for each in events if each in expected] == expected
    assert {"cluster reached", "serving http"} <= set(events)
