"""A gateway keeps the order of writes (G1), leaves TTLs to the nodes (G3), and commits programs once (G5)."""

import asyncio
import contextlib
import json

import pytest
from harness.rules import Rules

from paxoskv.core.errors import OutcomeUnknown
from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.results import Result
from sim.system.gateways import (
    INCR,
    Redis,
    acquire,
    at_first_evaluation,
    blocked,
    client_of,
    first_node,
    http,
    reset_connections,
    start_gateway,
)
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
NODES = (1, 2, 3)
ORDERS = pytest.mark.parametrize("order", ["FULL", "KEY"])
RUNS = "frontends.redis.atomic.runs:"
BATCH = "frontends.redis.atomic.batch:Batch."
PIPELINE = "frontends.redis.pipeline:Pipeline."
STALLS = "frontends.stalls:Stalls."
rules = Rules()


async def connect(stage, order="FULL"):
    gateway = await start_gateway(stage)
    return gateway, await Redis.open(gateway.redis_address, order)


async def send_behind(redis, first, *others):
    """Send the others once the first command is in flight, so that they do not join its step."""
    redis.send(first)
    await asyncio.sleep(0.0015)
    redis.send(*others)


# Order. With the order FULL, G6 also refuses the writes behind an unknown outcome.


@rules.catches(
    "G1",
    "no line",
    PIPELINE + "_start_step",
    "self._start_batch(calls)",
    "[self._start_operation(each, each) for each in calls]",
    "paxos",
)
@MODES
def test_a_small_write_does_not_overtake_a_large_one_that_waits_at_a_frozen_node(mode):
    """The client hedges a small write sooner than a large one."""

    async def script(stage, kv):
        gateway, redis = await connect(stage)
        await redis.call("SET k first")
        with stage.paused(first_node(gateway, "k")):
            assert await redis.pipeline("SET k " + "x" * 20_000, "SET k last") == ["OK", "OK"]
        await asyncio.sleep(0.5)
        assert (await kv.get("k")).value == b"last"

    run(script, mode)


@MODES
@ORDERS
def test_writes_behind_an_unknown_outcome_fail_without_being_sent(mode, order):
    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        with blocked(stage, [gateway.host], NODES):
            redis.send("APPEND k a")
            await asyncio.sleep(2)
            redis.send("APPEND k b", "APPEND k c")
            assert (await redis.read()).startswith("-UNKNOWN")
        assert all("not sent" in str(reply) for reply in await redis.read_many(2))
        await asyncio.sleep(0.5)
        assert (await kv.get("k")).value in (None, b"a")

    run(script, mode)


@ORDERS
def test_scripts_and_conditional_writes_behind_an_unknown_outcome_fail_too(order):
    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        with blocked(stage, [gateway.host], NODES):
            await send_behind(redis, "SET k 1", "SET k 2 NX", f"EVAL {INCR} 1 k", "DEL k", "SET k 3")
            await asyncio.sleep(3.1)
        first, *others = await redis.read_many(5)
        assert first.startswith("-UNKNOWN")
        assert all("not sent" in str(reply) for reply in others), others
        assert await redis.call("GET k") in (None, "1")

    run(script)


@ORDERS
def test_commands_behind_an_unknown_outcome_on_several_keys_fail_too(order):
    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        for command in ("MSET k old j old", "DEL k j"):
            with blocked(stage, [gateway.host], NODES):
                redis.send(command, "SET k new")
                assert (await redis.read()).startswith("-UNKNOWN")
            assert "not sent" in await redis.read()
            await asyncio.sleep(3)

    run(script)


