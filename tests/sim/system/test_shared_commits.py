"""One connection's scripts on one key share commits, and keep their order."""

import asyncio
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core import errors
from paxoskv.server.redis.atomic.executor import _InterruptibleWorker
from paxoskv.server.redis.atomic.messages import Refusal
from paxoskv.server.redis.atomic.process import WorkerFailed
from sim.system.scripted import run
from sim.system.test_resumed import Line

INCR = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k"
TAKE = "EVAL \"return tonumber(redis.call('getdel', KEYS[1]))\" 1 k"
LEND = "server.redis.order:Order._lend_followers"
rules = Rules()


@pytest.fixture(autouse=True)
def _whole_batches(monkeypatch):
    """The simulator otherwise splits some writes, and ends some batches early."""
    monkeypatch.setattr("paxoskv.sim.system.network._SPLIT_SHARE", 0)
    monkeypatch.setattr("paxoskv.server.redis.atomic.worker._BATCH_CPU_S", 1)


def send(stage, commands, node=1):
    return stage.redis(node, "\r\n".join(commands))


def numbers(replies):
    return [int(reply[1:]) for reply in replies if reply.startswith(":")]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_sixty_scripts_take_no_longer_through_one_connection_than_through_sixty(mode, monkeypatch):
    async def script(stage, kv):
        await send(stage, [INCR])
        began = stage.now
        assert numbers(await send(stage, [INCR] * 60)) == list(range(2, 62))
        middle = stage.now
        await asyncio.gather(*[send(stage, [INCR]) for _ in range(60)])
        assert middle - began < 1.5 * (stage.now - middle)

        # Other nodes' batches conflict with these, which then repeat and take locks. Some also end early.
        monkeypatch.undo()
        mixed = ([INCR] * 20 + ["MULTI", "INCR k", "EXEC", "INCR k"]) * 2
        counts = [*map(numbers, await asyncio.gather(*[send(stage, mixed, node) for node in (1, 1, 2, 3)]))]
        assert all(each == sorted(each) for each in counts)
        assert sorted(count for each in counts for count in each) == list(range(122, 122 + 4 * 44))

    run(script, mode)


@rules.catches("order", "overtakes", "server.redis.atomic.executor:_borrow_followers", "= previous,", "= index,")
@rules.catches("order", "deletes early", LEND, "unfinished[len(jobs)] is call", "True")
@rules.catches("order", "skips a plain command", LEND, "break", "continue")
def test_a_script_that_deletes_waits_for_earlier_commands_and_later_scripts_wait_for_it():
    async def script(stage, kv):
        slow = ["SET data 1", "GET data"] * 15
        replies = asyncio.ensure_future(send(stage, [*slow, INCR, INCR, TAKE, INCR, "INCR k", INCR]))
        await asyncio.sleep(0.02)
        assert (await kv.get("k")).value == b"2"
        assert numbers(await asyncio.wait_for(replies, 1)) == [1, 2, 2, 1, 2, 3]

    run(script)


def test_a_close_during_a_shared_commit_leaves_the_key_usable():
    async def script(stage, kv):
        line = await Line.open(stage)
        line.send(f"{INCR}\r\n".encode() * 100)
        await asyncio.sleep(0.002)
        line.transport.cut()
        assert numbers(await send(stage, [INCR])) == [65]

    run(script)


def test_a_script_that_breaks_the_worker_fails_alone_and_does_so_only_twice():
    evaluate, failures = _InterruptibleWorker.evaluate, []

    def fail_on_marker(worker, request):
        if any(program.steps[0].arguments for program in request.programs):
            failures.append(request)
            raise WorkerFailed(Refusal(errors.BadRequest.status, "the worker crashed"))
        return evaluate(worker, request)

    async def script(stage, kv):
        assert numbers(await send(stage, [*[INCR] * 5, f"{INCR} marker", INCR])) == [1, 2, 3, 4, 5, 6]
        assert len(failures) == 2

    with mock.patch.object(_InterruptibleWorker, "evaluate", fail_on_marker):
        run(script)


def test_exec_fails_if_the_script_before_it_has_seen_a_value_in_a_key_that_was_absent_at_watch():
    async def script(stage, kv):
        line = await Line.open(stage)
        line.send(b"WATCH k\r\n")
        await stage.until(lambda: line.received)
        await kv.put("k", "7")
        line.send(f"{TAKE}\r\nMULTI\r\nINCR k\r\nEXEC\r\n".encode())
        await asyncio.sleep(0.5)
        assert line.received.split() == [b"+OK", b":7", b"+OK", b"+QUEUED", b"*-1"]

    run(script)


test_mutant = rules.mutant_test()
