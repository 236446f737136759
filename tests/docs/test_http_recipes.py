"""Runs the HTTP guides behind nginx and HAProxy, with the manual's settings and with their defaults."""

import contextlib
import http.server
import re
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from click.testing import CliRunner
from harness.commands import paused
from harness.examples import commands
from harness.manual import code_blocks, example
from harness.monitoring import require_program
from harness.processes import running_cluster, started, wait_for_nodes
from harness.shared import delete_all_keys
from harness.waiting import eventually

from paxoskv.cli import main
from paxoskv.server.api.schema import WAIT_S_DEFAULT
from paxoskv.server.auth.login import FAILURES_MAX
from paxoskv.tools.local.launcher import api_address, free_ports

# By default, nginx sends the name of its upstream as the host.
pytestmark = pytest.mark.cluster("paxos", "raft", private=True, api=True, options=["--api-host", "nodes"])
one_mode = pytest.mark.parametrize("cluster", ["paxos"], indirect=True)

GUIDE = "docs/guides/http.md"
RECIPES = "docs/guides/http-recipes.md"
PROXIES = {
    "nginx": example(RECIPES, "upstream paxoskv"),
    "haproxy": example(RECIPES, "listen paxoskv"),
    "nginx-default": """
        upstream nodes { server 127.0.0.1:7701; server 127.0.0.1:7702; server 127.0.0.1:7703; }
        server { listen 127.0.0.1:7700; location / { proxy_pass http://nodes; } }
    """,
    # The timeouts are those of Debian's haproxy.cfg.
    "haproxy-default": """listen nodes
        bind 127.0.0.1:7700
        mode http
        timeout connect 5s
        timeout client 50s
        timeout server 50s
        server node1 127.0.0.1:7701
        server node2 127.0.0.1:7702
        server node3 127.0.0.1:7703\n""",
}


def api_ports(cluster):
    return [api_address(node).port for node in cluster.config.nodes.values()]


def connect(port):
    return httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", trust_env=False, verify=False, timeout=100)