@rules.catches("G1", "only calls in a line", STALLS + "forget", "oldest_epoch < self.epoch", "False", "KEY")
@rules.catches(
    "G1",
    "only parsed commands",
    "frontends.redis.connection:RedisConnection._resume",
    "= arrival",
    "= Arrival(0, 0, self._pipeline.stalls.epoch)",
    "KEY",
)
@ORDERS
def test_commands_far_behind_an_unknown_outcome_fail_too_and_later_ones_run(order):
    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        fillers = [f"SET filler{number} {'x' * 200_000}" for number in range(8)]
        with blocked(stage, [gateway.host], NODES):
            redis.send("SET k old", *fillers)
            await asyncio.sleep(1)  # The rest waits unparsed, behind the commands that have not started.
            redis.send("SET k new", "MSET k new j new", "MULTI", "INCR k", "EXEC")
            assert (await redis.read()).startswith("-UNKNOWN")
        *_, single, several, _, _, executed = await redis.read_many(len(fillers) + 5)
        assert "not sent" in single
        assert "not sent" in several
        assert "not sent" in executed
        assert await redis.call("SET k later") == "OK"

    run(script)


@pytest.mark.parametrize("case", [0, 1, 2])
def test_a_write_to_all_or_very_many_keys_counts_as_one_to_each_key(case):
    many = " z" * 9000
    pipelines = [(f"DEL k{many}", "SET k new"), ("SET k old", "FLUSHALL"), ("SET k old", f"DEL{many} k")]

    async def script(stage, kv):
        gateway, redis = await connect(stage, "KEY")
        with blocked(stage, [gateway.host], NODES):
            redis.send(*pipelines[case])
            assert (await redis.read()).startswith("-UNKNOWN")
        assert "not sent" in await redis.read()

    run(script)


@ORDERS
def test_a_write_that_starts_just_before_an_unknown_outcome_is_delivered_fails_too(order):
    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        await redis.call("PING")
        host, [connection] = gateway.gateway.host, gateway.gateway.connections.redis.connections
        answer = host._answer

        def answer_after_input(write, result):
            host._answer = answer
            asyncio.get_running_loop().call_soon(connection.data_received, b"SET k new\r\n")
            answer(write, result)

        host._answer = answer_after_input
        with blocked(stage, [gateway.host], NODES):
            assert (await redis.call("SET k old")).startswith("-UNKNOWN")
        assert "not sent" in await redis.read()

    run(script)


@rules.catches("G1", "no doubt", STALLS + "record", "and host.is_remote", "and False", "KEY", 0)
@rules.catches("G1", "a line goes on", PIPELINE + "submit", "self.stalls.has_records", "False", "KEY", 0)
@rules.catches("G1", "one key", PIPELINE + "_finish_batch", "extend(call.keys)", "extend(call.keys[:1])", "KEY", 1)
@rules.catches("G1", "not of a plan", PIPELINE + "_finish_round", "result.status >= ERROR_STATUS_MIN", "0", "KEY", 4)
@rules.catches("G1", "all keys", STALLS + "record", "is_in_doubt and keys is None", "False", "KEY", 4)
@rules.catches(
    "G1", "a flush runs", STALLS + "check", "if keys is None:", "if keys is None and (keys := ()):", "KEY", 5
)
@rules.catches("G1", "a read runs", STALLS + "record", "and host.is_remote", "and False", "FULL", 7)
@ORDERS
@pytest.mark.parametrize("case", range(8))
def test_an_unknown_outcome_that_is_no_timeout_also_stops_the_commands_behind_it(order, case):
    """The other tests would pass on the rule for timeouts alone. Here, a node sends an unknown outcome at once."""
    first, behind = [
        ("SET k old", "SET k new"),
        ("MSET j old k old", "SET k new"),
        ("DEL k j", "SET k new"),
        ("SET k old", "DEL k j"),
        ("DEL k" + " z" * 9000, "SET k new"),
        ("SET k old", "FLUSHALL"),
        ("MSET j old k old", "MULTI;SET j new;SET k new;EXEC"),
        ("SET k old", "GET k"),
    ][case]

    async def script(stage, kv):
        gateway, redis = await connect(stage, order)
        host, answer = gateway.gateway.host, gateway.gateway.host._answer
        doubt = Result(OutcomeUnknown.status, b"in doubt", 0)
        host._answer = lambda operation, result: answer(operation, doubt)
        await send_behind(redis, first, *behind.split(";"))
        assert (await redis.read()).startswith("-UNKNOWN")
        assert "not sent" in (await redis.read_many(behind.count(";") + 1))[-1]
        host._answer = answer
        assert await redis.call("SET k later") == "OK"

    run(script)


