"""Secured clusters of real processes, used through the commands and clients."""

import asyncio
import json
import shlex
import subprocess
import sys

import pytest
import redis
from click.testing import CliRunner
from harness.native import NativeConnection, node_in_thread
from harness.processes import running_cluster, started
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from paxoskv.cli import main
from paxoskv.core import errors, operations
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.server import config
from paxoskv.server.auth.user_store import UserStore
from paxoskv.tools.local import launcher
from paxoskv.wire import client as wire
from paxoskv.wire import users
from paxoskv.wire.security.tls import client_context
from paxoskv.wire.security.users import Rights

ROOT = users.UserChange("root", "pw", Rights(admin=True))


def run(line, stdin=None, **environment):
    return CliRunner().invoke(main, shlex.split(line), input=stdin, env={"PAXOSKV_TIMEOUT": "30", **environment})


def wait_until_login_is_required(node):
    """Each node learns of the first user by its own poll."""
    with NativeConnection(node.client, client_context(node.tls_dir / "ca.crt")) as anonymous:
        eventually(lambda: anonymous.run(operations.GET, b"k").status == errors.AuthenticationFailed.status)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("secure")
    command = [sys.executable, "-m", "paxoskv", "cluster", "--secure", "--dir", str(path), "--replicas", "3"]
    with started([*command, "--base-port", str(launcher.free_base_port(4))], stdout=subprocess.PIPE) as process:
        assert any("client.env" in line for line in process.stdout)
        for node in config.load(path / "cluster.toml").nodes.values():
            wait_until_login_is_required(node)
        yield path
        process.terminate()
        assert process.wait(60) == 0


@pytest.fixture
def variables(folder, monkeypatch):
    lines = (folder / "client.env").read_text().splitlines()
    exported = dict(shlex.split(line)[1].split("=", 1) for line in lines)
    for name, value in exported.items():
        monkeypatch.setenv(name, value)
    return exported


async def test_all_clients_connect_with_client_env(folder, variables):
    assert (folder / "client.env").stat().st_mode & 0o777 == 0o600
    endpoints, value = variables["PAXOSKV_ENDPOINTS"].split(","), bytes(range(256)) * 4096
    async with paxoskv.connect(endpoints, timeout=30) as kv:
        await kv.put("large", value)
    with paxoskv.sync.connect(endpoints, timeout=30) as kv:
        assert kv.get("large").value == value
    url = f"rediss://admin:{variables['PAXOSKV_PASSWORD']}@{endpoints[1]}"
    for protocol in (2, 3):
        with redis.from_url(url, ssl_ca_certs=variables["PAXOSKV_TLS_CA"], protocol=protocol) as client:
            assert client.get("large") == value


def test_user_commands_manage_rights_and_leak_no_password(folder, variables):
    shop = {"PAXOSKV_USER": "shop", "PAXOSKV_PASSWORD": "first-secret"}
    assert run("user add shop --read shop/", "first-secret\n").output == "added user shop\n"
    refusal = eventually(lambda: "wrong user name" not in (output := run("put shop/k v", **shop).output) and output)
    assert "lacks the write right" in refusal
    assert run("user grant shop --write shop/").exit_code == 0
    eventually(lambda: run("put shop/k v", **shop).exit_code == 0)
    assert run("user list").output == "admin  admin\nshop   read 'shop/', write 'shop/'\n"
    assert run("user revoke shop --read shop/").exit_code == 0
    assert json.loads(run("user list --json").stdout)["users"][1]["read"] == []
    assert run("user passwd shop", "second-secret\n", **shop).exit_code == 0
    eventually(lambda: "wrong user name or password" in run("put shop/k v", **shop).output)
    assert run("user remove shop").exit_code == 0
    assert "last admin" in run("user remove admin").output
    published = run("status --json").output + "".join(log.read_text() for log in folder.glob("*.log"))
    assert "password changed" in published
    assert "-secret" not in published
    assert variables["PAXOSKV_PASSWORD"] not in published


