"""Every native frame, operation and call is checked against the session's rights."""

import inspect
import math
import secrets
import sys
import textwrap
import time

import pytest
import redis
from harness.native import NativeConnection, node_in_thread
from harness.waiting import eventually
from server.auth.rights import ARGUMENTS, DENIED, NO_LOGIN

import paxoskv.sync
from paxoskv.core import errors, retry
from paxoskv.core import operations as op
from paxoskv.core.system_keys import SYSTEM_PREFIX, USERS_KEY
from paxoskv.core.watch.messages import WAIT, Poll
from paxoskv.frontends import login_gate
from paxoskv.frontends.access import Session
from paxoskv.server.admin import user_calls
from paxoskv.server.auth import user_store
from paxoskv.server.auth.scan_filter import ScanFilter
from paxoskv.server.clients import request_policy
from paxoskv.server.clients.calls import Access
from paxoskv.server.clients.request_policy import RequestPolicy
from paxoskv.server.config import VALUE_LIMIT_MIN
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import backup, users
from paxoskv.wire import client as wire
from paxoskv.wire.security.users import Rights
from paxoskv.wire.users import UserChange

# A new call must be listed here or need the admin right.
ANONYMOUS_CALLS = {"login", "member.resume-join", "member.rejoin"}
NON_ADMIN_CALLS = {
    *ANONYMOUS_CALLS,
    "blank-keys",
    "lock-queue",
    "map",
    "user.own-rights",
    "user.passwd",
    "member.list",
    "backup.source",
    "backup.has-transactions",
    "backup.open-report",
    "backup.take-report",
    "backup.close-report",
    "backup.find-splits",
    "backup.read-page",
    "backup.read-keys",
    "watch",
}


def test_every_operation_needs_its_rights(connect):
    kinds = set(range(len(op.KIND_NAMES))) - {op.TRANSACTION, op.GUARD}  # See test_transaction_rights.py.
    expected = {None: set(), "reader": {op.GET}, "writer": {op.PUT, op.DELETE, op.EXPIRE}, "both": kinds}
    for name, allowed in expected.items():
        connection, refused = connect(name), DENIED if name else NO_LOGIN
        for kind in kinds:
            status = connection.run(kind, b"a/k", *ARGUMENTS[kind]).status
            assert status < op.ERROR_STATUS_MIN if kind in allowed else status == refused, (name, kind)
            assert connection.run(kind, b"b/k", *ARGUMENTS[kind]).status == refused
    assert connect("writer").run(op.PUT, b"a/k", b"1", condition=0).status == DENIED
    assert connect("root").run(op.GET, b"b/k").value is None


def test_every_frame_that_reveals_or_changes_state_needs_a_login(connect):
    anonymous = connect()
    assert anonymous.ask(wire.SCAN, 1, b"", None, None, False, 1000, None)[2] == NO_LOGIN
    assert anonymous.ask(wire.STATUS, 1)[:3] == (wire.REPLY, 1, NO_LOGIN)
    for frame in ((wire.FAULT, 1, "disk-stall", False), (wire.COMMAND, 1, "raft-transfer", 1)):
        assert "authentication required" in anonymous.ask(*frame)[2]
        assert "admin right" in connect("both").ask(*frame)[2]
    checked = {wire.SCAN, wire.STATUS, wire.FAULT, wire.COMMAND, wire.REQUESTS, wire.CALL, wire.SETTLED}
    for kind in set(range(32)) - checked - {wire.HELLO, wire.PING, wire.CANCEL}:
        assert "unknown" in connect().ask(kind, 1)[1]


def test_every_call_needs_a_login_and_most_need_the_admin_right(connect, served):
    calls = served[0].dispatcher.calls.by_name
    assert {name for name, call in calls.items() if call.access is not Access.ADMIN} == NON_ADMIN_CALLS
    anonymous, user = connect(), connect("both")
    for name in calls.keys() - ANONYMOUS_CALLS:
        assert anonymous.try_call(name).status == NO_LOGIN, name
    for name in calls.keys() - NON_ADMIN_CALLS:
        assert user.try_call(name).status == DENIED, name
    assert user.try_call("backup.source").status == DENIED
    for name, request in (
        ("blank-keys", None),
        (backup.HAS_TRANSACTIONS, None),
        (backup.OPEN_REPORT, None),
        (backup.TAKE_REPORT, backup.TakeReport(1, 1, False)),
        (backup.CLOSE_REPORT, 1),
        (backup.READ_PAGE, backup.ReadPage(b"", 1000)),
        (backup.READ_KEYS, backup.ReadKeys([b"a/k"], 1000)),
    ):
        assert user.try_call(name, request).status == DENIED, name
    assert user.try_call("watch", Poll(watch_id=bytes(16), key=b"a", is_prefix=True, action=WAIT)).status == DENIED


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (users.SET_PASSWORD, errors.AuthenticationFailed),
        (users.REMOVE, errors.AuthenticationFailed),
        (users.REVOKE, errors.PermissionDenied),
    ],
)
def test_a_watch_that_loses_its_access_during_a_poll_names_the_cause(connect, served, change, error):
    root, name, rights = connect("root"), change.replace(".", "-"), Rights(read=(b"a/",))
    root.call(users.ADD, UserChange(name, "pw", rights))
    endpoint = "{}:{}".format(*served[1])
    with paxoskv.sync.connect(endpoint, user=name, password="pw") as kv, kv.watch(f"a/{name}") as watch:
        watch.first_state(30)
        eventually(lambda: served[0].watches._polling)
        root.call(change, UserChange(name, "new", rights))
        root.run(op.PUT, f"a/{name}".encode(), b"secret")
        with pytest.raises(error):
            watch.next(30)


