"""Every constant of the client's failure policy names a test, which fails without that constant.

This file also has such tests on a simulated cluster that belong to no other file.
"""

import asyncio
import contextlib
import inspect
import pkgutil
import re
import sys
from math import inf

import pytest
from client import test_policy as modelled
from client.nodes import test_health
from client.requests import test_resends

from paxoskv.client import policy
from paxoskv.client.policy import READ, TRANSACTION, WRITE
from paxoskv.client.transactions.execution import begin_hold
from paxoskv.core.errors import OutcomeUnknown, Unavailable
from sim.system import test_busy_keys, test_slow_or_dead, test_standbys, test_throttling
from sim.system.scripted import run

# For each constant: the value that switches its rule off, and then the arguments of its test.
NEUTRAL = {
    "_DELAYS_S_MIN": [(0, 0, 0, 0, 0)],
    "_LATENCY_S_FIRST": [0, 5],
    "_SAMPLE_EVERY": [1],
    "_RECENT_TIMES": [1e9, 0],
    "_RECENT_S": [inf],
    "SMALL_BYTES": [inf, "paxos", 1, 1_000_000],
    "_BYTE_S": [0],
    "_FEW_KEYS": [0],
    "_KEY_S": [0],
    "DEADLINE_PARTS": [1, 8, 0.2],
    "_PART_S_MIN": [0, 0.12],
    "_LAST_ATTEMPT_S": [0],
    "SLACK_S_MAX": [1e9],
    "_UPLOAD_TIMES": [0],
    "_BUSY_S_MAX": [(inf, inf, inf, inf)],
    "_QUEUED_LIMIT_S_MAX": [0],
    "_HOLD_PATIENCE_S": [0],
    "_BARE_QUORUM_PATIENCE_S": [0],
    "_PROBE_STEP_S_MAX": [inf],
    "_BURST": [inf],
    "_HEDGES_PER_REPLY": [1],
    "_HEDGES_PER_S": [0],
    "_TOKENS_WHEN_REFUSED": [inf],
    "_REFUSED_S": [0],
    "_ATTEMPTS_MAX": [inf],
    "_HEDGE_INTERVAL_S_MAX": [inf],
    "_FUTILE_HEDGES": [inf],
    "_PROMPT_SHARE": [0],
    "_BACKOFF_TIMES": [0],
    "_BACKOFF_S_MAX": [inf, 10, 4.2],
    "_BACKOFF_LASTS_S_MAX": [inf, 0, 1.2],
    "BACKOFF_RECHECK_S": [4, 0, 1.2],
    "_BACKLOG_CALLS": [0, 1, 5],
    "CHECK_S": [3600],
    "_PROBE_AFTER_MAX": [inf],
    "_UNANSWERED_CHECKS": [inf],
    "_STALLED_S": [inf],
    "SILENCE_S_MAX": [inf],
    "_GAP_S": [1e9],
    "_QUIET_S_MAX": [inf],
    "_BACKLOG_S": [inf],
    "_SLOW_ANSWERS": [1],
    "_SLOW_TIMES": [inf],
    "_SLOW_S": [0],
    "_TURN_S_MAX": [1e9],
    "_TRANSACTIONS_STAY_S": [0],
    "_PERIOD_S_MIN": [0, 0],
    "_PERIOD_S_MAX": [inf],
    "_RELAPSE_S": [0],
    "_PROBE_INTERVAL_S": [0],
    "_ROUND_TRIPS": [None],
    "_FIRST_TRIAL_MS": [1],
    "_LATER_TRIAL_MS": [1],
    "HEAD_START_S": [0],
    "_TRANSFER_GAP_S": [0, 200_000],
    "STANDBY_RETRY_S": [0],
    "_QUEUE_PATIENCE_S_MIN": [0],
}
REQUEST_CLASSES = {"WRITE", "READ", "SCAN", "TRANSACTION", "_MANY_KEYS"}
MODULES = [getattr(policy, each.name) for each in pkgutil.iter_modules(policy.__path__)]
CONSTANTS = {
    name: module
    for module in MODULES
    for name in re.findall(r"^([A-Z_]+)(?::| =)", inspect.getsource(module), re.MULTILINE)
    if name not in REQUEST_CLASSES
}
"""The module that defines each constant."""


def named_test(constant):
    """Return the test that the constant's docstring names."""
    source = inspect.getsource(CONSTANTS[constant])
    [docstring] = re.findall(rf'^{constant}: [^\n]*\n"""(.*?)"""', source, re.MULTILINE | re.DOTALL)
    [name] = re.findall(r"Test: (\w+)", docstring)
    modules = modelled, test_health, test_resends, test_busy_keys, test_slow_or_dead, test_standbys, test_throttling
    [test] = [names[name] for names in (globals(), *map(vars, modules)) if name in names]
    return test


def test_every_constant_names_a_test():
    assert set(CONSTANTS) == set(NEUTRAL)
    assert all(map(named_test, CONSTANTS))


@pytest.mark.parametrize("constant", NEUTRAL)
def test_a_constants_test_fails_without_it(constant, monkeypatch):
    test, usual = named_test(constant), getattr(CONSTANTS[constant], constant)
    neutral, *arguments = NEUTRAL[constant]
    for name, module in list(sys.modules.items()):
        is_user = module is CONSTANTS[constant] or (name.startswith("paxoskv.client.") and not constant.startswith("_"))
        if is_user and vars(module).get(constant) is usual:
            monkeypatch.setattr(module, constant, neutral)
    with pytest.raises(AssertionError) as failure:
        test(*arguments)
    # The simulator reports any exception as a failed assertion. A value that only crashes the client proves nothing.
    assert not re.search(r"(Type|Value|Overflow|ZeroDivision|Attribute|Index)Error", str(failure.value))


