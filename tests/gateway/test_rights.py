"""Every caller has the rights of the gateway's own login."""

import base64
import contextlib

import pytest
import redis
from harness.gateways import free_addresses, login, running_gateway
from harness.http_api import Api
from harness.native import NativeConnection
from harness.redis_server import start_script_worker
from harness.waiting import eventually

from paxoskv.wire import users
from paxoskv.wire.security.users import Rights

pytestmark = pytest.mark.cluster(private=True, nodes=1)
OWN = Rights(read=(b"own/", b"shown/"), write=(b"own/",))


@pytest.fixture(scope="module")
def change_user(cluster):
    """Return a function that changes the user "app", whom it has added."""
    with NativeConnection(cluster.config.node(1).client) as admin:
        admin.call(users.ADD, users.UserChange("root", "pw", Rights(admin=True)))
        admin.call(users.LOGIN, ("root", "pw"))
        admin.call(users.ADD, users.UserChange("app", "pw", OWN, scripts=True))
        yield lambda call, *rights: admin.call(call, users.UserChange("app", "", *rights))


@contextlib.contextmanager
def serving(folder, cluster, variables):
    """Yield a gateway, and the addresses of its Redis and HTTP APIs."""
    redis_address, api_address = free_addresses(2)
    options = ["--listen-redis", redis_address, "--listen-api", api_address, "--trust-local-users"]
    with running_gateway(folder, cluster.endpoints, *options, variables=variables) as gateway:
        yield gateway, redis_address, api_address


@pytest.fixture(scope="module")
def addresses(cluster, change_user, tmp_path_factory):
    with serving(tmp_path_factory.mktemp("gateway"), cluster, login("app")) as (gateway, *addresses):
        eventually(lambda: "cluster reached" in gateway.log)
        start_script_worker(addresses[0].port)
        yield addresses


@pytest.fixture
def client(addresses):
    with redis.Redis(*addresses[0]) as client:
        yield client


@pytest.fixture
def api(addresses):
    with contextlib.closing(Api(addresses[1])) as api:
        yield api


@pytest.fixture
def root(cluster, change_user):
    """An admin's client of the node, which has three keys."""
    with redis.Redis(*cluster.config.node(1).client, username="root", password="pw") as root:
        root.flushall()
        root.mset({"own/a": 1, "shown/a": 1, "hidden/a": 1})
        yield root


def is_denied(call, *arguments):
    try:
        call(*arguments)
    except redis.exceptions.NoPermissionError:
        return True
    return False


def test_redis_callers_see_and_change_only_the_logins_keys(client, root):
    assert (client.incr("own/a"), client.get("shown/a")) == (2, b"1")
    assert [is_denied(client.get, "hidden/a"), is_denied(client.incr, "shown/a")] == [True, True]
    assert sorted(client.keys()) == sorted(client.scan_iter()) == [b"own/a", b"shown/a"]
    assert root.mget("own/a", "shown/a") == [b"2", b"1"]


def test_http_callers_see_and_change_only_the_logins_keys(api, root):
    assert (api("POST incr/own/a").body, api("GET kv/shown/a").body) == (b"2", b"1")
    for line in ("GET kv/hidden/a", "GET kv/hidden/a?changed_from=0", "DELETE kv/shown/a", "POST lock/shown/lock"):
        assert api(line).error == (403, "permission-denied", True), line
    assert api("POST txn", [{"op": "incr", "key": "own/a"}, {"op": "get", "key": "hidden/a"}]).status == 403
    first = api("GET keys").json
    second = api(f"GET {first['next'].removeprefix('/v1/')}").json
    assert ([item["key"] for item in first["items"] + second["items"]], second["next"]) == (["own/a", "shown/a"], None)
    assert (api("POST lock/own/lock").status, api("GET health").status) == (200, 200)
    assert root.mget("own/a", "shown/a", "shown/lock") == [b"2", b"1", None]


