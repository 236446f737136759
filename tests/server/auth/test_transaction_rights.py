"""A transaction needs the rights for each of its keys, and a node refuses a malformed one."""

import secrets
import time
from unittest import mock

import pytest
from harness.mutants import Mutant, planted
from server.auth.rights import ARGUMENTS, DENIED, NO_LOGIN

from paxoskv.core import errors, guard_operations, retry, transaction
from paxoskv.core import operations as op
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.core.transaction import CHECK, Action, Request
from paxoskv.transactions import program
from paxoskv.wire import client as wire
from paxoskv.wire import users
from paxoskv.wire.security.users import Rights
from paxoskv.wire.users import UserChange

BAD = errors.BadRequest.status
MODULE, IMPORTERS = "paxoskv.server.clients.transactions", ("paxoskv.server.dispatcher",)


def run(connection, *actions, retry=b"", **fields):
    request = Request(list(actions), **fields)
    return connection.run(op.TRANSACTION, request.keys()[0], transaction.encode(request), retry=retry)


def new_id(key):
    return retry.WriteIds(secrets.randbits(64)).issue(time.time_ns() // 1_000_000)


def test_every_action_needs_its_rights(connect):
    actions = {kind: Action(kind, b"a/k", *parts) for kind, parts in ARGUMENTS.items()}
    actions |= {
        "lock only": Action(CHECK, b"a/k"),
        "check": Action(CHECK, b"a/k", None, 1),
        "conditional put": Action(op.PUT, b"a/k", b"1", 1),
    }
    expected = {
        None: set(),
        "reader": {op.GET, "lock only", "check"},
        "writer": {op.PUT, op.DELETE, op.EXPIRE, "lock only"},
        "both": set(actions),
    }
    for name, allowed in expected.items():
        connection, refused = connect(name), DENIED if name else NO_LOGIN
        for label, action in actions.items():
            status = run(connection, Action(CHECK, b"a/anchor"), action).status
            assert status < op.ERROR_STATUS_MIN if label in allowed else status == refused, (name, label)


@pytest.mark.interpreted
@pytest.mark.parametrize(("user", "is_marked"), [("reader", False), ("both", True)])
def test_only_the_hold_of_a_writer_makes_other_readers_wait(connect, user, is_marked):
    with mock.patch.object(program, "build", wraps=program.build) as build:
        run(connect(user), Action(op.GET, b"a/held"), hold=7, begins_hold=True, expects_checks=True)
    assert build.call_args.args[1].expects_checks == is_marked


def test_a_checked_key_needs_the_read_right(connect):
    for user, key, status in [
        ("both", b"a/k", op.CONDITION_FAILED),
        ("both", b"b/k", DENIED),
        ("writer", b"a/k", DENIED),
    ]:
        assert run(connect(user), Action(op.PUT, b"a/checking", b"1"), checks={key: 1}).status == status, (user, key)


@pytest.mark.parametrize(
    ("kind", "fields", "word"),
    [
        (op.DELETE, {"checks": {b"a/other": 0}}, b"stamp"),
        (op.DELETE, {"checks": {b"a/" * 1000: 1}}, b"a key has"),
        (op.DELETE, {"checks": {b"a/%d" % number: 1 for number in range(transaction.KEYS_MAX)}}, b"keys"),
        (op.DELETE, {"expects_checks": True}, b"hold"),
        (op.GET, {"checks": {b"a/other": 1}, "hold": 1, "begins_hold": True}, b"hold"),
        (op.GET, {"is_brief": True}, b"brief"),
        (op.TAKE, {"is_brief": True}, b"brief"),
    ],
    ids=["version 0", "long key", "too many keys", "no hold", "in a hold", "brief get", "brief take"],
)
def test_invalid_checks_and_brief_requests_are_refused(connect, kind, fields, word):
    refusal = run(connect("both"), Action(kind, b"a/k"), **fields)
    assert (refusal.status, word in refusal.value) == (BAD, True)


@pytest.mark.interpreted
def test_a_probe_reports_only_the_queues_of_keys_that_the_user_may_use(connect, monkeypatch):
    monkeypatch.setattr("paxoskv.transactions.layer.TransactionLayer.idle_s", lambda self, key, now: 0.25)
    for name, expected in {None: (None, None), "reader": (250, None), "writer": (250, None)}.items():
        assert connect(name).ask(wire.PING, 7, [b"a/k", b"b/k"])[3] == expected


@pytest.mark.parametrize(("user", "key"), [("both", b"0/first"), ("both", b"b/last"), ("root", USERS_KEY)])
def test_one_forbidden_key_refuses_the_whole_transaction(connect, user, key):
    connection, allowed = connect(user), Action(op.PUT, b"a/whole", b"1")
    for action in (Action(op.GET, key), Action(op.PUT, key, b"1"), Action(CHECK, key), Action(CHECK, key, None, 0)):
        refusal = run(connection, allowed, action)
        assert (refusal.status, refusal.value[:10]) == (DENIED, b"action 1: ")
    assert run(connection, Action(CHECK, key), hold=1, begins_hold=True).status == DENIED
    assert connection.run(op.GET, b"a/whole").value is None


def test_no_answer_shows_a_value_to_a_user_who_may_only_write(connect):
    connect("both").run(op.PUT, b"a/hidden", b"secret")
    writer, lock_only = connect("writer"), Action(CHECK, b"a/hidden")
    answers = [
        run(writer, lock_only),
        run(writer, lock_only, hold=7, begins_hold=True),
        run(writer, Action(op.EXPIRE, b"a/hidden", expiry=op.NEVER), hold=7),
        run(writer, Action(CHECK, b"a/hidden", None, b"guess")),
        run(writer, Action(op.INCR, b"a/hidden", 1)),
    ]
    assert [answer.status for answer in answers] == [op.OK] * 3 + [DENIED] * 2
    assert not any(b"secret" in answer.value for answer in answers)


@pytest.mark.parametrize("revealing", [Action(op.GET, b"b/secret"), Action(CHECK, b"b/secret", None, 0)])
def test_a_stored_outcome_goes_only_to_the_same_request(connect, revealing):
    root, user, put = connect("root"), connect("both"), Action(op.PUT, b"a/stored", b"1")
    root.run(op.PUT, b"b/secret", b"secret")
    first = new_id(put.key)
    original, resend = run(root, put, revealing, retry=first), retry.as_resend(first)
    assert b"secret" in original.value
    assert run(root, put, revealing, retry=resend) == original
    assert run(user, put, revealing, retry=resend).status == DENIED
    for reused in (
        run(user, put, retry=resend),
        run(user, put, Action(op.GET, b"a/x"), retry=resend),
        user.run(op.SWAP, put.key, b"2", retry=resend),
        connect("writer").run(op.PUT, put.key, b"2", retry=resend),
    ):
        assert (reused.status, b"different request" in reused.value) == (BAD, True)


def test_a_transaction_with_the_id_of_a_write_gets_no_value(connect):
    both, first = connect("both"), new_id(b"a/swapped")
    both.run(op.PUT, b"a/swapped", b"secret")
    both.run(op.SWAP, b"a/swapped", b"1", retry=first)
    reused = run(connect("writer"), Action(op.PUT, b"a/swapped", b"2"), retry=retry.as_resend(first))
    assert (reused.status, b"secret" in reused.value) == (BAD, False)
    assert both.run(op.GET, b"a/swapped").value == b"1"


def test_a_right_that_is_revoked_during_a_hold_refuses_the_commit(connect):
    root, name, rights = connect("root"), secrets.token_hex(4), Rights(read=(b"h",), write=(b"h",))
    root.call(users.ADD, UserChange(name, "pw", rights))
    user = connect(name)
    assert run(user, Action(op.GET, b"h"), hold=9, begins_hold=True).status == op.OK
    root.call(users.REVOKE, UserChange(name, "", rights))
    assert run(user, Action(op.PUT, b"h", b"1"), hold=9).status == DENIED
    assert root.run(op.GET, b"h").value is None


def test_a_client_cannot_send_the_operations_of_the_transaction_layer(connect):
    release = guard_operations.encode(guard_operations.Release(1, guard_operations.Write(b"1")))
    request = wire.Request(1, op.GUARD, b"a/k", release, None, 1000)
    assert connect("root").ask(wire.REQUESTS, [request])[0] == wire.GOODBYE
    assert run(connect("root"), Action(op.GUARD, b"a/k", release)).status == BAD


def test_a_malformed_transaction_is_refused_and_the_connection_stays_usable(connect):
    root, put = connect("root"), Action(op.PUT, b"m", b"1")
    wrong_actions = [
        *[Action(kind, b"n", b"") for kind in (-1, op.TRANSACTION, op.GET, op.INCR, CHECK, 2**40)],
        Action(op.EXPIRE, b"n"),
        Action(op.PUT, b"n", b"", None, 1, 1),
        Action(op.PUT, b"n", b"", None, None, -1),
        Action(CHECK, b"n", None, op.LATER),
        Action(op.GET, b"n" * 1025),
        Action(op.PUT, b"n", bytes(2**20 + 1)),
        Action(CHECK, b"n", None, bytes(2**20 + 1)),
    ]
    requests = [
        *[Request([put, action]) for action in wrong_actions],
        Request([]),
        Request([put, Action(op.GET, b"l")]),
        Request([put], hold=1, begins_hold=True),
        Request([Action(op.GET, b"m")], begins_hold=True),
        Request([put] * (transaction.ACTIONS_MAX + 1)),
        Request([put] + [Action(op.GET, b"n%d" % number) for number in range(transaction.KEYS_MAX)]),
        Request([Action(op.PUT, b"m", bytes(2**20))] * 2),
    ]
    garbage = [b"", b"\xc1", b"\x91" * 10_000, transaction.encode(Request([put]))[:-1]]
    for position, encoded in enumerate(garbage + [transaction.encode(request) for request in requests]):
        assert root.run(op.TRANSACTION, b"m", encoded).status == BAD, position
    assert run(root, put, retry=b"short").status == BAD
    assert run(root, put, Action(op.GET, b"")).status == BAD
    assert root.run(op.GET, b"m").value is None


@pytest.mark.interpreted
@pytest.mark.parametrize(
    "mutant",
    [
        Mutant(
            "only the first action",
            "",
            f"{MODULE}:admit_transaction",
            "in request.actions]\n    if refused",
            "in request.actions[:1]]\n    if refused",
            IMPORTERS,
        ),
        Mutant(
            "a check needs no read right",
            "",
            f"{MODULE}:_equivalent",
            "GET if is_read else PUT, action.key, None, action.condition",
            "GET if session.may_read(action.key) else PUT, action.key",
        ),
    ],
    ids=str,
)
def test_weakening_the_check_of_rights_fails_a_test(connect, mutant):
    with planted(mutant), pytest.raises(AssertionError):
        test_every_action_needs_its_rights(connect)
