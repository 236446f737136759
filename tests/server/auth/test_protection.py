"""Who is served before the first user exists, and what `health` says of an open cluster. Real nodes in virtual time.

The simulator has no TLS, so its nodes waive protection. tests/hosts/test_protection.py has real certificates.
"""

import asyncio

import pytest
from sim.system.scripted import run

import paxoskv
from paxoskv.client.admin.members import ask_if_open, begin_change
from paxoskv.client.requests.rpc import call
from paxoskv.server.lifecycle import protection
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.wire import users
from paxoskv.wire.security.protection import REQUIRED, UNSTATED
from paxoskv.wire.security.users import Rights

pytestmark = pytest.mark.interpreted
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])


@pytest.fixture
def protected(monkeypatch, quick_logins):
    monkeypatch.setattr(Startup, "waives_protection", False)
    monkeypatch.setattr(protection, "check_exposure", lambda *_: None)


@pytest.fixture
def from_earlier_release(monkeypatch):
    monkeypatch.setattr(Startup, "waives_protection", False)
    monkeypatch.setattr(Startup, "_choose_protection", lambda _, saved: saved.protection if saved else UNSTATED)


async def form(stage):
    await stage.start(1, 2, 3)
    await asyncio.sleep(3)


async def on_machine(stage, node, action):
    """Return `await action(kv)`, run on a node's machine with a client of that node."""
    results = []

    async def main(_):
        async with stage.through(node) as kv:
            results.append(await action(kv))

    stage.world.start_process(stage.host(node), main)
    await stage.until(lambda: results)
    return results[0]


def findings(stage):
    node = stage.server(1).node
    return [(each.kind, each.message) for each in judge(own_view(node.context, node.peers, node.driver)).findings]


@both_modes
def test_until_the_first_user_exists_a_node_serves_only_its_own_machine(protected, mode):
    add_root = users.UserChange("root", "pw", Rights(admin=True))

    async def script(stage, _):
        await form(stage)
        await on_machine(stage, 1, lambda kv: kv.put("key", "secret"))
        async with stage.connect() as kv:
            for attempt in (kv.get("key"), kv.put("key", "x"), kv.status(), call(kv, users.ADD, add_root, type(None))):
                with pytest.raises(paxoskv.AuthenticationFailed, match="paxoskv user add"):
                    await attempt
        with pytest.raises(paxoskv.AuthenticationFailed, match="paxoskv user add"):
            await paxoskv.connect(stage.cluster.first_endpoints, user="root", password="pw").__aenter__()
        replies = await stage.redis(1, "GET key\r\nAUTH default x\r\nEVAL return 0")
        assert [each.split()[0] for each in replies] == ["-DENIED", "+OK", "-DENIED"]
        assert [kind for kind, _ in findings(stage)] == ["no-users"]

        await on_machine(stage, 1, lambda kv: call(kv, users.ADD, add_root, type(None), is_write=True))
        async with paxoskv.connect(stage.cluster.first_endpoints, user="root", password="pw") as kv:
            assert (await kv.get("key")).value == b"secret"

    run(script, mode, is_formed=False)


def test_a_node_that_has_not_met_its_cluster_does_not_claim_that_there_are_no_users(protected):
    async def script(stage, _):
        await stage.start(1)
        assert (await stage.redis(1, "GET key"))[0].startswith("-UNAVAILABLE")

    run(script, is_formed=False)


def test_a_protected_cluster_admits_no_node_that_would_open_it(protected):
    async def script(stage, _):
        await form(stage)
        assert not await ask_if_open(stage.cluster.first_endpoints, "simulated", None)
        for server in stage.cluster.servers:
            server.node.dispatcher.access.is_protected = False  # As for a client on the nodes' machines.
        joiner = stage.cluster.add_joiner()
        await stage.until(lambda: not joiner.is_running)
        assert "so open this cluster" in joiner.exit_reason
        assert stage.server(1).node.context.cluster_map.ids == (1, 2, 3)

    run(script, is_formed=False)


def test_a_node_that_joins_a_protected_cluster_is_protected(protected, monkeypatch):
    async def script(stage, _):
        await form(stage)
        for server in stage.cluster.servers:
            server.node.dispatcher.access.is_protected = False  # As for a node that rejoins by its certificate.
        joiner = stage.cluster.add_joiner()
        await stage.until(lambda: joiner.node is not None)
        assert joiner.node.context.options.protection == REQUIRED

    monkeypatch.setattr(protection, "find_exposed", lambda *_: [])
    run(script, is_formed=False)


@both_modes
def test_an_open_cluster_of_an_earlier_release_admits_open_nodes_and_is_reported(from_earlier_release, mode):
    async def script(stage, kv):
        assert findings(stage) == [("cluster-open", "the network reaches nodes 1, 2 and 3 without TLS or users")]
        assert "listening beyond loopback without TLS or users" in stage.log(1)
        assert await ask_if_open(stage.cluster.first_endpoints, "simulated", None)
        assert not await ask_if_open(stage.cluster.first_endpoints, "another", None)
        joiner = stage.cluster.add_joiner()
        await stage.until(lambda: joiner.node is not None)
        await asyncio.sleep(5)
        assert await stage.redis(joiner, "SET key 1") == ["+OK"]

    run(script, mode)


def test_a_cluster_that_was_declared_insecure_has_no_finding_and_passes_that_on_once_it_has_formed():
    async def script(stage, _):
        await stage.start(1)
        assert not await ask_if_open(stage.cluster.first_endpoints, "simulated", None)
        await stage.start(2, 3)
        await asyncio.sleep(3)
        assert await ask_if_open(stage.cluster.first_endpoints, "simulated", None)
        assert findings(stage) == []

    run(script, is_formed=False)


@both_modes
@pytest.mark.parametrize("cluster_has", [REQUIRED, UNSTATED])
def test_a_node_that_an_edited_file_adds_adopts_the_choice_of_its_cluster(protected, monkeypatch, mode, cluster_has):
    def choose(startup, saved):
        return saved.protection if saved else REQUIRED if startup.node == 4 else cluster_has

    async def script(stage, _):
        await form(stage)
        added = stage.cluster.add_server()
        file = stage.cluster.write_file(dict(enumerate(stage.cluster.servers, 1)), epoch=2)
        added.start()
        await asyncio.sleep(1)
        assert added.node.context.options.protection == REQUIRED
        await on_machine(stage, 1, lambda kv: begin_change(kv, file.as_change()))
        await asyncio.sleep(10)
        assert (added.node.peers.is_joining, added.node.context.options.protection) == (False, cluster_has)

    monkeypatch.setattr(Startup, "_choose_protection", choose)
    run(script, mode, is_formed=False)