def test_connection_errors_name_their_cause(folder, variables, tmp_path):
    anonymous = {"PAXOSKV_USER": None, "PAXOSKV_PASSWORD": None}
    assert "authentication required" in run("get k", **anonymous).output
    assert "authentication required" in run("status", **anonymous).output
    eventually(lambda: "requires TLS" in run("get k --timeout 0.5", PAXOSKV_TLS_CA=None, **anonymous).output)
    other_ca = json.loads(run(f"certs --config {folder}/cluster.toml --dir {tmp_path} --json").stdout)["ca"]
    eventually(lambda: "trusted CA" in run("get k --timeout 0.5", PAXOSKV_TLS_CA=other_ca).output)
    with NativeConnection(config.load(folder / "cluster.toml").node(1).client) as plain:
        plain.socket.sendall(b"PING\r\n")
        assert plain.input.readline().startswith(b"-ERR this port requires TLS")


def test_a_joining_node_needs_its_own_certificate_and_inherits_the_users(folder, variables):
    first = config.load(folder / "cluster.toml").node(1)
    client, peer = (Address(host, port + 3) for host, port in (first.client, first.peer))
    command = [sys.executable, "-m", "paxoskv", "serve", "--join", str(first.client), "--data", str(folder / "node-4")]
    command += ["--listen-client", str(client), "--listen-peer", str(peer), "--tls-dir"]
    refused = subprocess.run([*command, first.tls_dir], capture_output=True, text=True, check=False, timeout=60)
    assert "another cluster or node" in refused.stderr
    [issued] = json.loads(run(f"certs --config {folder}/cluster.toml --peer {peer} --json").stdout)["issued"]
    context = client_context(variables["PAXOSKV_TLS_CA"])
    with started([*command, issued]) as node:
        eventually(lambda: run(f"put joined 1 --endpoints {client}").exit_code == 0)
        with NativeConnection(client, context) as anonymous:
            assert anonymous.run(operations.GET, b"joined").status == errors.AuthenticationFailed.status
        with NativeConnection(client, context) as busy:
            busy.socket.sendall(b"PING\r\n")
            assert busy.input.readline().startswith(b"-NOAUTH")
            node.terminate()
            assert busy.input.read() == b""
        assert node.wait(60) == 0


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_no_node_stays_open_after_the_first_user_is_added(tmp_path, mode):
    def connect(node):
        return NativeConnection(cluster.config.node(node).client)

    def restart(node):
        cluster.start(node)
        cluster.wait_ready(node)

    with running_cluster(tmp_path, mode=mode) as cluster, connect(1) as first, connect(2) as open_before:
        cluster.kill(3)
        eventually(lambda: b"node 3 is down" in first.try_call(users.ADD, ROOT).payload)
        restart(3)
        # An election can leave the outcome unknown. If the user was added, the next attempt needs a login.
        eventually(
            lambda: first.try_call(users.ADD, ROOT).status in (operations.OK, errors.AuthenticationFailed.status)
        )
        assert first.run(operations.GET, b"k").status == errors.AuthenticationFailed.status
        with connect(3) as other:
            assert other.try_call(users.LOGIN, ("root", "pw")).status in (operations.OK, errors.Unavailable.status)
        eventually(lambda: open_before.run(operations.GET, b"k").status == errors.AuthenticationFailed.status)
        cluster.stop_all()
        restart(2)
        with connect(2) as alone:
            assert alone.ask(wire.STATUS, 1)[2] == errors.AuthenticationFailed.status
            alone.call(users.LOGIN, ("root", "pw"))
            assert alone.ask(wire.STATUS, 1)[0] == wire.STATUS
            assert b"confirm users and rights" in alone.run(operations.GET, b"k").value
            restart(3)
            eventually(lambda: alone.run(operations.PUT, b"k", b"v").status == operations.OK)


def test_credentials_can_be_handed_out_before_logins_are_required(tmp_path, monkeypatch):
    root = {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "pw"}
    with node_in_thread(tmp_path) as (_, address), NativeConnection(address) as anonymous:
        monkeypatch.setenv("PAXOSKV_ENDPOINTS", str(Address(*address)))
        assert run("user add root --admin --allow-anonymous", "pw").exit_code == 0
        assert run("user add shop --read shop/", "pw", **root).exit_code == 0
        assert anonymous.run(operations.PUT, b"shop/k", b"v").status == operations.OK
        assert "authentication required" in run("user add other --admin", "pw").output
        assert "admin right" in run("user passwd root", "other").output
        assert "anonymous clients may" in run("user list", **root).output
        with redis.Redis(*address, username="shop", password="pw") as shop:
            with pytest.raises(redis.exceptions.NoPermissionError):
                shop.get("other")
            assert run("user require-login", **root).exit_code == 0
            assert anonymous.run(operations.GET, b"k").status == errors.AuthenticationFailed.status
            assert shop.get("shop/k") == b"v"
        assert json.loads(run("user list --json", **root).stdout)["login_required"]


