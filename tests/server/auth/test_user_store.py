"""A node applies a user change before it acknowledges it, and a login through any other node sees the change."""

import asyncio
import math
import threading

import pytest
from harness.native import NativeConnection, node_in_thread
from harness.waiting import eventually

from paxoskv.core import errors, features, operations
from paxoskv.core.operations import Operation
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.frontends import access as access_module
from paxoskv.server.auth import user_store
from paxoskv.server.auth.user_store import UserStore
from paxoskv.server.clients.calls import Access
from paxoskv.wire import users
from paxoskv.wire.security.passwords import PasswordHash
from paxoskv.wire.security.users import Rights, UserTable

ROOT = users.UserChange("root", "pw", Rights(admin=True))
NO_LOGIN = errors.AuthenticationFailed.status


@pytest.fixture
def served(tmp_path, monkeypatch):
    """A node whose first pause between polls never ends by itself, and a connection to it."""
    monkeypatch.setattr(user_store, "POLL_S", 3600)
    with node_in_thread(tmp_path) as (node, address), NativeConnection(address) as connection:
        monkeypatch.setattr(user_store, "POLL_S", 0.01)
        yield node, connection


def run_on(node, coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, node.context.loop).result(60)


def enable_login(node):
    node.context.loop.call_soon_threadsafe(node.cluster.enable, features.LOGIN)
    eventually(lambda: features.LOGIN in node.cluster.features)


def add_root_elsewhere(node):
    """Store the first user as another member does, without this node's `UserStore`."""
    enable_login(node)
    table = UserTable().add("root", PasswordHash.of(b"pw"), ROOT.rights)
    run_on(node, node.dispatcher.execute(Operation(operations.PUT, USERS_KEY, table.encode())))


async def hang(store):
    await asyncio.Event().wait()


def test_the_first_user_can_log_in_at_once(served):
    _, connection = served
    connection.call(users.ADD, ROOT)
    assert connection.try_call(users.LOGIN, ("root", "pw")).status == operations.OK


def test_a_change_applies_before_it_is_acknowledged_even_if_polls_hang(served, monkeypatch):
    _, connection = served
    monkeypatch.setattr(access_module, "_REFRESH_WAIT_S", 0)
    monkeypatch.setattr(UserStore, "_poll", hang)
    connection.call(users.ADD, ROOT)
    assert connection.run(operations.GET, b"k").status == NO_LOGIN
    connection.call(users.LOGIN, ("root", "pw"))
    connection.call(users.SET_PASSWORD, users.UserChange("root", "new"))
    assert connection.run(operations.GET, b"k").status == NO_LOGIN


@pytest.mark.parametrize("is_mutant", [False, pytest.param(True, marks=pytest.mark.interpreted)])
def test_a_slow_poll_does_not_undo_a_change(served, monkeypatch, is_mutant):
    node, connection = served
    has_read, may_return, has_returned = threading.Event(), asyncio.Event(), threading.Event()
    read, poll = UserStore._read, UserStore._poll

    async def read_slowly_once(store):
        result = await read(store)
        if not has_read.is_set():
            has_read.set()
            await may_return.wait()
        return result

    async def poll_once(store):
        await poll(store)
        has_returned.set()
        await hang(store)

    if is_mutant:
        monkeypatch.setattr(UserStore, "_is_outdated", lambda store, version: False)
    monkeypatch.setattr(access_module, "_REFRESH_WAIT_S", 0)
    monkeypatch.setattr(UserStore, "_read", read_slowly_once)
    monkeypatch.setattr(UserStore, "_poll", poll_once)
    enable_login(node)
    node.context.loop.call_soon_threadsafe(node.dispatcher.access.refresh_wanted.set)
    assert has_read.wait(60)
    connection.call(users.ADD, ROOT)
    node.context.loop.call_soon_threadsafe(may_return.set)
    assert has_returned.wait(60)
    assert connection.run(operations.GET, b"k").status == (operations.OK if is_mutant else NO_LOGIN)


def test_a_login_sees_the_first_user_that_another_node_added(served, monkeypatch):
    node, connection = served
    monkeypatch.setattr(access_module, "_REFRESH_WAIT_S", 60)
    add_root_elsewhere(node)
    assert connection.try_call(users.LOGIN, ("root", "pw")).status == operations.OK


def test_a_login_to_a_cluster_without_users_is_refused(served):
    assert b"the cluster has no users" in served[1].try_call(users.LOGIN, ("root", "pw")).payload


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_a_node_that_cannot_read_the_users_does_not_claim_that_there_are_none(served, monkeypatch, fault):
    async def fail(store):
        raise errors.Unavailable("no quorum")

    node, connection = served
    monkeypatch.setattr(access_module, "_REFRESH_WAIT_S", 0.01 if fault == "hangs" else 60)
    monkeypatch.setattr(UserStore, "_read", hang if fault == "hangs" else fail)
    add_root_elsewhere(node)
    assert connection.try_call(users.LOGIN, ("root", "pw")).status == errors.Unavailable.status


def test_an_anonymous_client_cannot_abort_through_a_node_whose_empty_table_is_unconfirmed(served, monkeypatch):
    node, _ = served
    access, policy = node.dispatcher.access, node.dispatcher.policy
    anonymous = access.open_session("127.0.0.1")
    eventually(lambda: access.valid_until == math.inf)
    assert policy.check_access(anonymous, Access.RECOVERY) is None
    monkeypatch.setattr(UserStore, "_poll", hang)
    enable_login(node)
    access.valid_until = -math.inf
    assert policy.check_access(anonymous, Access.RECOVERY).status == errors.Unavailable.status
