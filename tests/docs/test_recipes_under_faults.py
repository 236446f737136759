"""The recipes that need real processes finish while a node is frozen, and write once when a reply is lost.

A frozen node resumes only after the recipes have ended, so one that waits for it fails, and no duration is asserted.
test_every_example.py checks that no recipe is left out.
"""

import contextlib
import os
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
import redis
from harness.commands import paused
from harness.deployment import BIN, Hosts
from harness.examples import commands, invoke, split_console, with_long_timeouts, with_patient_calls
from harness.manual import example
from harness.monitoring import require_program
from harness.processes import wait_for_nodes
from harness.proxies import losing_http_replies, losing_replies, running_proxy, with_ports
from harness.shared import delete_all_keys
from harness.waiting import TIMEOUT_S, eventually
from redis.backoff import NoBackoff
from redis.retry import Retry

from paxoskv.core.limits import Retention
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.tools.local.launcher import api_address

pytestmark = pytest.mark.cluster("paxos", "raft", private=True, api=True)
one_mode = pytest.mark.parametrize("cluster", ["paxos"], indirect=True)

HTTP = "docs/guides/http.md"
RECIPES = "docs/guides/http-recipes.md"
REDIS = "docs/guides/use-a-redis-client.md"
GATEWAY = "docs/guides/any-language.md"
COORDINATE = "docs/guides/coordinate.md"
TUTORIAL = "docs/tutorial.md"
API = "docs/reference/python-api.md"

FUNCTIONS = example(HTTP, "call() {")
LOCK = example(RECIPES, "hold() {")
RATE_LIMIT = example(RECIPES, "allow() {")
NODE = example(HTTP, "async function update")
PROXIES = {"nginx": example(RECIPES, "upstream paxoskv"), "haproxy": example(RECIPES, "listen paxoskv")}
TTL_S = 3600


class Recipe(NamedTuple):
    text: str
    before: dict[str, bytes]
    """These keys get a TTL, which they must keep."""
    after: dict[str, bytes | None]


# They run at the same time, so each needs its own keys.
HTTP_RECIPES = [
    Recipe(example(HTTP, "s/^/dark /"), {"config/colour": b"blue"}, {"config/colour": b"dark blue"}),
    Recipe(example(HTTP, "config/theme"), {}, {"config/theme": b"green"}),
    Recipe(example(HTTP, "write txn"), {"visits": b"2"}, {"paid": b"1"}),
    Recipe(NODE, {"guests": b"Bob"}, {"guests": b"Bob, Ada"}),
    Recipe(LOCK, {}, {"locks/report": None, "reports": b"1"}),
    Recipe(RATE_LIMIT, {}, {"rate/ada/0": b"1"}),
    Recipe(example(RECIPES, "changed/services"), {}, {"services/a": b"up", "changed/services": b"1"}),
]


@pytest.fixture
def nodes(cluster, kv):
    """The nodes of the emptied cluster. The first is the one to freeze: recipes try it first, and in Raft it leads."""
    wait_for_nodes(cluster, lambda node: node["clock"]["known"])
    delete_all_keys(cluster)
    leaders = [each["node"] for each in kv.status() if each.get("raft", {}).get("role") == "leader"]
    return sorted(cluster.config.nodes.values(), key=lambda node: node.id not in leaders)


def api_ports(nodes):
    return [api_address(node).port for node in nodes]


def client_ports(nodes):
    return [node.client.port for node in nodes]


def assert_stored(kv, expected):
    assert {key: kv.get(key).value for key in expected} == expected


# HTTP.


def run_node(program, ports):
    command = [require_program("node", "nodejs"), "--input-type=module"]
    program = with_ports(with_patient_calls(program), ports)
    return subprocess.check_output(command, input=program, text=True, timeout=TIMEOUT_S)