def test_a_scripts_own_error_is_not_taken_for_an_unknown_outcome():
    async def script(stage, kv):
        _, redis = await connect(stage)
        replies = await redis.pipeline("EVAL \"return redis.error_reply('UNKNOWN_USER bob')\" 2 a b", "SET a 1")
        assert replies == ["-UNKNOWN_USER bob", "OK"]

    run(script)


@rules.catches(
    "G1", "a run is reversed", BATCH + "_commit_plain", "action_of, run)", "action_of, run[::-1])", "paxos", "APPEND"
)
@MODES
@pytest.mark.parametrize("command", ["APPEND", "INCRBY"])
def test_a_run_or_sum_whose_reply_is_lost_takes_effect_once_and_in_order(mode, command):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        numbers, node = range(1, 66), first_node(gateway, "k")
        await send_behind(redis, *[f"{command} k {number}" for number in numbers])
        replies = [await redis.read()]  # The first write has gone alone, and the others are now in flight.
        with blocked(stage, [node], [gateway.host]):
            replies += await redis.read_many(64)
        states = [numbers[:count] for count in numbers]
        values = ["".join(map(str, each)) if command == "APPEND" else str(sum(each)) for each in states]
        assert replies == list(map(len if command == "APPEND" else int, values))
        assert (await kv.get("k")).value.decode() == values[-1]
        assert gateway.gateway.host.relay.resent == 1

    run(script, mode)


def test_a_hundred_pipelined_writes_to_one_key_take_less_time_than_ten_single_ones():
    async def script(stage, kv):
        _, redis = await connect(stage)
        for command in ("INCR n", "APPEND text x", "SET k v"):
            began = stage.now
            for _ in range(10):
                await redis.call(command)
            single_s, began = stage.now - began, stage.now
            assert await redis.call(*[command] * 100) in (110, "OK")
            assert stage.now - began < single_s, command

    run(script)


FAILING_PIPELINES = [
    ["SET $ text", "INCR $", "INCR $", "INCRBY $ 5"],
    ["SET $ text", "INCR $", "APPEND $ x", "SET $ 1", "INCR $", "APPEND $ x", "INCR $", "INCR $", "SET $ 7", "INCR $"],
    [f"SET $ {INTEGER_MAX - 2}", *["INCR $"] * 5, "DECR $", "INCR $"],
    [f"SET $ {INTEGER_MIN + 4}", "DECRBY $ 3", "DECRBY $ 3", "DECRBY $ 1", "DECRBY $ 0"],
    [f"SET $ {INTEGER_MAX - 2}", "INCRBY $ 5", "DECRBY $ 5", "INCRBY $ 0"],
    [f"SET $ {INTEGER_MIN}", *[f"INCRBY $ {INTEGER_MAX}"] * 3],
    ["SET $ 1 EX 100", "INCRBY $ 0", "INCR $", "EXPIRE $ 50", "APPEND $ 0", "INCR $", "TTL $"],
    ["DEL $", "EXPIRE $ 9", "APPEND $ a", "PEXPIRE $ 0", "APPEND $ b", "DEL $", "DEL $", "APPEND $ c"],
    ["SET $ a", "APPEND $ b", "SETRANGE $ 99999999 x", "APPEND $ c", "APPEND $ d", "APPEND $ e"],
    ["SET $ a", "APPEND $ b", "SETRANGE $ {last} x", "APPEND $ c", "APPEND $ c", "SET $ d", "APPEND $ e"],
]


@rules.catches("G1", "signs are mixed", RUNS + "summable_amounts", "amount * total < 0", "False", "paxos")
@rules.catches("G1", "a sum overflows", BATCH + "_commit_sum", "result.status == INTEGER_OVERFLOW", "False", "paxos")
@MODES
def test_runs_and_sums_with_failing_members_get_the_replies_of_single_commands(mode):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        last = gateway.gateway.host.value_bytes_max - 1
        for number, pipeline in enumerate(FAILING_PIPELINES):
            commands = [command.format(last=last) for command in (*pipeline, "GET $")]
            expected = [await redis.call(each.replace("$", f"alone/{number}")) for each in commands]
            first, *together, read = [each.replace("$", f"together/{number}") for each in commands]
            assert [await redis.call(first), *await redis.pipeline(*together), await redis.call(read)] == expected

    run(script, mode)


