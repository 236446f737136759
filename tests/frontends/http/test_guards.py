"""What the API refuses, and how it behaves in an outage and at a stop."""

import base64
import os
import signal
import ssl
import subprocess
import sys
from urllib.parse import quote

import pytest
from harness.gateways import API_HOST, GatewayCluster
from harness.monitoring import fetch
from harness.processes import running_cluster, started
from harness.waiting import eventually

from paxoskv.core.system_keys import MAP_KEY
from paxoskv.runtime import resources
from paxoskv.server.auth.login import FAILURES_MAX
from paxoskv.server.config import load
from paxoskv.tools.local import launcher
from paxoskv.tools.local.secure import SecureSetup

OPTIONS = ["--api-host", API_HOST]
pytestmark = pytest.mark.cluster("paxos", "gateway", private=True, api=True, http=True, options=OPTIONS)
PUT = b"PUT /v1/kv/refused HTTP/1.1\r\nHost: localhost\r\n"


@pytest.mark.parametrize(
    ("line", "headers", "status", "words"),
    [
        ("PUT kv/refused", {"Origin": "http://localhost:7701"}, 403, "web pages"),
        ("GET kv/refused", {"Origin": "null"}, 403, "web pages"),
        ("GET kv/refused", {"Sec_Fetch_Site": "cross-site"}, 403, "web pages"),
        ("OPTIONS kv/refused", {"Origin": "https://example.com"}, 403, "web pages"),
        ("PUT kv/refused", {"Host": "rebound.example:7701"}, 421, "--api-host"),
        ("PUT kv/refused", {"Host": "127.0.0.1.rebound.example"}, 421, "--api-host"),
        ("GET health", {"Host": "upstream"}, 421, "'upstream'"),
        ("PUT kv/refused?tll=5", {}, 400, "'tll' is unknown"),
        ("PUT kv/refused?ttl=5&ttl=6", {}, 400, "given twice"),
        ("PUT kv/refused?ttl=0", {}, 400, "must be a duration"),
        ("PUT kv/refused?ttl=5&keep_ttl=true", {}, 400, "not both"),
        ("PUT kv/refused?key=other", {}, 400, "both in the path"),
        ("PUT kv/refused%", {}, 400, "%25"),
        ("PUT kv/", {}, 400, "a key has 1 to"),
        ("PUT kv/refused", {"If_Match": ""}, 400, "one version"),
        ("PUT kv/refused", {"If_Match": '"1" "2"'}, 400, "one version"),
        ("PUT kv/refused", {"If_None_Match": '*, "1"'}, 400, "entity tags"),
        ("PUT kv/refused", {"If_None_Match": ","}, 400, "entity tags"),
        ("PUT kv/refused?keep_ttl=", {}, 400, "true or false"),
        ("PUT kv/refused", {"Content_Encoding": "gzip"}, 415, "stored as it is"),
        ("PUT kv/refused", {"Content_Range": "bytes 0-0/2"}, 400, "as a whole"),
        (f"PUT kv/{quote(MAP_KEY)}", {}, 403, "reserved"),
        ("POST txn", {"If_Match": '"1"'}, 400, "check action"),
        ("POST incr/refused", {}, 400, "takes no body"),
        ("POST kv/refused", {}, 405, "GET, PUT, DELETE, HEAD"),
        ("GET kv/refused?wait=1", {}, 400, "needs changed_from"),
        ("GET keys?limit=0", {}, 400, "from 1 to"),
        ("GET metrics", {}, 404, "no such route"),
    ],
)
def test_a_bad_request_gets_a_definite_error_and_changes_nothing(api, line, headers, status, words):
    reply = api(line, None if line.startswith("GET") else b"1", **headers)
    assert (reply.status, reply.json["definite"], words in reply.json["message"]) == (status, True, True), reply
    assert not any(name.lower().startswith("access-control") for name in reply.headers)
    assert api("GET kv/refused").status == 404


@pytest.mark.parametrize("host", ["localhost:1", "kv.example.", "[::1]:7701", "192.0.2.1"])
def test_addresses_and_allowed_names_are_served(api, host):
    assert api("GET id", Host=host, Sec_Fetch_Site="none").status == 200