@one_mode
def test_the_gateways_lock_recipe_writes_once_with_a_frozen_node_and_with_lost_replies(cluster, nodes, kv, tmp_path):
    recipe = example(GATEWAY, "lock/locks/report")
    with losing_replies(client_ports(nodes), b"reports") as (ports, lost):
        gateway = LocalGateway([f"127.0.0.1:{port}" for port in ports], tmp_path / "gateway.log", os.environ)
        gateway.start()
        try:
            program = recipe.replace("8080", str(gateway.api.port))
            assert run_node(program, ports) == "wrote report 1\n"
            assert lost
            with paused(cluster, nodes[0].id):
                assert run_node(program, ports) == "wrote report 2\n"
        finally:
            gateway.kill()
    assert_stored(kv, {"locks/report": None, "reports": b"2"})


def assert_console(block, ports, folder, functions=None):
    """Run a console block after the guide's functions, and compare its output. `date` prints the variable `now`."""
    for program in ("curl", "jq"):
        require_program(program, program)
    # By the time of a watch, `call` has left the frozen node. Send it back, as if the node had only just frozen.
    block = re.sub(r"^(?=.*changed_from)", FUNCTIONS.splitlines(keepends=True)[0], block, flags=re.M)
    script, shown = split_console((functions or with_patient_calls(FUNCTIONS)) + block)
    script = "date() { echo ${now:-0}; }\n" + with_ports(script, ports).replace("ttl=30", f"ttl={TTL_S}")
    printed = subprocess.check_output(["bash", "-c", script], cwd=folder, text=True, timeout=TIMEOUT_S)
    assert printed.splitlines() == shown


def check_http_recipes(cluster, kv, nodes, folder, fault, proxy=None):
    def run(recipe, ports, own_folder):
        if recipe.text == NODE:
            assert run_node(NODE, ports) == "Bob, Ada\n"
        else:
            assert_console(recipe.text, ports, own_folder)

    recipes = [recipe for recipe in HTTP_RECIPES if not (proxy and recipe.text == NODE)]  # It needs the nodes.
    before = {key: value for recipe in recipes for key, value in recipe.before.items()}
    for key, value in before.items():
        kv.put(key, value, ttl=TTL_S)
    with contextlib.ExitStack() as stack:
        runs, losses = [], []
        # With relays and a proxy of its own, each recipe meets the fault, whatever the others do.
        for number, recipe in enumerate(recipes):
            ports, own_folder = api_ports(nodes), folder / str(number)
            own_folder.mkdir()
            if fault == "lost reply":
                ports, lost = stack.enter_context(losing_http_replies(ports, silences=1))
                losses.append(lost)
            if proxy:
                ports = [stack.enter_context(running_proxy(PROXIES[proxy], ports, own_folder))] * 3
            runs.append((recipe, ports, own_folder))
        if fault == "frozen":
            stack.enter_context(paused(cluster, nodes[0].id))
        with ThreadPoolExecutor(len(runs)) as pool:
            list(pool.map(lambda arguments: run(*arguments), runs))
    assert all(losses)
    wait_for_nodes(cluster, lambda node: True)  # The resumed node has now seen the copies that waited for it.
    for recipe in recipes:
        assert_stored(kv, recipe.after)
    assert [key for key in before if kv.ttl(key) > 2 * TTL_S] == []


def test_the_http_recipes_finish_while_a_node_is_frozen(cluster, kv, nodes, tmp_path):
    check_http_recipes(cluster, kv, nodes, tmp_path, "frozen")


def test_the_http_recipes_write_once_when_replies_are_lost(cluster, kv, nodes, tmp_path):
    check_http_recipes(cluster, kv, nodes, tmp_path, "lost reply")


@pytest.mark.parametrize("fault", ["frozen", "lost reply"])
@pytest.mark.parametrize("proxy", PROXIES)
@one_mode
def test_the_shell_recipes_finish_and_write_once_behind_a_proxy(cluster, kv, nodes, tmp_path, proxy, fault):
    check_http_recipes(cluster, kv, nodes, tmp_path, fault, proxy)


def test_a_shell_write_is_repeated_while_its_result_is_kept():
    """Its reply is lost, the next node is frozen, and the third takes all its time."""
    [limit_s], [pause_s] = re.findall(r"--max-time (\S+)", FUNCTIONS), re.findall(r"sleep (\S+)", FUNCTIONS)
    assert 3 * (float(limit_s) + float(pause_s)) < Retention().age_ms / 1000


