"""One connection's commands, scripts and transactions on the same keys share commits, and keep their order."""

import asyncio
import contextlib
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core import errors
from paxoskv.frontends.redis.atomic.executor import _InterruptibleWorker
from paxoskv.frontends.redis.atomic.messages import Refusal
from paxoskv.frontends.redis.atomic.process import WorkerFailed
from sim.system.gateways import Redis, at_first_evaluation, blocked, codes, connect, start_gateway
from sim.system.scripted import run
from sim.system.test_resumed import Line

INCR = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k"
TAKE = "EVAL \"return tonumber(redis.call('getdel', KEYS[1]))\" 1 k"
ORDER = "frontends.redis.order:Order."
BOTH = "\"redis.call('incr', KEYS[2]) return redis.call('incr', KEYS[1])\""
PATTERNS = {
    "script on one key": [INCR],
    "script on two keys": [f"EVAL {BOTH} 2 {{v}}:hits {{v}}:blocked"],
    "MULTI on two keys": ["MULTI", "INCR a", "INCR b", "EXEC"],
    "SET NX": ["SET lock me NX PX 60000"],
    "SET NX and DEL": ["SET lock me NX PX 60000", "DEL lock"],
    "SET NX and a script": ["SET k 1 NX PX 60000", TAKE],
    "INCR and EXPIRE": ["INCR k", "EXPIRE k 60"],
    "INCR and EXPIRE NX": ["INCR k", "EXPIRE k 60 NX"],
    "INCR and PTTL": ["INCR k", "PTTL k"],
    "GET and EXPIRE": ["GET session", "EXPIRE session 60"],
}
RETURNING_VALUES = {
    "GETSET": ["GETSET k {}"],
    "GETDEL": ["GETDEL k"],
    "SET and GETDEL": ["SET k {}", "GETDEL k"],
    "GETEX": ["GETEX session EX 60"],
    "INCRBYFLOAT": ["INCRBYFLOAT total 0.5"],
    "MGET with a common key": ["MGET session user{}"],
}
ORDERS = pytest.mark.parametrize("order", ["FULL", "KEY"])
GATEWAY = ("paxos", "gateway", "FULL")
rules = Rules()


@pytest.fixture(autouse=True)
def _whole_batches(monkeypatch):
    """The simulator otherwise splits some writes, and ends some batches early."""
    monkeypatch.setattr("paxoskv.sim.system.network._SPLIT_SHARE", 0)
    monkeypatch.setattr("paxoskv.frontends.redis.atomic.worker._BATCH_CPU_S", 1)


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


def test_a_close_during_a_shared_commit_leaves_the_key_usable():
    async def script(stage, kv):
        line = await Line.open(stage)
        line.send(f"{INCR}\r\n".encode() * 300)
        await asyncio.sleep(0.002)
        line.transport.cut()
        assert numbers(await send(stage, [INCR])) == [257]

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


async def assert_2000_calls_a_second(stage, redis, patterns):
    rates = {}
    await redis.call("SET session x")
    for name, commands in patterns.items():
        began = stage.now
        replies = await redis.pipeline(*[each.replace("{}", str(count)) for count in range(200) for each in commands])
        rates[name] = 200 / (stage.now - began)
        assert not [reply for reply in replies if isinstance(reply, str) and reply.startswith("-")], name
    assert min(rates.values()) > 2000, rates


@pytest.mark.parametrize(
    ("mode", "host", "order"),
    [("paxos", "gateway", "FULL"), ("paxos", "node", "FULL"), ("raft", "gateway", "FULL"), ("paxos", "gateway", "KEY")],
)
def test_one_connection_makes_2000_calls_a_second_on_the_same_keys(mode, host, order):
    async def script(stage, kv):
        await assert_2000_calls_a_second(stage, await connect(stage, host, order), PATTERNS)

    run(script, mode)


@rules.catches(
    "rate", "writes leave alone", ORDER + "_batch_length", "if steps >=", "if not has_writes and steps >=", *GATEWAY
)
@rules.catches(
    "rate", "reads leave alone", ORDER + "_batch_length", "if steps >=", "if has_writes and steps >=", *GATEWAY
)
@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("host", ["gateway", "node"])
@ORDERS
def test_writes_that_return_a_value_share_commits_and_so_do_mgets_with_a_common_key(mode, host, order):
    async def script(stage, kv):
        await assert_2000_calls_a_second(stage, await connect(stage, host, order), RETURNING_VALUES)

    run(script, mode)


MIXED = [
    "SET $ 1 NX", "SET $ 2 NX", "GET $", "INCR $", "TTL $", "EXPIRE $ 100 NX", "EXPIRE $ 50 NX", "TTL $",
    "EXPIRE $ 200 GT",
    "EXPIRE $ 300 LT", "SET $ 5 XX KEEPTTL GET", "TTL $", "PERSIST $", "PERSIST $", "APPEND $ x", "INCR $", "STRLEN $",
    "GETEX $ EX 70", "TTL $", "CAS $ 5x 7", "CAS $ 5x 8", "INCRBYFLOAT $ 0.5", "GETDEL $", "GETDEL $", "EXISTS $",
    "SET $ a XX", "SETNX $ b", "GETSET $ c", "SETRANGE $ 3 d", "GETRANGE $ 0 0", "PEXPIRE $ 0", "TYPE $", "SET $ e",
    "DEL $", "DEL $", "TTL $", "SET $ f EX 90", "SET $ g", "TTL $", "SET $ h PXAT 5", "GET $", "SETEX $ 80 i", "GET $",
]  # fmt: skip