# TTLs.


@rules.catches("G3", "as a time", "gateway.relay:operands_of", "type(each) is TimedOperation", "False", "paxos")
@rules.catches(
    "G3", "as a time in MULTI", RUNS + "actions_of", "lifetimes_ms.get(key)", "None", "paxos", also=["gateway.programs"]
)
@rules.catches("G3", "as a time in a run", RUNS + "action_of", "isinstance(operation, TimedOperation)", "0", "paxos")
@MODES
def test_a_gateway_whose_clock_is_behind_shortens_no_ttl(mode):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        gateway.host.wall_error_s = -3600
        gateway.host.set_clock_rate(0.1)
        await asyncio.sleep(5)
        assert cluster_ms(stage) - gateway.gateway.host.clock.time_ms() > 4000
        await redis.call("SET plain v EX 60", "SET expire v", "EXPIRE expire 60", *["SET run v EX 60"] * 5)
        await redis.call(*["SET batch v EX 60 GET", "GET plain"] * 8)
        await redis.call("EVAL \"return redis.call('set', KEYS[1], 'v', 'EX', 60)\" 1 script")
        await redis.call("MULTI", "SET multi v EX 60", "SET moved v EX 60", "RENAME moved renamed", "EXEC")
        await http(gateway.api_address, "PUT kv/http?ttl=60", "v")
        await http(gateway.api_address, "POST txn", json.dumps([{"op": "put", "key": "txn", "value": "v", "ttl": 60}]))
        await acquire(gateway, "?ttl=60")
        for key in ("plain", "expire", "run", "batch", "script", "multi", "renamed", "http", "txn", "lock"):
            assert await kv.ttl(key) == pytest.approx(60, abs=0.5), key

    run(script, mode)


def cluster_ms(stage):
    return stage.host(1).wall_ms()


@rules.catches("G3", "the gateway expires keys", BATCH + "_transact", "self._host.is_remote", "False", "paxos")
@rules.catches("G3", "a TTL is dropped", "gateway.programs:_Steps.entry_of", "= result.expires_at", "= 0", "paxos")
@MODES
def test_a_gateway_whose_clock_is_ahead_neither_expires_a_key_nor_changes_its_ttl(mode):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        gateway.host.wall_error_s = 3600
        gateway.host.set_clock_rate(10)
        await asyncio.sleep(0.5)
        await kv.put("k", "1", ttl=1)
        # Every probe corrects the estimate, so drift alone would put it beyond the expiry only now and then.
        gateway.gateway.cluster.expiry_ms = lambda: cluster_ms(stage) + 60_000
        assert await redis.call("GET k") == "1"
        assert await redis.call(f"EVAL {INCR} 1 k") == 2
        assert await redis.call("MULTI", "INCR k", "INCR other", "EXEC") == [3, 1]
        assert await http(gateway.api_address, "GET kv/k") == (200, "3")
        assert await kv.ttl("k") == pytest.approx(0.85, abs=0.15)

    run(script, mode)


@rules.catches("G3", "one node's time counts", "gateway.cluster:ClusterView.expiry_ms", "links), 2)", "links), 1)")
def test_a_script_does_not_delete_a_key_because_the_only_connected_node_has_a_fast_clock():
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        expire_at = "EVAL \"return redis.call('pexpireat', KEYS[1], ARGV[1])\" 1"
        await redis.pipeline("SET past v", "SET k v", f"{expire_at} past {cluster_ms(stage) - 2000}")
        assert (await kv.get("past")).value is None
        links = client_of(gateway)._router.links
        with stage.cut_link(gateway.host, 2), stage.cut_link(gateway.host, 3):
            for node in (2, 3):
                reset_connections(stage, gateway.host, node)
            await asyncio.sleep(0.1)
            (link,) = [each for each in links if each.usable]
            link.connection.clock_offset_ms += 3_600_000  # As from a node that reports its own wrong clock.
            gateway.gateway.cluster._read_clocks()
            assert await redis.call(f"{expire_at} k {cluster_ms(stage) + 60_000}") == 1
        assert await kv.ttl("k") == pytest.approx(60, abs=1)

    run(script)