@one_mode
def test_the_lock_recipe_waits_for_another_holder(kv, nodes, tmp_path):
    kv.put("locks/report", "a rival")
    release = 'echo "waits with token [$token]"; write kv/locks/report -X DELETE'
    assert_console("waits with token []\n" + LOCK.replace("sleep 1", release), api_ports(nodes), tmp_path)


@one_mode
def test_the_rate_limit_resets_for_a_user_who_keeps_calling(kv, nodes, tmp_path):
    kv.put("rate/ada/0", 98)
    calls = "$ for now in 58 59 60; do allow ada && echo yes || echo no; done\nyes\nno\nyes\n"
    assert_console(RATE_LIMIT + calls, api_ports(nodes), tmp_path)
    assert kv.ttl("rate/ada/1") < TTL_S


def test_both_call_functions_give_up_when_no_node_answers(tmp_path):
    with socket.socket() as refusing, socket.create_server(("127.0.0.1", 0)) as silent:
        refusing.bind(("127.0.0.1", 0))
        down, frozen = refusing.getsockname()[1], silent.getsockname()[1]
        refused = RATE_LIMIT.splitlines()[0] + "\n$ allow ada || echo $status\nfailed\n"
        assert_console(refused, [down] * 3, tmp_path, FUNCTIONS.replace("sleep 0.1", ":"))
        program = NODE.partition("async function read")[0] + 'call("id", {}, 0.2).catch((e) => console.log(e.message))'
        assert "no node has answered" in run_node(program, [frozen, down, frozen])


# Redis.


@one_mode
def test_redis_recipes_write_once_behind_haproxy_with_a_frozen_node_and_lost_replies(cluster, kv, nodes, tmp_path):
    def has_paid(client):
        with contextlib.suppress(redis.RedisError):
            names["pay"](client, clients.index(client), 10)
            return True

    def is_connected(client):
        with contextlib.suppress(redis.RedisError):
            return client.ping()

    def has_lost_the_transfers_reply():
        """A busy machine can fail an attempt earlier, so each starts from empty accounts."""
        kv.delete_many(["alice", "bob"])
        with pytest.raises(redis.RedisError):
            exec(with_ports(example(REDIS, "client.pipeline()"), [port]), {})
        return b"alice" in lost

    exec(example(REDIS, "def pay("), names := {})
    kv.put("balance", 100, ttl=TTL_S)
    with (
        losing_replies(client_ports(nodes), b"EXEC", b"alice", reply=b"*") as (ports, lost),
        running_proxy(example(REDIS, "listen paxoskv"), ports, tmp_path) as port,
        contextlib.ExitStack() as stack,
    ):
        # The proxy gives each node one client. With this timeout, only the proxy can free that of the frozen node.
        options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": TIMEOUT_S}
        clients = [stack.enter_context(redis.Redis("127.0.0.1", port, **options)) for _ in nodes]
        eventually(lambda: all(map(is_connected, clients)))
        with paused(cluster, nodes[0].id):
            eventually(lambda: all(map(has_paid, clients)))
            assert lost == {b"EXEC"}
            eventually(has_lost_the_transfers_reply)
    wait_for_nodes(cluster, lambda node: True)
    assert_stored(kv, {"balance": b"70", "alice": b"-10", "bob": b"10"})
    assert kv.ttl("balance") < 2 * TTL_S


# The blocking client and the command line, which cannot run in virtual time.


@pytest.fixture
def faults(cluster, nodes, monkeypatch):
    """A context that freezes a node, and loses a reply to a request with each marker. It yields the nodes' ports."""

    @contextlib.contextmanager
    def inject(*markers):
        with losing_replies(client_ports(nodes), *markers) as (ports, lost), paused(cluster, nodes[0].id):
            monkeypatch.setenv("PAXOSKV_ENDPOINTS", ",".join(f"127.0.0.1:{port}" for port in ports))
            yield ports
        assert lost == set(markers)
        wait_for_nodes(cluster, lambda node: True)

    return inject