def test_not_even_an_admin_can_touch_or_see_system_keys(connect):
    root = connect("root")
    assert root.run(op.GET, USERS_KEY).status == DENIED
    assert {root.run(kind, SYSTEM_PREFIX + b"x", *parts).status for kind, parts in ARGUMENTS.items()} == {DENIED}
    root.run(op.PUT, b"\xff\xff\xff", b"1")
    for limit in (1, None):
        keys, cursors = root.scan(limit)
        assert keys[-1] == b"\xff\xff\xff"
        assert not any(SYSTEM_PREFIX in each for each in keys + cursors)


def test_scans_and_cursors_show_only_readable_keys(connect):
    root = connect("root")
    for name in (b"a-hidden", b"b1", b"b2", b"c-hidden", b"d1", b"e-hidden"):
        root.run(op.PUT, b"scan/" + name, b"1")
    for limit in (1, 2, None):
        keys, cursors = connect("reader").scan(limit)
        assert [key for key in keys if not key.startswith(b"a/")] == [b"scan/b1", b"scan/b2", b"scan/d1"]
        assert not any(b"hidden" in cursor for cursor in cursors)
    assert connect("writer").scan() == ([], [])


def test_a_reused_write_id_reveals_no_value_without_the_read_right(connect):
    both, writer = connect("both"), connect("writer")
    both.run(op.PUT, b"a/retry", b"secret")
    first = retry.WriteIds(secrets.randbits(64)).issue(time.time_ns() // 1_000_000)
    original = both.run(op.SWAP, b"a/retry", b"new", retry=first)
    resent = writer.run(op.PUT, b"a/retry", b"new", retry=first[:-1] + b"\x01")
    assert (original.value, resent.value, resent.version) == (b"secret", None, original.version)
    assert both.run(op.PUT, b"a/retry", b"", retry=b"short").status == errors.BadRequest.status


@pytest.mark.parametrize(("name", "is_kept"), [(None, False), ("reader", False), ("writer", True), ("root", True)])
def test_settling_an_id_needs_the_write_right(connect, served, name, is_kept):
    connection, copy = connect(name), bytes(retry.HEADER_BYTES)
    connection.send(wire.SETTLED, [b"a/settled"], [bytes(retry.ID_BYTES)])
    connection.ask(wire.PING, 1)
    assert connect("reader").run(op.PUT, b"a/settled", b"", retry=copy).status == DENIED  # It must not use up the id.
    assert (served[0].dispatcher.settled.attach(b"a/settled", copy) != copy) == is_kept


@pytest.mark.parametrize("sizes", [[], [0], [17], [16, 16], [16 * 513]], ids=str)
def test_malformed_ids_never_reach_the_write_of_another_client(connect, sizes):
    assert "malformed SETTLED" in connect("writer").ask(wire.SETTLED, [b"a/k"], [*map(bytes, sizes)])[1]


def test_changes_apply_to_open_connections(connect):
    root, name, rights = connect("root"), secrets.token_hex(4), Rights(read=(b"k",))
    root.call(users.ADD, UserChange(name, "pw"))
    user = connect(name)
    for call, status in ((users.GRANT, op.OK), (users.REVOKE, DENIED), (users.SET_PASSWORD, NO_LOGIN)):
        root.call(call, UserChange(name, "new", rights))
        assert user.run(op.GET, b"k").status == status
    user.call(users.LOGIN, (name, "new"))
    root.call(users.REMOVE, UserChange(name))
    assert user.run(op.GET, b"k").status == NO_LOGIN


def test_a_resent_change_succeeds_and_is_not_applied_again(connect):
    root, added, removed = connect("root"), UserChange("once", "pw"), UserChange("once")
    for call, change in ((users.ADD, added), (users.REMOVE, removed), (users.REMOVE, removed), (users.ADD, added)):
        root.call(call, change)
    assert "once" not in root.call(users.LIST)


def test_users_may_change_only_their_own_password(connect):
    assert connect("both").try_call(users.SET_PASSWORD, UserChange("reader", "pw")).status == DENIED
    assert connect("both").try_call(users.SET_PASSWORD, UserChange("both", "pw")).status == op.OK


def test_an_unconfirmed_user_table_allows_status_but_no_data(connect, served):
    root, access = connect("root"), served[0].dispatcher.access
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_store, "VALID_S", -math.inf)
        eventually(lambda: access.valid_until < 0)
        statuses = {root.run(op.GET, b"k").status, root.try_call(users.LIST).status}
        kind = root.ask(wire.STATUS, 1)[0]
    eventually(lambda: access.valid_until > 0)
    assert (statuses, kind) == ({errors.Unavailable.status}, wire.STATUS)


