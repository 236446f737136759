"""After a failure that is not a command's own, its connection refuses the writes that it has received (G6)."""

import asyncio
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core import errors
from paxoskv.core.operations import deliver
from paxoskv.core.results import Result
from paxoskv.sim.system.nodes import InlineWorker
from sim.system.gateways import INCR, Redis, blocked, codes, connect, start_front_end
from sim.system.scripted import run
from sim.system.test_batches import GATEWAY, HOSTS, MODES, NODE, SETS, _whole_batches  # noqa: F401
from sim.system.test_outages import SLOWEST_S, key_in, send_steadily

INTAKE = "frontends.redis.intake:Intake."
PIPELINE = "frontends.redis.pipeline:Pipeline."
BATCH = "frontends.redis.atomic.batch:Batch."
rules = Rules()


async def connect_with_failing_page(stage, kind, order="FULL"):
    """Return a connection whose host refuses each operation on the key "page"."""
    host, address = await start_front_end(stage, kind)
    submit, error = host.submit, Result(errors.Overloaded.status, b"no room", 0)

    def refuse_page(operations, *arguments, **options):
        asyncio.get_running_loop().call_soon(deliver, [(each, error) for each in operations if each.key == b"page"])
        submit([each for each in operations if each.key != b"page"], *arguments, **options)

    host.submit = refuse_page
    return await Redis.open(address, order)


@rules.catches("G6", "writes go on", PIPELINE + "_refuse_writes_after", "self.stalls.refuse_writes()", "pass", *NODE)
@rules.catches("G6", "reads are refused", "frontends.stalls:Stalls.check", "writes and epoch", "epoch", *GATEWAY)
@MODES
@HOSTS
def test_the_pointer_is_not_written_after_its_page_has_failed(mode, host):
    async def script(stage, kv):
        redis = await connect_with_failing_page(stage, host)
        for first in ("SET page 1", "GET page", "MGET a page"):
            for write in (["SET latest 1"], ["MSET a 1 latest 1"], [f"EVAL {INCR} 1 latest"], ["FLUSHALL"]):
                replies = await redis.pipeline(first, *write, "GET latest")
                assert codes(replies) == ["-OVERLOADED", "-UNAVAILABLE", None]
                assert "not sent" in replies[1]
        assert await redis.pipeline("SET latest 2", "GET latest") == ["OK", "2"]

    run(script, mode)


@rules.catches("G6", "only the line", "frontends.stalls:Stalls.forget", "oldest_epoch < self.epoch", "False", *NODE)
@MODES
@HOSTS
def test_writes_far_behind_a_failure_are_refused_too(mode, host):
    async def script(stage, kv):
        redis = await connect_with_failing_page(stage, host)
        replies = await redis.pipeline("GET page", *["GET a"] * 600, "SET latest 1")
        assert codes(replies) == ["-OVERLOADED", *[None] * 600, "-UNAVAILABLE"]

    run(script, mode)


@rules.catches("G6", "any error", INTAKE + "_refuse", "status in CLUSTER_FAILURES", "True", *NODE)
@rules.catches("G6", "any order", PIPELINE + "_refuse_writes_after", " and self._session.full_order", "", *NODE)
@MODES
@HOSTS
def test_a_commands_own_error_refuses_nothing_and_neither_does_a_failure_on_an_unordered_key(mode, host):
    async def script(stage, kv):
        redis = await connect_with_failing_page(stage, host)
        replies = await redis.pipeline("SET a text", "GETV a", "INCR a", "SET", f"SET {'k' * 9999} 1", "SET b 1")
        assert codes(replies[2:]) == ["-ERR", "-ERR", "-ERR", "OK"]
        await redis.call("CLIENT ORDER KEY")
        assert codes(await redis.pipeline("SET page 1", "GETV b", "SET b 2"))[::2] == ["-OVERLOADED", "OK"]

    run(script, mode)


@rules.catches(
    "G6",
    "a refusal is a failure",
    PIPELINE + "_try_refuse",
    "call.reply = failure(error)",
    "call.reply = failure(error); self.stalls.refuse_writes()",
    "node",
)
@HOSTS
def test_one_failure_does_not_refuse_writes_for_as_long_as_the_connection_has_a_queue(host):
    """Each of 300 callers sends its next command when it has a reply."""

    async def script(stage, kv):
        redis, replies = await connect_with_failing_page(stage, host), []
        redis.send("GET page", *["GETV a", "GETV b", "SET c 1"] * 100)
        await redis.read()
        while len(replies) < 750:
            replies += await redis.read_many(3)
            redis.send("GETV a", "GETV b", "SET c 1")
        assert set(codes(replies[2:300:3])) == {"-UNAVAILABLE"}
        assert replies[-1] == "OK"

    run(script)


class Doubter:
    """Replaces an operation's result with an unknown outcome."""

    def __init__(self, operation):
        self._target, operation.target = operation.target, self

    def completed(self, reply, result):
        return self._target.completed(reply, Result(errors.OutcomeUnknown.status, b"in doubt", 0))


