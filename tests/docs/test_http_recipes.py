"""Runs the HTTP guides behind nginx and HAProxy, with the manual's settings and with their defaults."""

import contextlib
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from click.testing import CliRunner
from harness import proxies
from harness.commands import paused
from harness.examples import commands, split_console, with_patient_calls
from harness.manual import code_blocks, example
from harness.monitoring import require_program
from harness.processes import running_cluster, wait_for_nodes
from harness.shared import delete_all_keys
from harness.waiting import eventually

from paxoskv.cli import main
from paxoskv.frontends.http.schema import WAIT_S_DEFAULT
from paxoskv.server.auth.login import FAILURES_MAX
from paxoskv.tools.local.launcher import api_address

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
    with proxies.running_proxy(PROXIES[name], upstreams, folder) as port, connect(port) as client:
        yield client


def run_console(text, proxy, folder):
    """Return the lines that the commands print through the proxy, and those that the page shows."""
    for program in ("curl", "jq"):
        require_program(program, program)
    script, shown = split_console(re.sub(r"\b770\d\b", str(proxy.base_url.port), with_patient_calls(text)))
    done = subprocess.run(["bash", "-c", script], cwd=folder, stdout=subprocess.PIPE, text=True, timeout=100)
    return done.stdout.splitlines(), shown


@pytest.mark.parametrize("name", PROXIES)
def test_the_examples_work_through_a_proxy_that_keeps_keys_and_values_intact(cluster, kv, name, tmp_path):
    wait_for_nodes(cluster, lambda node: node["clock"]["known"] and "transactions" in node["features"])
    delete_all_keys(cluster)
    text = "".join(code_blocks(GUIDE, "console") + code_blocks(RECIPES, "console"))
    with running_proxy(name, api_ports(cluster), tmp_path) as proxy:
        printed, shown = run_console(text, proxy, tmp_path)
        assert printed == shown
        assert proxy.put("kv/a//b%2F..%2F%25", content=bytes(1 << 20)).status_code == 204
    assert (len(kv.get("a//b/../%").value), kv.get("reports").value) == (1 << 20, b"1")


@pytest.mark.parametrize(
    ("dropped", "output", "value"),
    [((), ["204"], b"dark blue"), (("etag", "paxoskv-version"), [], b"blue")],
    ids=["nginx resends", "no version"],
)
def test_the_compare_and_set_loop_never_writes_twice_or_blindly(cluster, kv, tmp_path, dropped, output, value):
    kv.put("config/colour", "blue")
    with (
        proxies.losing_http_replies(api_ports(cluster), dropped_headers=dropped) as (ports, lost),
        running_proxy("nginx-default", ports, tmp_path) as proxy,
    ):
        printed, _ = run_console(example(GUIDE, "call() {") + example(GUIDE, "s/^/dark /"), proxy, tmp_path)
    assert (printed, len(lost), kv.get("config/colour").value) == (output, len(output), value)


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