MUTANTS = [
    (request_policy, "_check_rights", "not session.may_write(operation.key)", test_every_operation_needs_its_rights),
    (request_policy, "_check_rights", "not is_blind", test_every_operation_needs_its_rights),
    (
        RequestPolicy,
        "check_access",
        "not session.is_authenticated",
        test_every_frame_that_reveals_or_changes_state_needs_a_login,
    ),
    (
        RequestPolicy,
        "check_access",
        "needed is Access.ADMIN",
        test_every_frame_that_reveals_or_changes_state_needs_a_login,
    ),
    (
        RequestPolicy,
        "check_access",
        "needed is not Access.STATUS",
        test_an_unconfirmed_user_table_allows_status_but_no_data,
    ),
    (
        RequestPolicy,
        "check_operations",
        "key.startswith(SYSTEM_PREFIX)",
        test_not_even_an_admin_can_touch_or_see_system_keys,
    ),
    (Session, "may_read", "key.startswith(SYSTEM_PREFIX)", test_not_even_an_admin_can_touch_or_see_system_keys),
    (ScanFilter, "finish", "is_system_key(resume)", test_not_even_an_admin_can_touch_or_see_system_keys),
    (
        Dispatcher,
        "_redact",
        "result.status < ERROR_STATUS_MIN",
        test_a_reused_write_id_reveals_no_value_without_the_read_right,
    ),
    (Session, "find_user", "user.password != self._password", test_changes_apply_to_open_connections),
    (user_calls, "_authorize", "not user.rights.admin", test_users_may_change_only_their_own_password),
]


@pytest.mark.interpreted
@pytest.mark.parametrize(("owner", "name", "condition", "test"), MUTANTS)
def test_disabling_a_check_fails_a_test(owner, name, condition, test, request, monkeypatch):
    arguments = [request.getfixturevalue(fixture) for fixture in inspect.signature(test).parameters]
    function, mutated = getattr(owner, name), {}
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(condition) == 1
    exec(source.replace(condition, "False"), vars(sys.modules[function.__module__]), mutated)
    monkeypatch.setattr(owner, name, mutated[name])
    with pytest.raises(AssertionError):
        test(*arguments)


@pytest.mark.parametrize("start", [(1 << 20).to_bytes(4), b"*2\r\n$3\r\nGET\r\n$1000000\r\n"])
def test_input_and_time_before_login_are_limited(connect, start, monkeypatch):
    large, slow = connect(), connect()
    large.socket.sendall(start.ljust(login_gate.INPUT_BYTES_MAX + 1))
    assert b"without a login" in large.input.read()
    monkeypatch.setattr(login_gate, "LOGIN_S_MAX", 0.01)
    slow.socket.sendall(start)
    assert b"no login within" in slow.input.read()


def test_a_large_redis_pipeline_may_follow_auth_at_once(connect):
    connection = connect()
    connection.socket.sendall(b"AUTH both pw\r\n*3\r\n$3\r\nSET\r\n$3\r\na/l\r\n$900000\r\n%s\r\n" % bytes(900_000))
    assert connection.input.read(10) == b"+OK\r\n+OK\r\n"


def test_system_keys_work_and_stay_hidden_under_the_smallest_limits(tmp_path):
    limits = f"\n[limits]\nkey_bytes_max = 3\nvalue_bytes_max = {VALUE_LIMIT_MIN}\n"
    with node_in_thread(tmp_path, limits) as (_, address), NativeConnection(address) as root:
        root.call(users.ADD, UserChange("root", "pw", Rights(True, tuple(b"%d" % number for number in range(999)))))
        root.call(users.LOGIN, ("root", "pw"))
        for key in (b"a", b"\xff\xff\xff"):
            root.run(op.PUT, key, b"1")
        assert root.scan(1)[0] == [b"a", b"\xff\xff\xff"]
        with redis.Redis(*address, username="root", password="pw") as client:
            assert (client.dbsize(), client.flushdb(), client.dbsize()) == (2, True, 0)
        assert list(root.call(users.LIST)) == ["root"]