@contextlib.contextmanager
def running_proxy(name, upstreams, folder):
    """Yield a client of the proxy."""

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports[0])) == 0

    program, ports, path = name.removesuffix("-default"), [*free_ports(1), *upstreams], folder / f"{name}.conf"
    text = re.sub(r"\b770(\d)\b", lambda found: str(ports[int(found[1])]), PROXIES[name])
    options = ["-db", "-n", "100", "-f", path]
    if program == "nginx":
        files = "".join(f"{each}_temp_path {each};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {files} {text} }}"
        options = ["-e", "stderr", "-p", folder, "-c", path]
    path.write_text(text)
    with started([require_program(program, program), *options]) as process, connect(ports[0]) as client:
        eventually(is_listening)
        yield client
        process.kill()


@contextlib.contextmanager
def faulty_relay(port, dropped_headers=()):
    """Forward requests to a node, but lose the answer to the first PUT. Yields its port, and each PUT's status."""

    class Relay(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            reply = node.request(self.command, self.path.removeprefix("/v1"), content=body, headers=dict(self.headers))
            if self.command == "PUT":
                statuses.append(reply.status_code)
                if len(statuses) == 1:
                    return
            self.send_response_only(reply.status_code)
            for name in reply.headers.keys() - set(dropped_headers):
                self.send_header(name, reply.headers[name])
            self.end_headers()
            self.wfile.write(reply.content)

        do_GET = do_PUT = forward

    statuses = []
    with connect(port) as node, http.server.HTTPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_port, statuses
        finally:
            server.shutdown()


def run_console(text, proxy, folder):
    """Return the lines that the commands print through the proxy, and those that the page shows."""
    for program in ("curl", "jq"):
        require_program(program, program)
    lines = re.sub(r"\b770\d\b", str(proxy.base_url.port), "$ kv=http://127.0.0.1:7700/v1\n" + text).splitlines()
    script = "\n".join([line.removeprefix("$ ") for line in lines if line[0] in "$ "])
    done = subprocess.run(["bash", "-c", script], cwd=folder, stdout=subprocess.PIPE, text=True, timeout=100)
    return done.stdout.splitlines(), [line for line in lines if line[0] not in "$ "]


@pytest.mark.parametrize("name", PROXIES)
def test_the_examples_work_through_a_proxy_that_keeps_keys_and_values_intact(cluster, kv, name, tmp_path):
    wait_for_nodes(cluster, lambda node: node["clock"]["known"] and "transactions" in node["features"])
    delete_all_keys(cluster)
    text = "".join(code_blocks(GUIDE, "console") + code_blocks(RECIPES, "console")).replace("sleep 1", "sleep 0.1")
    with running_proxy(name, api_ports(cluster), tmp_path) as proxy:
        printed, shown = run_console(text, proxy, tmp_path)
        assert printed == shown
        assert proxy.put("kv/a//b%2F..%2F%25", content=bytes(1 << 20)).status_code == 204
    assert (len(kv.get("a//b/../%").value), kv.get("reports").value) == (1 << 20, b"1")


@pytest.mark.parametrize(
    ("dropped", "puts", "value"),
    [((), [204, 204], b"dark blue"), (("etag", "paxoskv-version"), [], b"blue")],
    ids=["nginx resends", "no version"],
)
def test_the_compare_and_set_loop_never_writes_twice_or_blindly(cluster, kv, tmp_path, dropped, puts, value):
    kv.put("config/colour", "blue")
    with (
        faulty_relay(api_ports(cluster)[0], dropped) as (port, statuses),
        running_proxy("nginx-default", [port] * 3, tmp_path) as proxy,
    ):
        run_console(example(GUIDE, "s/^/dark /"), proxy, tmp_path)
    assert (statuses, kv.get("config/colour").value) == (puts, value)


def test_the_default_wait_and_its_two_reads_end_before_a_proxy_gives_up():
    assert WAIT_S_DEFAULT + 2 * 5 < 50


@one_mode
def test_idle_watches_leave_proxies_with_default_settings_in_service(cluster, tmp_path):
    with (
        running_proxy("nginx-default", api_ports(cluster), tmp_path) as nginx,
        running_proxy("haproxy-default", api_ports(cluster), tmp_path) as haproxy,
        ThreadPoolExecutor(6) as pool,
    ):
        watches = pool.map(lambda proxy: proxy.get("kv/idle?changed_from=0").status_code, [nginx, haproxy] * 3)
        assert list(watches) == [404] * 6
        assert nginx.get("health").status_code == haproxy.get("health").status_code == 200


@one_mode
@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_a_proxy_passes_over_a_node_that_is_down(cluster, name, tmp_path):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with running_proxy(name, [*api_ports(cluster)[:2], refusing.getsockname()[1]], tmp_path) as proxy:
            assert [proxy.post(f"incr/{name}").text for _ in range(6)] == list("123456")


@one_mode
def test_haproxy_leaves_a_paused_node(cluster, tmp_path):
    def is_every_request_served():
        with contextlib.suppress(httpx.TransportError):
            return all(proxy.get("kv/absent", timeout=1).status_code == 404 for _ in range(6))

    with running_proxy("haproxy", api_ports(cluster), tmp_path) as proxy, paused(cluster, 1):
        eventually(is_every_request_served)


def test_a_client_with_the_old_login_does_not_lock_out_the_second_user(tmp_path):
    def run(command, password="", **variables):
        variables["PAXOSKV_ENDPOINTS"] = cluster.endpoints[0]
        result = CliRunner().invoke(main, command.split()[1:], input=f"{password}\n", env=variables)
        assert result.exit_code == 0, result.output

    def write(*login):
        return proxy.put("kv/shop/a", auth=login).status_code

    add, remove = commands(example(RECIPES, "user add shop-2"))
    admin = {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "secret"}
    with (
        running_cluster(tmp_path, 1, api=True) as cluster,
        running_proxy("haproxy", api_ports(cluster) * 3, tmp_path) as proxy,
    ):
        run("paxoskv user add root --admin", "secret")
        run(add.replace("shop-2", "shop"), "old", **admin)
        run(add, "new", **admin)
        assert write("shop", "old") == write("shop-2", "new") == 204
        run(remove, **admin)
        assert any(write("shop", "old") == 503 for _ in range(3 * FAILURES_MAX))
        assert write("shop-2", "new") == 204