def last_call(action, nodes=3, **options):
    """Run `action(stage, kv)` with a client that is used to prompt answers, and return the last call's report."""
    calls = []

    async def script(stage, kv):
        await kv.put("k", "v")
        for request_class in (WRITE, READ, TRANSACTION) * 50:
            kv._router.hedging.record_latency(request_class, 0.003, asyncio.get_running_loop().time())
        await action(stage, kv)

    run(script, nodes=nodes, on_call=calls.append, **options)
    return calls[-1]


def stall_disks(stage, seconds):
    for server in stage.cluster.servers:
        server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.now + seconds)


def test_a_brief_pause_of_a_node_causes_no_hedge():
    async def action(stage, kv):
        stage.server(1).process.loop.pause(0.018)
        await kv.put("k", "w")

    assert last_call(action).attempts == 1


@pytest.mark.parametrize("timeout", [5, 0.12])
def test_a_distant_client_does_not_hedge_its_first_call(timeout):
    async def script(stage, kv):
        for node in (1, 2, 3):
            stage.world.network.slow[stage.here.address, stage.host(node).address] = 0.06
        await kv.put("k", "v", timeout=timeout)

    calls = []
    run(script, on_call=calls.append)
    assert calls[0].attempts == 1


def test_a_large_value_is_not_hedged_while_the_disks_write_it():
    async def action(stage, kv):
        stall_disks(stage, 0.08)
        await kv.put("k", bytes(500_000))

    assert last_call(action).attempts == 1


def test_a_transaction_on_many_keys_is_not_hedged_while_the_disks_write_it():
    async def action(stage, kv):
        transaction = kv.atomic()
        for number in range(80):
            transaction = transaction.put(f"k{number}", "v")
        stall_disks(stage, 0.06)
        await transaction.commit()

    assert last_call(action).attempts == 1


def test_a_client_with_only_small_transactions_learns_to_fail_over_early():
    async def script(stage, kv):
        for _ in range(15):
            await kv.atomic().incr("a").incr("b").commit()
        assert kv._router.hedging.delays_s[TRANSACTION] < 0.1  # This one applies to a node that answers probes too.
        with stage.paused(1):
            began = stage.now
            await kv.atomic().incr("c").incr("d").commit()
            assert stage.now - began < 0.1

    run(script)


def test_a_short_wait_for_a_hold_does_not_lock_its_keys_twice():
    async def action(stage, kv):
        stall_disks(stage, 0.08)
        await begin_hold(kv, [b"k"], [b"k"], (), 5, False, 50)

    assert last_call(action).attempts == 1


def test_only_the_first_hold_waits_for_a_node_that_is_cut_off():
    async def action(stage, kv):
        with stage.cut_link(1, 2), stage.cut_link(1, 3):
            for key, bound_s in (b"a", 0.17), (b"b", 0.03):
                began = stage.now
                await begin_hold(kv, [key], [key], (), 5, False, 50)
                assert stage.now - began < bound_s

    assert last_call(action).attempts == 1


def test_a_node_that_resumes_at_the_last_moment_leaves_no_outcome_unknown():
    async def script(stage, _):
        async with stage.through(1) as kv:
            await kv.put("k", "owned")
            stage.server(1).process.loop.pause(1.45)
            stall_disks(stage, 1.6)
            with pytest.raises(Unavailable):
                await kv.get("k", timeout=0.5)
            with pytest.raises(Unavailable):
                await kv.put("k", "v", timeout=1)

    run(script)


def test_a_stall_of_five_nodes_does_not_put_a_copy_on_each():
    async def action(stage, kv):
        stall_disks(stage, 0.5)
        await kv.put("k", "w")

    assert last_call(action, nodes=5).attempts <= 3


def test_an_old_call_soon_finds_nodes_that_have_recovered():
    async def action(stage, kv):
        with stage.paused(1):
            with stage.killed(2, 3):
                put = asyncio.create_task(kv.put("k", "w", timeout=60))
                await asyncio.sleep(4.5)
            await put

    assert last_call(action).duration < 6


@pytest.mark.parametrize(("overload_s", "bound_s"), [(0, 1.2), (10, 4.2)])
def test_calls_leave_a_node_that_fails_during_a_backoff(overload_s, bound_s):
    async def action(stage, kv):
        loop, backoff = asyncio.get_running_loop(), kv._router.hedging.backoffs[WRITE]
        for step in range(3 + 100 * overload_s):
            loop.call_later(step / 100, lambda: backoff.record_futile_hedge(0.025, 1.5, loop.time()))
        await asyncio.sleep(0.03)
        with stage.paused(1):
            await asyncio.gather(*[kv.put(f"k{number}", "v", timeout=30) for number in range(8)])

    assert last_call(action).duration < bound_s


def test_a_write_that_cannot_be_resent_does_not_wait_out_a_long_timeout_on_a_dead_node():
    async def action(stage, kv):
        with stage.paused(1, 2, 3), contextlib.suppress(OutcomeUnknown):
            await kv.put("k", "w", timeout=20)

    assert last_call(action, retry_writes=False).duration < 11