@rules.catches(
    "G3", "a new TTL has passed", "gateway.cluster:ClusterView.expiry_ms", "*times, self.estimate_ms()", "times"
)
def test_a_script_keeps_its_ttl_just_after_the_gateways_machine_was_suspended():
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        gateway.loop.pause(600)
        await asyncio.sleep(5)
        gateway.host.clock_offset_s -= 5
        gateway.loop.pause(0)
        for number in range(12):
            assert await redis.call("MULTI", f"SET k{number} v EX 3", "EXEC") == ["OK"]
            assert (await kv.get(f"k{number}")).value == b"v"
            await asyncio.sleep(0.25)

    run(script)


# Scripts and MULTI.

PROGRAMS = {
    "script": [f"EVAL {INCR} 1 a"],
    "script on two keys": [f"EVAL {INCR} 2 a b"],
    "multi": ["MULTI", "INCR b", "INCR a", "EXEC"],
}
EACH_PROGRAM = pytest.mark.parametrize(
    ("mode", "program"), [*[("paxos", each) for each in PROGRAMS], ("raft", "multi")]
)


@rules.catches(
    "G5", "unchecked on one key", BATCH + "_commit_one_key", "states[key].version", "None", "paxos", "script"
)
@EACH_PROGRAM
def test_a_program_whose_key_changes_before_its_commit_is_evaluated_again(mode, program):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        with at_first_evaluation(lambda: gateway.loop.pause(0.9)) as evaluations:
            reply = asyncio.create_task(redis.call(*PROGRAMS[program]))
            await stage.until(lambda: evaluations)
            assert (await kv.incr("a", 10)).value == 10
            assert await reply in (11, [1, 11])
        assert (await kv.get("a")).value == b"11"

    run(script, mode)


@rules.catches(
    "G5", "unchecked", "gateway.programs:commit_program", "workspace.record_read(key, entry)", "pass", "paxos"
)
@MODES
def test_a_program_is_also_evaluated_again_if_it_has_only_read_the_key_that_changes(mode):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        with at_first_evaluation(lambda: gateway.loop.pause(0.9)) as evaluations:
            reply = asyncio.create_task(redis.call("MULTI", "GET a", "INCR b", "EXEC"))
            await stage.until(lambda: evaluations)
            await kv.put("a", "new")
            assert (await kv.get("b")).value is None
            assert await reply == ["new", 1]

    run(script, mode)


@rules.catches(
    "G5",
    "a doubt counts as a conflict",
    "client.transactions.transact:Transact._finish",
    "raise\n",
    "return False\n",
    "paxos",
    "multi",
)
@EACH_PROGRAM
def test_a_program_whose_commit_is_in_doubt_is_not_evaluated_again(mode, program):
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        with contextlib.ExitStack() as stack:
            lose_replies = blocked(stage, NODES, [gateway.host])
            evaluations = stack.enter_context(at_first_evaluation(lambda: stack.enter_context(lose_replies)))
            assert (await redis.call(*PROGRAMS[program])).startswith("-UNKNOWN")
        await asyncio.sleep(0.5)
        assert (len(evaluations), (await kv.get("a")).value) == (1, b"1")

    run(script, mode)


def test_a_program_that_has_no_time_left_for_its_commit_fails_definitely():
    async def script(stage, kv):
        gateway, redis = await connect(stage)
        with at_first_evaluation(lambda: gateway.loop.pause(3.9)):
            assert (await redis.call(*PROGRAMS["multi"])).startswith("-OVERLOADED")
        assert (await kv.get("a")).value is None

    run(script)


test_mutant = rules.mutant_test()