def test_a_caller_cannot_log_in_even_with_an_admins_password(client, api, root):
    for command in ("AUTH pw", "AUTH root pw", "HELLO 3 AUTH root pw"):
        with pytest.raises(redis.ResponseError, match="a gateway takes no login"):
            client.execute_command(*command.split())
    assert (is_denied(client.get, "hidden/a"), client.get("own/a")) == (True, b"1")
    reply = api("DELETE kv/own/a", Authorization="Basic " + base64.b64encode(b"root:pw").decode())
    assert (reply.error, "a gateway takes no login" in reply.json["message"]) == ((400, "bad-request", True), True)
    assert api("DELETE kv/own/a", Authorization="Bearer token").status in (400, 401)
    assert api("GET kv/own/a").body == b"1"


def test_a_command_with_one_forbidden_key_is_refused_as_a_whole(client, root):
    assert is_denied(client.mset, {"own/a": 2, "shown/a": 2})
    assert is_denied(client.delete, "own/a", "shown/a")
    assert is_denied(client.mget, "own/a", "hidden/a")
    assert is_denied(client.pipeline().incr("own/a").incr("shown/a").execute)
    assert is_denied(client.pipeline().incr("own/a").get("hidden/a").execute)
    assert is_denied(
        client.eval, "redis.call('incr', KEYS[1]) return redis.call('get', KEYS[2])", 2, "own/a", "hidden/a"
    )
    with pytest.raises(redis.ResponseError, match="right"):
        client.eval("redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])", 2, "own/a", "shown/a")
    assert root.mget("own/a", "shown/a") == [b"1", b"1"]


def test_flushall_needs_the_admin_right(client, root, change_user):
    assert is_denied(client.flushall)
    assert root.dbsize() == 3
    change_user(users.GRANT, Rights(admin=True))
    try:
        eventually(lambda: not is_denied(client.flushall))
        assert root.dbsize() == 0
    finally:
        change_user(users.REVOKE, Rights(admin=True))
    eventually(lambda: is_denied(client.flushall))


def test_an_open_connection_follows_a_change_of_rights(client, api, root, change_user):
    connection, more = client.client_id(), Rights(read=(b"hidden/",), write=(b"hidden/",))
    change_user(users.GRANT, more)
    try:
        eventually(lambda: not is_denied(client.mset, {"own/a": 2, "hidden/a": 2}))
        assert api("GET kv/hidden/a").body == b"2"
    finally:
        change_user(users.REVOKE, more)
    eventually(lambda: is_denied(client.get, "hidden/a"))
    assert is_denied(client.mset, {"own/a": 3, "hidden/a": 3})
    assert (api("GET kv/hidden/a").status, root.get("own/a"), client.client_id()) == (403, b"2", connection)


def test_a_login_that_is_denied_scripts_runs_none_but_still_runs_transactions(client, root, change_user):
    change_user(users.DENY_SCRIPTS)
    try:
        eventually(lambda: is_denied(client.eval, "return 1", 0))
        assert is_denied(client.eval, "return redis.call('incr', KEYS[1])", 1, "own/a")
        assert client.pipeline().incr("own/a").incr("own/b").execute() == [2, 1]
    finally:
        change_user(users.ALLOW_SCRIPTS)
    eventually(lambda: not is_denied(client.eval, "return 1", 0))


@pytest.mark.parametrize("variables", [login("app", "not-the-password"), {}], ids=["wrong password", "no login"])
def test_callers_and_the_log_are_told_that_the_cluster_refuses_the_gateways_login(cluster, root, tmp_path, variables):
    words = "the cluster refuses the gateway's login"
    with (
        serving(tmp_path, cluster, variables) as (gateway, redis_address, api_address),
        redis.Redis(*redis_address) as client,
        contextlib.closing(Api(api_address)) as api,
    ):
        eventually(lambda: 'event="cluster not usable" error=authentication-failed' in gateway.log)
        with pytest.raises(redis.ResponseError, match=f"^UNAVAILABLE .*{words}"):
            client.incr("own/a")
        for line in ("POST incr/own/a", "GET kv/own/a?changed_from=0", "GET keys", "POST lock/own/lock"):
            reply = api(line)
            assert (reply.error, words in reply.json["message"]) == ((503, "unavailable", True), True), reply
        assert api("GET health").status == 503
        assert "not-the-password" not in gateway.log
    assert root.get("own/a") == b"1"
