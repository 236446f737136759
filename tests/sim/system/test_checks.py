"""Transactions with checks (X28) through the client, real nodes and both engines."""

import pytest

from paxoskv.client.requests.kinds import TransactionRequest
from paxoskv.client.transactions.execution import CheckFailed, execute
from paxoskv.client.transactions.transact import Transact
from paxoskv.core import errors, features
from paxoskv.core.operations import PUT
from paxoskv.core.transaction import Action
from paxoskv.transactions.attempt import TransactionAttempt
from paxoskv.wire import peer
from sim.system.scripted import run

PUT_X = Action(PUT, b"x", b"1")


def marks_of(patch):
    """Return a list that gets whether each granted lock is marked."""
    marks, record = [], TransactionAttempt._record_lock

    def record_lock(attempt, key, result):
        marks.append(key in attempt.marked)
        record(attempt, key, result)

    patch.setattr(TransactionAttempt, "_record_lock", record_lock)
    return marks


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize(("checked", "is_marked"), [(b"flag", True), (b"x", False)], ids=["other key", "held key"])
def test_transact_commits_under_its_hold_only_while_its_checks_pass(mode, checked, is_marked, monkeypatch):
    async def attempt(kv, checks):
        steps = Transact(kv, [b"absent", b"x"], None, None, None)
        steps.checks = checks
        try:
            workspace = await steps.begin()
            workspace.write(Action(PUT, b"x", workspace.value_of(b"x") + b"+"))
            return await steps.commit()
        finally:
            steps.end()

    async def script(stage, kv):
        await kv.put_many({"x": "0", "flag": "0"})
        checks, marks = {checked: (await kv.get(checked)).version}, marks_of(monkeypatch)
        assert await attempt(kv, checks)
        assert marks == [is_marked] * 2, "the commit uses the locks of the hold"
        await kv.put("flag", "1")
        with pytest.raises(CheckFailed):
            await attempt(kv, checks)
        assert (await kv.get("x")).value == b"0+"

    run(script, mode=mode)


def test_transact_checks_even_if_it_has_no_keys_of_its_own():
    async def commit(kv, checks):
        steps = Transact(kv, [], None, None, None)
        steps.checks = checks
        await steps.begin()
        return await steps.commit()

    async def script(stage, kv):
        checks = {b"flag": await kv.put("flag", "0")}
        assert await commit(kv, checks)
        await kv.put("flag", "1")
        with pytest.raises(CheckFailed):
            await commit(kv, checks)

    run(script)


@pytest.mark.interpreted
def test_without_the_feature_a_client_sends_no_checks_and_a_node_refuses_them(monkeypatch):
    older = tuple([name for name in peer.CAPABILITIES if name != features.CHECKED_READS])
    monkeypatch.setattr(peer, "CAPABILITIES", older)

    async def script(stage, kv):
        checks = {b"flag": await kv.put("flag", "0")}
        with pytest.raises(errors.Unavailable, match="upgraded"):
            await execute(kv, [PUT_X], {}, 1.0, checks=checks)
        monkeypatch.setattr(TransactionRequest, "is_supported", lambda request, connection: True)
        with pytest.raises(errors.BadRequest, match="upgraded"):
            await execute(kv, [PUT_X], {}, 1.0, checks=checks)

    run(script)