def run_program(text, ports):
    exec(with_long_timeouts(with_ports(text, ports)), {"__name__": "__main__"})


@contextlib.contextmanager
def shell(folder):
    with Hosts(folder) as hosts:
        hosts.shell |= {"PAXOSKV_ENDPOINTS": os.environ["PAXOSKV_ENDPOINTS"], "PAXOSKV_TIMEOUT": "60"}
        hosts.shell["PATH"] = f"{folder}:{BIN}:{os.environ['PATH']}"
        yield hosts


@one_mode
def test_whole_programs_write_once_with_a_frozen_node_and_lost_replies(kv, faults, capsys):
    claim = example("docs/guides/from-etcd.md", "def claim(")
    claim += "with paxoskv.sync.connect(timeout=60) as kv: print(claim(kv, 1, 'a'), claim(kv, 1, 'b'))"
    with faults(b"hello again", b"reports", b"owner", b"staff/ada", b"running") as ports:
        run_program(example("README.md", "import paxoskv.sync"), ports)
        run_program(example(API, "asyncio.run(main())"), ports)
        run_program(example(API, "staff/ada"), ports)
        run_program(claim, ports)
    assert capsys.readouterr().out == "b'owner'\nb'admin'\na a\n"
    assert_stored(kv, {"greeting": b"hello again", "reports": b"1", "locks/report": None})
    assert kv.ttl("users/ada") < 2 * TTL_S


@one_mode
def test_the_tutorial_bills_each_order_once_with_a_frozen_node_and_lost_replies(kv, faults, tmp_path):
    programs = {
        "invoices.py": example(TUTORIAL, "def issue_invoice"),
        "ledger.py": example(TUTORIAL, "def update_ledger"),
        "worker.py": example(TUTORIAL, "from ledger import"),
        "ledger.csv": "",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(with_long_timeouts(text))
    with faults(b"last-order", b"invoices/1", b"locks/ledger", b"workers/a") as ports, shell(tmp_path) as hosts:
        hosts.start(0, "python worker.py a")
        run_program(example(TUTORIAL, "slowest = 0"), ports)
        eventually(lambda: (tmp_path / "ledger.csv").read_text().count("\n") == 20)
        hosts.stop(0)
    assert len(set(re.findall(r"orders/\d+", (tmp_path / "ledger.csv").read_text()))) == 20
    assert_stored(kv, {"last-order": b"20", "last-invoice": b"20"})


@one_mode
def test_commands_run_once_with_a_frozen_node_and_lost_replies(kv, faults, tmp_path):
    scripts, log = ["make", "migrate.sh", "nginx", "report.sh", "update-upstream.sh"], tmp_path / "log"
    for name in scripts:
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} >> log\n")
        (tmp_path / name).chmod(0o755)
    writes = example("README.md", "$ paxoskv incr") + example("docs/guides/transactions.md", "$ paxoskv txn")
    markers = b"visits stock locks/migrate locks/report locks/builds jobs/report#last config/nginx services/".split()
    with faults(*markers), shell(tmp_path) as hosts:
        hosts.path(0, "/etc/nginx/app.conf").parent.mkdir(parents=True)
        for host, command in enumerate(commands(example(COORDINATE, "paxoskv watch"))):
            hosts.start(host, command)
        for command in commands(writes):
            invoke(command)
        for command in commands(example(COORDINATE, "paxoskv lock locks/")):
            hosts.run(command)
        cron_line = example(COORDINATE, "--once-per").removeprefix("0 * * * * ")
        for _ in range(2):
            hosts.run(cron_line.replace("1h", "36500d"))
        kv.put("config/nginx", "gzip on;")
        kv.put("services/web", "here")
        eventually(lambda: sorted(log.read_text().split()) == sorted([*scripts, "report.sh"]))
    assert_stored(kv, {"visits": b"10", "stock": b"5", "locks/migrate": None, "locks/report": None})
