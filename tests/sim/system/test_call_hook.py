"""What `on_call` reports for resends, failures, cancellations and the client's own requests."""

import asyncio
import contextvars

import pytest

import paxoskv
from sim.system.scripted import run


def test_each_request_is_reported_once_with_its_node_and_error():
    calls = []

    async def script(stage, kv):
        began = stage.now
        await kv.view("a/").put("1", b"x")
        assert calls[0].duration == pytest.approx(stage.now - began, rel=0.05)
        with pytest.raises(paxoskv.ConditionFailed) as single:
            await kv.cas("a/1", "y", "z")
        with pytest.raises(paxoskv.ConditionFailed) as multiple:
            await kv.atomic().put("b", "").check("a/1", exists=False).commit()
        assert len([found async for found in kv.scan("a/")]) == 1
        await kv.get_many(["c"])
        with pytest.raises(paxoskv.BadRequest):
            await kv.get(None)
        assert [(call.operation, call.key, call.attempts, call.error) for call in calls] == [
            ("put", b"a/1", 1, None),
            ("cas", b"a/1", 1, single.value),
            ("transaction", b"a/1", 1, multiple.value),
            ("scan", b"a/", 1, None),
            ("get", b"c", 1, None),
        ]
        assert {call.node for call in calls} <= {str(server.client_address) for server in stage.cluster.servers}

    run(script, on_call=calls.append)


def test_resends_cancellations_and_outages_are_reported():
    calls = []

    async def script(stage, kv):
        await kv.put("k", "1")
        [first] = [server for server in stage.cluster.servers if str(server.client_address) == calls[0].node]
        with stage.paused(first):
            await kv.put("k", "2")
        _, hedged = calls
        assert (hedged.attempts, hedged.error) == (2, None)
        assert hedged.node != calls[0].node
        with stage.cut_off(), pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await kv.get("k")
        assert (type(calls[2].error), calls[2].attempts) == (asyncio.CancelledError, 1)
        with stage.killed(1, 2, 3):
            await asyncio.sleep(1)
            with pytest.raises(paxoskv.NotReached) as caught:
                await kv.get("k", timeout=1)
        assert calls[3:] == [("get", b"k", pytest.approx(1, abs=0.1), None, 0, caught.value)]

    run(script, on_call=calls.append)


def test_renewals_are_reported_in_the_context_that_began_them():
    name, calls = contextvars.ContextVar("name"), []

    async def script(stage, kv):
        name.set("lock")
        async with kv.lock("lock", ttl=1), kv.lease(ttl=1) as lease:
            name.set("lease")
            await lease.put("lease", "")
            name.set("later")
            calls.clear()
            await asyncio.sleep(1)
            assert set(calls) == {(b"lock", "lock"), (b"lease", "lease")}

    run(script, on_call=lambda call: calls.append((call.key, name.get())))


def test_an_exception_in_the_hook_is_logged_and_changes_no_result(caplog):
    async def script(stage, kv):
        assert (await kv.incr("n")).value == 1
        with pytest.raises(paxoskv.ConditionFailed):
            await kv.cas("n", "0", "2")

    run(script, on_call=lambda call: 1 / 0)
    assert [record.exc_info[0] for record in caplog.records if "on_call" in record.message] == [ZeroDivisionError] * 2


@pytest.mark.parametrize("hook", ["print", asyncio.sleep])
def test_a_hook_that_would_never_run_is_refused(hook):
    with pytest.raises(paxoskv.BadRequest, match="on_call"):
        paxoskv.connect("127.0.0.1:1", on_call=hook)