@rules.catches("G6", "one write is in doubt", BATCH + "commit", "is_in_doubt(error)", "False", *NODE)
@rules.catches("G6", "a read is in doubt", PIPELINE + "_finish_batch", "definite(result)", "result", *GATEWAY)
@MODES
@HOSTS
def test_all_writes_of_a_batch_in_doubt_are_in_doubt_and_its_reads_fail_definitely(mode, host):
    async def script(stage, kv):
        front, address = await start_front_end(stage, host)
        redis, submit, begin = await Redis.open(address), front.submit_transaction, front.begin
        front.submit_transaction = lambda each, *more, **options: (Doubter(each), submit(each, *more, **options))
        front.begin = lambda each, *more: (Doubter(each.operation), begin(each, *more))
        for count, write in enumerate(("INCR a", f"EVAL {INCR} 1 a"), 1):
            *replies, later, read = await redis.pipeline("GET b", write, "GET a", *SETS, "SETV later 1 0", "GET b")
            assert codes(replies) == ["-UNAVAILABLE", "-UNKNOWN", "-UNAVAILABLE", *["-UNKNOWN"] * len(SETS)]
            assert ("not sent" in later, read) == (True, None)
            assert [int((await kv.get("a")).value), (await kv.get("later")).value] == [count, None]

    run(script, mode)


@rules.catches("wait", "a pass fails as a whole", BATCH + "commit", "if keys:", "if False:", "gateway", "GET {}")
@rules.catches(
    "wait",
    "the first is blamed",
    "frontends.redis.atomic.job:suspects_among",
    "return [",
    "return commands[:1] or [",
    "node",
    "SET {} v",
    also=["frontends.redis.atomic.batch"],
)
@HOSTS
@pytest.mark.parametrize("command", ["GET {}", "SET {} v", "SET {} v NX", f"EVAL {INCR} 1 {{}}"])
def test_the_reads_of_healthy_shards_run_before_and_behind_a_command_on_a_lost_shard(host, command):
    async def script(stage, kv):
        redis, healthy = await connect(stage, host), key_in(stage, True)
        reads = [f"GET {next(healthy)}" for _ in range(20)]
        writes = [f"SET {next(healthy)} v" for _ in range(8)]
        lost = command.format(next(key_in(stage, False)))
        with stage.paused(4, 5):
            began = stage.now
            replies = await redis.pipeline(*reads, lost, *writes, *reads * 14)
            assert stage.now - began < SLOWEST_S
        failed = set(codes(replies[20:29]))
        assert failed in ({"-UNAVAILABLE"}, {"-UNKNOWN"})
        # The reads of a batch in doubt cannot run again, because they might see its later writes.
        assert set(replies[256:] if "-UNKNOWN" in failed else replies[:20] + replies[29:]) == {None}

    run(script, nodes=5, replicas=3)


@HOSTS
def test_a_shared_connection_waits_no_longer_than_a_timeout_for_a_lost_shard(host):
    """Batches have keys of all shards. A write that has failed definitely never runs."""

    def commands_of(number):
        return [f"GET k{number % 50}" if number % 5 else f"APPEND k{number % 45} <{number}>"]

    async def script(stage, kv):
        redis = await connect(stage, host)
        with stage.paused(4, 5):
            replies = await (await send_steadily(stage, redis, 50, 9, commands_of))
        assert max(wait for _, wait in replies) < SLOWEST_S
        await asyncio.sleep(3)
        stored = "".join(filter(None, await redis.call("MGET " + " ".join([f"k{each}" for each in range(45)]))))
        for number, (reply, _) in list(enumerate(replies))[::5]:
            assert reply.startswith("-UNKNOWN") or (f"<{number}>" in stored) == reply.isdigit(), (number, reply)

    run(script, nodes=5, replicas=3)


@rules.catches("wait", "reads fail together", PIPELINE + "_finish_batch", "call.writes or isinstance(", "1 or (")
def test_a_long_line_of_reads_on_several_silent_shards_does_not_take_a_timeout_for_each_batch():
    """The gateway reaches all nodes, so only the failed reads tell it which shards are silent."""

    async def script(stage, kv):
        redis, nodes = await connect(stage), range(1, 6)
        with blocked(stage, nodes, nodes):
            began = stage.now
            replies = await redis.pipeline(*[f"GET k{number}" for number in range(1500)])
            assert stage.now - began < SLOWEST_S
        assert set(codes(replies)) == {"-UNAVAILABLE"}

    run(script, nodes=5, replicas=3)


@rules.catches("wait", "a read is blamed", BATCH + "_results_of", "replies[0] is _TIMED_OUT", "False", *NODE)
@MODES
@HOSTS
def test_the_reads_of_a_batch_run_after_its_script_has_timed_out(mode, host):
    async def script(stage, kv):
        redis, began = await connect(stage, host), stage.now
        with mock.patch.object(InlineWorker, "evaluate", side_effect=lambda *_: asyncio.Future()):
            replies = await redis.pipeline("GET a", "GET b", "GET c", 'EVAL_RO "return 1" 1 k', "GET d")
        assert codes(replies) == [None, None, None, "-OVERLOADED", None]
        assert stage.now - began < SLOWEST_S

    run(script, mode)


test_mutant = rules.mutant_test()