@pytest.mark.parametrize("fault", ["no reply", "resend refused"])
def test_an_applied_change_never_reports_a_definite_error(tmp_path, monkeypatch, fault):
    async def update_then_fail(store, change):
        await update(store, change)
        if fault == "no reply":
            await asyncio.Event().wait()
        raise errors.OutcomeUnknown("the reply was lost")

    update = UserStore.update
    monkeypatch.setattr(UserStore, "update", update_then_fail)
    with node_in_thread(tmp_path) as (_, address):
        monkeypatch.setenv("PAXOSKV_ENDPOINTS", str(Address(*address)))
        assert "bad-request" in run("user add root --json", "pw").output
        assert "outcome-unknown" in run("user add root --admin --json --timeout 2", "pw").output


def test_other_shards_serve_while_the_replica_set_of_the_users_is_down(tmp_path):
    with running_cluster(tmp_path, 2, replicas=1) as cluster:
        with NativeConnection(cluster.config.node(1).client) as first:
            layout = ClusterMap.decode(first.call("map"))
            eventually(lambda: first.try_call(users.ADD, ROOT).status != errors.Unavailable.status)
        [holder] = layout.range_of(key_slot(USERS_KEY)).new
        [survivor] = set(layout.ids) - {holder}
        key = next(key for key in "abcdefgh" if survivor in layout.range_of(key_slot(key.encode())).new)
        put = f"put {key} v --endpoints {cluster.config.node(survivor).client}"
        assert run(put, PAXOSKV_USER="root", PAXOSKV_PASSWORD="pw").exit_code == 0
        cluster.stop_all()
        cluster.start(survivor)  # After a restart, the table has already expired.
        cluster.wait_ready(survivor)
        assert run(put, PAXOSKV_USER="root", PAXOSKV_PASSWORD="pw").exit_code == 0
        assert "authentication required" in run(put).output


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_traces_contain_no_password_hash(tmp_path, mode):
    traces = tmp_path / "traces"
    command = [sys.executable, "-m", "paxoskv", "cluster", "--secure", "--dir", str(tmp_path / "data"), "--nodes", "2"]
    command += ["--mode", mode, "--trace", str(traces), "--base-port", str(launcher.free_base_port(2))]
    with started(command, stdout=subprocess.PIPE) as process:
        assert any("client.env" in line for line in process.stdout)
        process.terminate()
        assert process.wait(60) == 0
    events = str([json.loads(line) for path in traces.iterdir() for line in path.read_text().splitlines()])
    assert events.count('"password"') == events.count('"password":[redacted,') > 0


def test_a_lock_needs_rights_and_names_a_changed_password_as_the_cause_of_its_loss(variables):
    assert run("user add locker --read mine/ --write mine/ --read seen/", "first-secret\n").exit_code == 0
    endpoints = variables["PAXOSKV_ENDPOINTS"]
    eventually(lambda: run("put mine/k v", PAXOSKV_USER="locker", PAXOSKV_PASSWORD="first-secret").exit_code == 0)
    with (
        paxoskv.sync.connect(endpoints, timeout=30) as admin,
        paxoskv.sync.connect(endpoints, user="locker", password="first-secret", timeout=30) as kv,
    ):
        with admin.lock("seen/lock"), pytest.raises(paxoskv.PermissionDenied):
            kv.lock("seen/lock").acquire()
        semaphore = kv.semaphore("mine/lock", 2, ttl=6)
        semaphore.acquire()
        assert run("user passwd locker", "second-secret\n").exit_code == 0
        assert semaphore.wait_lost(30)
        assert isinstance(semaphore.loss.__cause__, paxoskv.AuthenticationFailed)
    assert run("user remove locker").exit_code == 0
