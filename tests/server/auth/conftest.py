"""A node whose users have different rights, and connections to it."""

import contextlib

import pytest
from harness.native import NativeConnection, node_in_thread
from harness.waiting import eventually
from server.auth.rights import USERS

from paxoskv.core import features
from paxoskv.server.auth import user_store
from paxoskv.wire import users
from paxoskv.wire.users import UserChange


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_store, "POLL_S", 0.02)
        with node_in_thread(tmp_path_factory.mktemp("node")) as (node, address):
            eventually(lambda: features.TRANSACTIONS in node.cluster.features)
            with NativeConnection(address) as connection:
                for name, rights in USERS.items():
                    connection.call(users.ADD, UserChange(name, "pw", rights))
                    connection.call(users.LOGIN, ("root", "pw"))
            yield node, address


@pytest.fixture
def connect(served):
    def open_as(name=None):
        connection = stack.enter_context(NativeConnection(served[1]))
        if name:
            connection.call(users.LOGIN, (name, "pw"))
        return connection

    with contextlib.ExitStack() as stack:
        yield open_as
