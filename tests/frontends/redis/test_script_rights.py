"""The right to run scripts, and what a node says about users that it cannot know. Real nodes in virtual time."""

import asyncio
import contextlib
import json

import pytest
import redis
from click.testing import CliRunner
from harness.scripted_redis import Client
from sim.system.scripted import run

import paxoskv
from paxoskv.cli.cluster.user import user as user_commands
from paxoskv.client.requests.rpc import call
from paxoskv.core.address import Address
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import users
from paxoskv.wire.security import passwords
from paxoskv.wire.security.users import Rights, User, UserTable

pytestmark = [pytest.mark.interpreted, pytest.mark.usefixtures("quick_logins")]
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])

EVAL = ["EVAL", "return 1", 0]
DENIED = "-NOPERM this user may not run scripts until an admin runs `paxoskv user allow-scripts NAME`"


@contextlib.asynccontextmanager
async def connect(stage, node, *commands):
    client = Client(*await asyncio.open_connection(*Address.parse(stage.cluster.first_endpoints[node - 1])))
    with contextlib.closing(client.writer):
        assert await client(*commands) == ["+OK"] * len(commands)
        yield client


async def add_users(kv):
    await call(kv, users.ADD, users.UserChange("root", "pw", Rights(admin=True)), type(None), is_write=True)


async def change(stage, name, request):
    async with paxoskv.connect(stage.cluster.first_endpoints, user="root", password="pw") as kv:
        await call(kv, name, request, type(None), is_write=True)


@both_modes
def test_a_denial_applies_to_open_connections_and_queued_scripts_and_survives_other_changes(mode):
    async def script(stage, kv):
        await add_users(kv)
        await change(stage, users.ADD, users.UserChange("app", "pw", Rights(read=(b"",), write=(b"",)), scripts=True))
        async with connect(stage, 1, "AUTH app pw") as app, connect(stage, 2, "AUTH app pw", "MULTI") as queued:
            await deny_and_allow(stage, app, queued)

    async def deny_and_allow(stage, app, queued):
        [digest] = await app(["SCRIPT", "LOAD", "return 1"])
        assert await queued("SET k 1", EVAL) == ["+QUEUED"] * 2

        await change(stage, users.DENY_SCRIPTS, users.UserChange("app"))
        await change(stage, users.GRANT, users.UserChange("app", rights=Rights(read=(b"more",))))
        commands = [EVAL, "EVAL_RO a 0", f"EVALSHA {digest} 0", f"EVALSHA_RO {digest} 0", "SCRIPT LOAD a"]
        assert await app(*commands) == [DENIED] * 5
        assert await queued("EXEC") == [f"{DENIED}; nothing was changed"]
        assert await app.transact("INCR k") == [1]
        async with connect(stage, 1, "AUTH root pw") as root:
            assert await root(EVAL) == [1]

        await change(stage, users.ALLOW_SCRIPTS, users.UserChange("app"))
        assert await app(EVAL) == [1]

    run(script, mode)


@both_modes
def test_a_node_that_could_have_missed_a_denial_runs_no_script(mode):
    async def script(stage, kv):
        await add_users(kv)
        async with connect(stage, 1, "AUTH root pw") as client:
            with stage.killed(2, 3):
                await asyncio.sleep(11)
                assert (await client(EVAL))[0].startswith("-UNAVAILABLE")

    run(script, mode)


@both_modes
def test_a_new_user_runs_no_script_even_if_added_while_a_node_is_down(mode):
    async def script(stage, kv):
        await add_users(kv)
        with stage.killed(3):
            await asyncio.sleep(2)
            await change(stage, users.ADD, users.UserChange("app", "pw", Rights(read=(b"",), write=(b"",))))
            async with connect(stage, 1, "AUTH app pw") as app:
                assert await app(EVAL, "SET k 1") == [DENIED, "+OK"]

    run(script, mode)


READER, ADMIN = Rights(read=(b"a",)), Rights(admin=True)


@pytest.mark.parametrize(
    ("rights", "stored", "edit", "may_run"),
    [
        (Rights(), None, lambda table: table, False),
        (READER, None, lambda table: table, True),
        (READER, False, lambda table: table, False),
        (Rights(), None, lambda table: table.grant("app", READER), False),
        (READER, None, lambda table: table.revoke("app", READER), False),
        (READER, None, lambda table: table.grant("app", Rights(write=(b"a",))), True),
        (Rights(), None, lambda table: table.set_may_run_scripts("app", True), True),
        (READER, False, lambda table: table.grant("app", ADMIN), True),
        (READER.plus(ADMIN), True, lambda table: table.revoke("app", ADMIN), False),
    ],
)
def test_the_right_follows_the_admin_right_and_for_users_of_earlier_releases_any_right(rights, stored, edit, may_run):
    password = passwords.PasswordHash.of(b"pw")
    encoded = UserTable({"root": User(password, ADMIN), "app": User(password, rights, stored)}).encode()
    assert (b"may_run_scripts" in encoded) == (stored is not None), "as releases up to 0.6.0 store it"
    assert UserTable.decode(edit(UserTable.decode(encoded)).encode()).users["app"].may_run_scripts == may_run


@both_modes
def test_an_empty_node_says_nothing_about_users_until_it_has_met_its_cluster(mode):
    logins = ["AUTH root pw", "AUTH pw", "AUTH default pw", "HELLO 2 AUTH root pw"]

    async def script(stage, _):
        first, *others = stage.cluster.servers
        first.start()
        await asyncio.sleep(1)
        async with connect(stage, 1) as client:
            assert {reply.split()[0] for reply in await client(*logins, EVAL)} == {"-UNAVAILABLE"}
        for server in others:
            server.start()
        await asyncio.sleep(3)
        async with connect(stage, 1) as client:
            assert [each.split()[0] for each in await client(*logins)] == ["-WRONGPASS", "-ERR", "+OK", "-WRONGPASS"]
            assert await client(EVAL) == [1]

    run(script, mode, is_formed=False)


def test_an_operator_denies_scripts_to_a_user_and_turns_them_off_on_a_node(tmp_path, monkeypatch):
    def user(*words):
        result = CliRunner().invoke(user_commands, [*words, "--endpoints", cluster.endpoints[0]], input="pw\n")
        assert result.exit_code == 0, result.output
        return result.output

    monkeypatch.setenv("PAXOSKV_NO_SCRIPTS", "1")
    cluster = LocalCluster(prepare(tmp_path, 1, free_base_port(1), "paxos"))
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop_all)
        cluster.start_all()
        user("add", "root", "--admin")
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
        user("deny-scripts", "root")
        assert user("list") == "root  admin, no scripts\n"
        user("allow-scripts", "root")
        assert json.loads(user("list", "--json"))["users"][0]["scripts"] is True
        user("add", "app", "--scripts")
        user("add", "guest")
        assert user("list") == "app    scripts\nguest  no rights\nroot   admin\n"
        with redis.Redis(port=cluster.config.node(1).client.port, username="root", password="pw") as client:
            with pytest.raises(redis.ResponseError, match="scripts are turned off"):
                client.eval("return 1", 0)
            assert client.set("k", 1)