@pytest.mark.parametrize("host", ["gateway", "node"])
def test_plain_commands_get_the_same_replies_in_a_shared_commit_and_need_no_worker(host):
    async def script(stage, kv):
        redis = await connect(stage, host)
        began, expected = stage.now, [await redis.call(each.replace("$", "alone")) for each in MIXED]
        alone_s, began = stage.now - began, stage.now
        with at_first_evaluation(bool) as evaluations:
            assert await redis.pipeline(*[each.replace("$", "shared") for each in MIXED]) == expected
        assert (stage.now - began < alone_s / 2, evaluations) == (True, [])
        assert await kv.ttl("shared") == pytest.approx(80, abs=0.5)

    run(script)


@rules.catches(
    "order", "no version", "frontends.redis.commands.table:SingleCall.batch_operations", "self.uses_version", "False"
)
def test_commands_that_use_a_version_get_a_committed_one():
    async def script(stage, kv):
        redis = await connect(stage)
        *_, (value, version), _ = await redis.pipeline(*["INCR k", "PTTL k"] * 4, "GETV k", "PTTL k")
        assert (value, version) == ("4", (await kv.get("k")).version)

    run(script)


@rules.catches("order", "overtakes a key", ORDER + "add", "call.line == COMMON_LINE or", "", "a", "KEY")
@rules.catches("order", "is overtaken", ORDER + "add", "or COMMON_LINE in self.lines", "", "b", "KEY")
@ORDERS
@pytest.mark.parametrize("key", "ab")
def test_a_job_on_two_keys_does_not_overtake_a_command_on_one_of_them(key, order):
    async def script(stage, kv):
        redis, both = await connect(stage, "gateway", order), ["MULTI", "INCR a", "INCR b", "EXEC"]
        replies = await redis.pipeline(*both * 2, f"INCRBY {key} 10", *both * 2)
        assert replies[8] == 12
        assert replies[-1] == [4 + 10 * (key == each) for each in "ab"]
        assert await redis.call("MGET a b") == list(map(str, replies[-1]))
        assert await redis.call(*[f"SET {key} 1", f"GETV {key}"] * 4, f"SET {key} 7", "MGET a b") == [
            "7" if key == each else "4" for each in "ab"
        ]

    run(script)


@rules.catches(
    "order", "a read is in doubt", "frontends.redis.pipeline:Pipeline._finish_batch", "definite(result)", "result"
)
def test_a_shared_commit_in_doubt_takes_effect_at_most_once_and_its_reads_fail_definitely():
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        redis, host = await Redis.open(gateway.redis_address), gateway.gateway.host
        submit = host.submit
        with contextlib.ExitStack() as stack:

            def lose_replies_of_commit(operations, session, is_counted=True):
                if operations[0].condition is not None:
                    stack.enter_context(blocked(stage, (1, 2, 3), [gateway.host]))
                submit(operations, session, is_counted)

            host.submit = lose_replies_of_commit
            replies = await redis.pipeline(*["INCR k", "GET k"] * 4)
        assert codes(replies) == ["-UNKNOWN", "-UNAVAILABLE"] * 4
        await asyncio.sleep(0.5)
        assert (await kv.get("k")).value == b"4"

    run(script)


@rules.catches(
    "order",
    "waits for another's script",
    "frontends.redis.atomic.executor:Executor.submit",
    "bool(segment.jobs)",
    "True",
)
def test_plain_commands_do_not_wait_for_a_busy_worker():
    async def script(stage, kv):
        redis, other = await connect(stage, "node"), await connect(stage, "node")
        with mock.patch.object(_InterruptibleWorker, "evaluate", side_effect=lambda _: asyncio.Future()):
            other.send(INCR)
            await asyncio.sleep(0.1)
            redis.send(*["INCR k", "GET k"] * 4)
            assert await asyncio.wait_for(redis.read_many(8), 1) == [1, "1", 2, "2", 3, "3", 4, "4"]

    run(script)


@rules.catches(
    "pause",
    "shared reads",
    "frontends.redis.atomic.executor:Executor._commit",
    "next(filter(writes, each.commands))",
    "each.commands[0]",
    "FULL",
)
@ORDERS
def test_the_reads_between_writes_that_have_waited_through_a_pause_still_run(order):
    async def script(stage, kv):
        redis = await connect(stage, "node", order)
        with stage.paused(1):
            redis.send(*["GET k", "INCR k"] * 6)
            await asyncio.sleep(4)
        assert codes(await redis.read_many(12)) == [None, "-UNAVAILABLE"] * 6

    run(script)


test_mutant = rules.mutant_test()