def test_the_monitoring_port_counts_requests_but_serves_no_keys(cluster, api):
    api("PUT kv/secret", b"hush")
    is_gateway = isinstance(cluster, GatewayCluster)
    address = str(cluster.monitoring if is_gateway else launcher.http_address(cluster.config.node(1)))
    assert fetch(address, "/v1/kv/secret")[0] == 404
    assert 'operation="put"' in fetch(address, "/metrics")[1]


def test_oversized_and_malformed_requests_are_refused_before_their_end(api):
    chunks = b"Transfer-Encoding: chunked\r\n\r\n" + (b"80000\r\n" + bytes(0x80000) + b"\r\n") * 3
    for data, status in [
        (PUT + b"Content-Length: 1048577\r\nExpect: 100-continue\r\n\r\n", 413),
        (PUT + chunks, 413),
        (PUT + b"Transfer-Encoding: gzip, chunked\r\n\r\n", 415),
        (b"GET http://[/v1/id HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (PUT + b"Cookie: " + b"x" * 10_000 + b"\r\n", 400),
        (b"GET /v1/kv/" + b"x" * 20_000, 400),
        (b"*1\r\n$4\r\nPING\r\n", 400),
    ]:
        with api.raw(data) as (_, receive):
            reply = receive()
            assert (reply.status, reply.json["definite"]) == (status, True)
    with api.raw(PUT.replace(b"refused", b"large") + b"Content-Length: 1048576\r\nExpect: 100-continue\r\n\r\n") as (
        raw,
        receive,
    ):
        assert raw.recv(100).startswith(b"HTTP/1.1 100 ")
        raw.sendall(bytes(1 << 20))
        assert receive().status == 204
    assert api("GET kv/refused").status == 404


def test_an_upgrade_is_ignored_and_an_absolute_target_is_served(api):
    headers = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2_Settings": ""}
    assert api("PUT kv/upgraded", b"hello", **headers).status == 204
    with api.raw(b"GET http://localhost/v1/kv/upgraded HTTP/1.1\r\nHost: localhost\r\n\r\n") as (_, receive):
        assert receive().body == b"hello"


def test_an_empty_body_may_be_framed_in_any_way_and_a_boolean_has_any_case(api):
    for line, status in [("POST incr/e", 200), ("GET kv/e", 200), ("PUT kv/e", 204), ("DELETE kv/e", 204)]:
        assert api(line, iter([])).status == status  # An iterator is sent in chunks.
    assert api("POST incr/e", iter([b"5"])).error == (400, "bad-request", True)
    api.close()
    assert api("POST incr/e", b"", Content_Type="application/json").body == b"1"
    with api.raw(b"POST /v1/incr/e HTTP/1.0\r\n\r\n") as (_, receive):
        assert receive().body == b"2"
    pages = [api(f"GET keys?prefix=e&keys_only={flag}").json for flag in ("True", "FALSE")]
    assert ["value" in page["items"][0] for page in pages] == [False, True]


def test_slow_requests_are_refused_and_a_waiting_read_is_not(api):
    api.send("GET kv/awaited?changed_from=0&wait=1h")
    with (
        api.raw(b"") as (silent, _),
        api.raw(PUT) as (_, headers),
        api.raw(PUT + b"Content-Length: 9\r\n\r\n1") as (_, body),
    ):
        assert [headers().error, body().error, silent.recv(1)] == [(408, "bad-request", True)] * 2 + [b""]
    with api.raw(PUT.replace(b"refused", b"awaited") + b"Content-Length: 1\r\n\r\n1"):
        assert api.receive().body == b"1"
    assert api("GET kv/refused").status == 404


def test_only_a_write_that_changed_nothing_looks_retryable(tmp_path, connect):
    with running_cluster(tmp_path, api=True) as cluster:
        api = connect(cluster)
        api("POST incr/count")
        for node in (2, 3):
            cluster.signal(node, signal.SIGSTOP)
        unknown = api("POST incr/count?timeout=200ms")
        refused = eventually(lambda: (reply := api("POST incr/other?timeout=200ms")).status == 503 and reply)
        health = api("GET health")
        for node in (2, 3):
            cluster.signal(node, signal.SIGCONT)
        assert health.error == (503, "unavailable", True)
        assert (unknown.error, unknown.headers["Retry-After"]) == ((500, "outcome-unknown", False), None)
        assert (refused.error, refused.headers["Retry-After"]) == ((503, "unavailable", True), "1")


def test_a_stop_ends_waiting_reads_and_idle_connections(tmp_path, connect):
    with running_cluster(tmp_path, 1, api=True) as cluster:
        waiting, idle = connect(cluster), connect(cluster)
        waiting.send("GET kv/key?changed_from=0&wait=1h")
        assert idle("GET id").status == 200
        cluster.nodes[1].process.terminate()
        assert waiting.receive().error == (503, "shutting-down", True)
        assert idle.connection.sock.recv(1) == b""
        assert cluster.nodes[1].process.wait(60) == 0


def test_connections_count_against_the_nodes_limit(tmp_path, connect):
    cluster = launcher.LocalCluster(launcher.prepare(tmp_path, 1, launcher.free_base_port(1), None), api=True)
    address = launcher.api_address(cluster.config.node(1))
    line = (
        f"ulimit -n {resources._OWN_FILES + 2}; exec {sys.executable} -m paxoskv serve --config cluster.toml --node 1"
    )
    with started(["sh", "-c", f"{line} --listen-api {address}"], cwd=tmp_path, stderr=subprocess.PIPE) as node:
        assert any("event=ready" in each for each in node.stderr)
        first, second, third = (connect(cluster) for _ in range(3))
        eventually(lambda: first("GET id").status == second("GET id").status == 200)
        assert third("GET id").error == (503, "overloaded", True)
        first.close()
        eventually(lambda: third("GET id").status == 200)
        node.terminate()


def basic(user, password):
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def test_a_secure_cluster_needs_tls_a_login_and_rights(tmp_path, connect):
    def paxoskv(*arguments):
        variables = os.environ | SecureSetup(config, tmp_path / "client.env").read_environment()
        subprocess.run([*command, *arguments], env=variables, input="pass:word\n", text=True, check=True)

    command = [sys.executable, "-m", "paxoskv"]
    options = ["--secure", "--api", "--nodes=1", f"--dir={tmp_path}", f"--base-port={launcher.free_base_port(1)}"]
    with started([*command, "cluster", *options], stdout=subprocess.PIPE) as process:
        assert any("HTTP API: https://" in line for line in process.stdout)
        config = load(tmp_path / "cluster.toml")
        cluster, ada = launcher.LocalCluster(config), basic("ada", "pass:word")
        paxoskv("user", "add", "ada")
        paxoskv("user", "grant", "ada", "--read", "ada/", "--write", "ada/")
        paxoskv("put", "bob/secret", "hush")
        api = connect(cluster, 1, ssl.create_default_context(cafile=tmp_path / "certs/ca.crt"))

        assert b"requires TLS" in connect(cluster)("GET id").body
        assert api("PUT kv/ada/key", b"1", **ada).status == 204
        anonymous = api("GET kv/ada/key")  # On the same connection, as behind a proxy.
        assert (anonymous.status, anonymous.headers["WWW-Authenticate"][:5]) == (401, "Basic")
        assert api("GET kv/ada/key", Authorization="Bearer x").status == 401
        assert api("GET health")[::2] == (200, b"ok\n")

        for path in (
            "bob/secret",
            "ada",
            "ada%2F..%2Fbob/secret",
            "ada/../bob/secret",
            "ada/%2E%2E/bob/secret",
            "/ada/",
        ):
            assert api(f"GET kv/{path}", **ada).status == (404 if path.startswith(("ada/", "ada%")) else 403)
        assert api("GET kv/bob/secret?changed_from=0", **ada).status == 403
        assert api("POST txn", [{"op": "get", "key": "bob/secret"}], **ada).status == 403
        assert api("PUT kv/bob/secret", b"", **ada).status == 403
        page = api("GET keys", **ada).json
        assert ([item["key"] for item in page["items"]], page["next"]) == (["ada/key"], None)

        paxoskv("user", "remove", "ada")
        eventually(lambda: api("GET kv/ada/key", **ada).status == 401)
        guesses = [api("GET id", **basic("admin", number)).status for number in range(2 * FAILURES_MAX)]
        assert (guesses[0], 503 in guesses) == (401, True)
        process.terminate()
